package pgwire

import "encoding/binary"

// ArrayElements splits a one-dimensional array of text in text or binary format. NULL elements are nil.
func ArrayElements(b []byte, format int16) (elements [][]byte, ok bool) {
	if format == 1 {
		return binaryElements(b)
	}
	return textElements(b)
}

func binaryElements(b []byte) (elements [][]byte, ok bool) {
	const head = 4 + 4 + 4 + 4 + 4 // dimensions, flags, element type, size, lower bound
	if len(b) < head || binary.BigEndian.Uint32(b) != 1 {
		return nil, false
	}

	n := int(binary.BigEndian.Uint32(b[12:]))
	for b = b[head:]; len(elements) < n; {
		if len(b) < 4 {
			return nil, false
		}
		size := int(int32(binary.BigEndian.Uint32(b)))
		b = b[4:]
		if size < 0 {
			elements = append(elements, nil)
			continue
		}
		if size > len(b) {
			return nil, false
		}
		elements = append(elements, b[:size:size])
		b = b[size:]
	}

	return elements, len(b) == 0
}

// textElements parses the output of array_out: {a,"b \"c\"",NULL}.
func textElements(b []byte) (elements [][]byte, ok bool) {
	if len(b) < 2 || b[0] != '{' || b[len(b)-1] != '}' {
		return nil, false
	}

	b = b[1:]
	for len(b) > 1 || (len(b) == 1 && b[0] != '}') {
		var e []byte
		// An element is quoted if it is empty, is the word NULL, or contains special characters.
		if b[0] == '"' {
			e = []byte{}
			i := 1
			for ; i < len(b) && b[i] != '"'; i++ {
				if b[i] == '\\' {
					i++
				}
				if i < len(b) {
					e = append(e, b[i])
				}
			}
			if i >= len(b) {
				return nil, false
			}
			b = b[i+1:]
		} else {
			i := 0
			for i < len(b) && b[i] != ',' && b[i] != '}' {
				i++
			}
			e = b[:i:i]
			if string(e) == "NULL" {
				e = nil
			}
			b = b[i:]
		}

		// A comma or the final brace must follow.
		elements = append(elements, e)
		switch {
		case len(b) == 0:
			return nil, false
		case b[0] == '}':
			return elements, len(b) == 1
		case b[0] != ',':
			return nil, false
		}
		b = b[1:]
	}
	return elements, false
}
