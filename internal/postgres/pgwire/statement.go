package pgwire

import (
	"bytes"
	"encoding/binary"
)

// QueryText returns the query string of a Query message. ok is false unless the body has exactly one zero byte, at
// its end.
func QueryText(msg []byte) (text []byte, ok bool) {
	body := msg[HeaderSize:]
	end := bytes.IndexByte(body, 0)
	if end < 0 || end != len(body)-1 {
		return nil, false
	}
	return body[:end], true
}

// ParseFields returns the statement name and the query string of a Parse message, and the rest, which has the
// parameter types.
func ParseFields(msg []byte) (name, text, types []byte, ok bool) {
	name, rest, ok := bytes.Cut(msg[HeaderSize:], []byte{0})
	if !ok {
		return nil, nil, nil, false
	}
	text, types, ok = bytes.Cut(rest, []byte{0})
	return name, text, types, ok
}

// ParameterTypes decodes the parameter types at the end of a Parse message.
func ParameterTypes(b []byte) (types []uint32, ok bool) {
	if len(b) < 2 || len(b) != 2+4*int(binary.BigEndian.Uint16(b)) {
		return nil, false
	}
	for b = b[2:]; len(b) > 0; b = b[4:] {
		types = append(types, binary.BigEndian.Uint32(b))
	}
	return types, true
}
