package tablefile

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"
)

// This file detects .env and YAML files. Programs disagree about the syntax of .env files, so such a file is only
// accepted if it has plain keys and values.

// preamble matches the empty lines and comments at the beginning of a file.
const preamble = `^(?:[ \t]*(?:#[^\r\n]*)?[\r\n]+)*`

var (
	envStart    = regexp.MustCompile(preamble + `[ \t]*(?:export[ \t]+)?[A-Za-z_][\w.]*[ \t]*=`)
	yamlStart   = regexp.MustCompile(preamble + `(?:---\s|[\pL_][\pL\d_./-]*:[\s\p{Zs}])`)
	envKey      = regexp.MustCompile(`^(?:export[ \t]+)?[A-Za-z_][\w.]*=[^=]`) // a final = may be the padding of base64
	upperEnvKey = regexp.MustCompile(`^(?:export[ \t]+\w+|[A-Z_][A-Z\d_]*)=[^=]`)
)

// envSyntax lists the syntax of .env files that would become part of a key or a value, each with its remedy.
var envSyntax = []struct {
	*regexp.Regexp
	cause, remedy string
}{
	{regexp.MustCompile(`^\s*export\s+[^\s=]`), "export before the key", "remove the word"},
	{regexp.MustCompile(`^\s*(?:declare|typeset|readonly|local|set|SET)\s+[^\s=]`), "a shell command before the key", "remove the command"},
	{regexp.MustCompile(`^\s*;`), "a comment that begins with ;", "remove the comment"},
	{regexp.MustCompile("^[^=]*=\\s*(?:'.*'|`.*`)\\s*(?:#.*)?$|^[^=]*=\\s*'[^']*$"), "a value in single quotes or backticks", "use double quotes"},
	{regexp.MustCompile(`^[^=]*=(?:\s*"[^"]*"\s*|[^"]*\s)#|^\s+#`), "a comment that does not begin in the first column", "remove the comment"},
	{regexp.MustCompile(`^[^=]*=(?:.*\$[{(]|(?:.*[^\w$])?\$[A-Za-z_])`), "a variable in the value", "replace it with its value"},
	{regexp.MustCompile(`^[^=]*=\s*".*\\[nrt"\\$]`), `an escape with \ in the value`, `write the character itself, and "" for a quote`},
	{regexp.MustCompile(`^[\s\p{Zs}]+[^\s=].*=|^[^=]*(?:[\s\p{Zs}]=|=[\s\p{Zs}])|=.*[\s\p{Zs}]$`), "a space around the key or the value", "remove the space"},
}

// checkEnv returns an error for the first line that has another meaning in a .env file than in columns with the
// separator sep.
func checkEnv(src Source, sep separator, o Options) error {
	in, quoted := bufio.NewReader(src()), false
	for line := 1; ; line++ {
		text, err := readLine(in)
		if err != nil && (err != io.EOF || text == "") {
			return nil // an error occurs again when the entries are read
		}
		if key, value, found := strings.Cut(text, "="); found {
			if sep.before {
				key = strings.TrimSuffix(key, " ")
			}
			if sep.after {
				value = strings.TrimPrefix(value, " ")
			}
			text = key + "=" + value
		}
		switch {
		case quoted: // the line continues a value
		case !strings.HasPrefix(text, "#"):
			for _, s := range envSyntax {
				if s.MatchString(text) {
					return fmt.Errorf("line %d: it has %s, and import does not interpret the syntax of .env files: %s, or use --format csv %v if it is part of the text",
						line, s.cause, s.remedy, sep)
				}
			}
		case o.Comments == "yes":
			continue
		case o.Comments != "no":
			return errComment(line)
		}
		quoted = quoted != (strings.Count(text, `"`)%2 == 1)
	}
}

// readLine returns the next line without its end, which is a newline, a carriage return or both.
func readLine(in *bufio.Reader) (string, error) {
	var line []byte
	for {
		b, err := in.ReadByte()
		switch {
		case err != nil || b == '\n':
			return string(line), err
		case b != '\r':
			line = append(line, b)
		default:
			if next, _ := in.Peek(1); string(next) != "\n" {
				return string(line), nil
			}
		}
	}
}

func errComment(line int) error {
	return fmt.Errorf("line %d: it begins with #, so it may be a comment or an entry: use --comments yes to skip such lines, or --comments no to import them", line)
}

var errYAML = errors.New("it looks like YAML, which import does not read: convert it to a JSON object with keys and values")
