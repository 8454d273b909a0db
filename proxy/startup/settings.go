package startup

import "strings"

// Setting returns the value that the packet assigns to a setting, or "". As in PostgreSQL, the name may have any case,
// the last value counts, and a parameter with that name overrides the parameter options.
func (st *Packet) Setting(name string) (last string) {
	words := splitOptions(st.Parameter("options"))
	for i := 0; i < len(words); i++ {
		word, ok := strings.CutPrefix(words[i], "--")
		if !ok {
			word, ok = strings.CutPrefix(words[i], "-c")
		}
		if ok && word == "" && i+1 < len(words) {
			i++
			word = words[i]
		}
		if key, value, _ := strings.Cut(word, "="); ok && strings.EqualFold(strings.ReplaceAll(key, "-", "_"), name) {
			last = value
		}
	}
	for key, value := range st.parameters {
		if strings.EqualFold(key, name) {
			last = value
		}
	}
	return last
}

// splitOptions splits the parameter options at white space. A backslash makes the next character an ordinary one.
func splitOptions(options string) (words []string) {
	var word []byte
	for i := 0; i <= len(options); i++ {
		switch {
		case i == len(options) || strings.IndexByte(" \t\n\v\f\r", options[i]) >= 0:
			if len(word) > 0 {
				words, word = append(words, string(word)), nil
			}
		case options[i] != '\\':
			word = append(word, options[i])
		case i+1 < len(options):
			i++
			word = append(word, options[i])
		}
	}
	return words
}
