package charset

// Width returns the length in bytes of the character with which text begins, in an encoding other than UTF-8. In some
// encodings, the later bytes of a character may look like ASCII, but never like a quote or a space.
func Width(name, text string) int {
	n := 1
	whole := min(width(name, text), len(text))
	for n < whole && text[n] >= '0' {
		n++
	}
	return n
}

func width(name, text string) int {
	c := text[0]
	if c < 0x80 {
		return 1
	}
	switch name {
	case "SJIS", "SHIFT_JIS_2004":
		if c >= 0xa1 && c <= 0xdf { // half-width katakana
			return 1
		}
	case "GB18030":
		if len(text) > 1 && text[1] >= '0' && text[1] <= '9' {
			return 4
		}
	case "EUC_JP", "EUC_JIS_2004", "EUC_KR", "EUC_TW", "JOHAB":
		if c == 0x8e && name == "EUC_TW" {
			return 4
		}
		if c == 0x8f {
			return 3
		}
	case "MULE_INTERNAL":
		switch {
		case c == 0x9c || c == 0x9d:
			return 4
		case c >= 0x90 && c <= 0x9b:
			return 3
		case c == 0x80 || c > 0x8d:
			return 1
		}
	case "BIG5", "GBK", "UHC", "EUC_CN":
	default:
		return 1
	}
	return 2
}
