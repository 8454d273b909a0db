package startup

import (
	"encoding/binary"
	"slices"
	"strings"
)

// Setting returns the value that the packet assigns to a setting, or "". As in PostgreSQL, the name may have any case,
// the last value counts, and a parameter with that name overrides the parameter options.
func (st *Packet) Setting(name string) (last string) {
	last, _ = cutSetting(splitOptions(st.Parameter("options")), name)
	for key, value := range st.parameters {
		if strings.EqualFold(key, name) {
			last = value
		}
	}
	return last
}

// RemoveSetting removes a setting from the packet, and the parameter options if nothing else is left in it. It reports
// whether the packet had a value for the setting.
func (st *Packet) RemoveSetting(name string) bool {
	if st.Setting(name) == "" {
		return false
	}

	raw := slices.Clone(st.Raw[:8])
	for key, value := range st.parameters {
		if key == "options" {
			_, others := cutSetting(splitOptions(value), name)
			value = joinOptions(others)
			if value == "" {
				continue
			}
		}
		if !strings.EqualFold(key, name) {
			raw = append(raw, key+"\x00"+value+"\x00"...)
		}
	}

	st.Raw = append(raw, 0)
	binary.BigEndian.PutUint32(st.Raw, uint32(len(st.Raw)))
	return true
}

// AddSetting appends a parameter to the packet, which overrides earlier values of the setting. It does nothing if the
// packet is malformed or would become too long for PostgreSQL.
func (st *Packet) AddSetting(name, value string) {
	end := 8
	for k, v := range st.parameters {
		end += len(k) + len(v) + 2
	}
	added := name + "\x00" + value + "\x00\x00"
	if end != len(st.Raw)-1 || st.Raw[end] != 0 || end+len(added) > maxStartupPacket {
		return
	}
	st.Raw = append(st.Raw[:end:end], added...)
	binary.BigEndian.PutUint32(st.Raw, uint32(len(st.Raw)))
}

// cutSetting removes every assignment of the named setting from words, which is the startup parameter "options" split
// into words. It returns the last value that was assigned to the setting, and the remaining words.
func cutSetting(words []string, name string) (last string, others []string) {
	for i := 0; i < len(words); i++ {
		first := i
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
		} else {
			others = append(others, words[first:i+1]...)
		}
	}
	return last, others
}

// optionSpace contains the characters that separate the words in the startup parameter "options".
const optionSpace = " \t\n\v\f\r"

// joinOptions is the reverse of splitOptions.
func joinOptions(words []string) string {
	var options []byte
	for i, word := range words {
		if i > 0 {
			options = append(options, ' ')
		}
		for _, c := range []byte(word) {
			if c == '\\' || strings.IndexByte(optionSpace, c) >= 0 {
				options = append(options, '\\')
			}
			options = append(options, c)
		}
	}
	return string(options)
}

// splitOptions splits the startup parameter "options" at white space. A backslash escapes the next character.
func splitOptions(options string) (words []string) {
	var word []byte
	for i := 0; i <= len(options); i++ {
		switch {
		case i == len(options) || strings.IndexByte(optionSpace, options[i]) >= 0:
			if len(word) > 0 {
				words = append(words, string(word))
				word = nil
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
