package tablefile

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"
	"unicode/utf8"

	"github.com/magiconair/properties"

	"github.com/raftproxy/raftproxy/internal/api/admin"
)

// An entry has a key, and a value in double quotes, in single quotes or without quotes.
const (
	envKeyPattern   = `^(?:export[ \t]+)?("[^"\n]*"|[^="\n]+)[ \t]*=`
	envValuePattern = `(?:[ \t]*"((?:[^"\\]|\\(?s:.)|"")*)"|[ \t]*'([^']*)'|(|[ \t]*[^"'\s][^\n]*?))(?:[ \t]+#[^\n]*|[ \t]*)(?:\r?\n|\r?$)`
)

var (
	envEntry = regexp.MustCompile(envKeyPattern + envValuePattern)
	// spacedEnvEntry is for a separator that ends with a space. That space does not begin a comment, as in "color = #fff".
	spacedEnvEntry = regexp.MustCompile(envKeyPattern + ` ?` + envValuePattern)

	notEnvKey  = regexp.MustCompile(`^(?:[;!]|//|(?:declare|typeset|readonly|local|set|SET)\s)`)
	envEscapes = strings.NewReplacer(`\n`, "\n", `\r`, "\r", `\t`, "\t", `\"`, `"`, `""`, `"`, `\\`, `\`, `\$`, `$`)
	javaEscape = regexp.MustCompile(`\\(?:[:=#!]|u[[:xdigit:]]{4})`)
	surrogates = regexp.MustCompile(`\\\\|(?:\\u[dD][89a-fA-F][[:xdigit:]]{2})+`)
	lineEnds   = regexp.MustCompile(`\r\n?`)
)

// settingsSyntax matches a line that has another meaning in a .env file than in plain columns.
var settingsSyntax = regexp.MustCompile(strings.Join([]string{
	`^(?:export|declare|typeset|readonly|local|set|SET)\s+[^\s=]`, // a shell command
	`^[#;]|\s#`,              // a comment
	`^[^=]*='(?:.*'|[^']*)$`, // single quotes
	`^[\s\p{Zs}]|[\s\p{Zs}]=|=[\s\p{Zs}]|[\s\p{Zs}]$`, // a space around the key or the value
}, "|"))

// quotedEscape matches an escape in a value in double quotes, which may have several lines.
var quotedEscape = regexp.MustCompile(`(?m)^[^=\n]*= ?"(?:[^"]|"")*\\[nrt"\\$]`)

// hasSettingsSyntax reports whether a file with the separator = would be misread as plain columns.
func hasSettingsSyntax(src Source, o Options) bool {
	text, _ := io.ReadAll(src()) // an error occurs again when the entries are read
	for line := range strings.SplitSeq(lineEnds.ReplaceAllString(string(text), "\n"), "\n") {
		if o.Comments == "yes" && strings.HasPrefix(line, "#") {
			continue
		}
		if o.Comments == "no" {
			line = strings.TrimLeft(line, "#")
		}
		if settingsSyntax.MatchString(strings.Replace(line, o.Separator, "=", 1)) {
			return true
		}
	}
	return quotedEscape.Match(text) || javaEscape.Match(text)
}

// settings reads a file in the format Env or Properties. It does not expand variables.
func settings(src Source, format string, o Options) (*File, error) {
	text, err := io.ReadAll(src())
	if err != nil {
		return nil, err
	}
	if format == Env {
		return checked(&File{Format: Env, What: "a .env file", read: envEntries(string(text), o)}, o)
	}
	// The library neither joins surrogate pairs nor continues a line that ends with CRLF.
	text = surrogates.ReplaceAllFunc(lineEnds.ReplaceAll(text, []byte("\n")), func(escapes []byte) []byte {
		quoted, decoded := fmt.Appendf(nil, `"%s"`, escapes), ""
		if !admin.Exact(quoted) || json.Unmarshal(quoted, &decoded) != nil {
			return []byte{0xff} // not UTF-8
		}
		return []byte(strings.ReplaceAll(decoded, `\`, `\\`))
	})
	if !utf8.Valid(text) {
		return nil, errNotUTF8
	}
	all, err := (&properties.Loader{Encoding: properties.UTF8, DisableExpansion: true}).LoadBytes(text)
	if err != nil {
		return nil, fmt.Errorf("%w: correct the line", err)
	}
	if o.Format == "" && o.Separator != "" { // the separator asks for columns, and the name for Java's syntax
		err := envEntries(string(text), o)(func(e Entry, err error) error {
			if value, found := all.Get(e.Key); err == nil && (!found || value != *e.Value) {
				return e.located(errors.New("it has another meaning in Java: use --format properties, or --format csv to keep backslashes and read quotes as CSV does"))
			}
			return nil
		})
		if err != nil {
			return nil, err
		}
	}
	return checked(&File{Format: Properties, What: "Java properties", read: func(do func(Entry, error) error) (err error) {
		for keys := all.Keys(); len(keys) > 0 && err == nil; keys = keys[1:] {
			value, _ := all.Get(keys[0])
			err = do(Entry{Change: admin.Change{Key: keys[0], Value: &value}}, nil)
		}
		return err
	}}, o)
}

// envEntries returns a function that reads the format Env.
func envEntries(text string, o Options) reading {
	if !strings.Contains(text, "\n") {
		text = strings.ReplaceAll(text, "\r", "\n")
	}
	entry := envEntry
	if strings.HasSuffix(o.Separator, " ") {
		entry = spacedEnvEntry
	}
	return func(do func(Entry, error) error) (err error) {
		for rest, line := text, 1; rest != "" && err == nil; {
			rest = strings.TrimLeft(rest, " \t")
			first, _, _ := strings.Cut(rest, "\n")
			e, m, length := Entry{Line: line}, entry.FindStringSubmatch(rest), min(len(first)+1, len(rest))
			switch {
			case strings.Trim(first, "=\r") == "" || first[0] == '#' && o.Comments != "no":
			case m == nil || notEnvKey.MatchString(strings.TrimSpace(m[1])) || strings.Contains(m[1]+m[4], "\r"):
				err = do(e, errors.New("expected KEY=VALUE: correct the line and its quotes, begin it with # if it is a comment, or use --format csv for plain columns"))
			case o.Format == "" && o.Separator != "" && javaEscape.MatchString(m[1]+"="+m[4]):
				err = do(e, errors.New(`\ may be an escape of Java: use --format properties, or --format env if it is part of the text`))
			default:
				e.Key, e.Value = strings.Trim(strings.TrimSpace(m[1]), `"`), new(cmp.Or(envEscapes.Replace(m[2]), m[3], strings.TrimSpace(m[4])))
				err, length = do(e, nil), len(m[0])
			}
			rest, line = rest[length:], line+strings.Count(rest[:length], "\n")
		}
		return err
	}
}
