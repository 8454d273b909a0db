package tablefile

import (
	"bufio"
	"cmp"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"
	"unicode/utf8"
)

// separator is the separator between two fields.
type separator struct {
	sign          byte
	before, after bool // a blank before or after the character belongs to the separator
}

// Check returns an error if the separator is invalid.
func (o Options) Check() error {
	_, err := o.separators()
	return err
}

// separators returns the separators that the file may have.
func (o Options) separators() ([]separator, error) {
	if o.Separator == "" {
		return []separator{{sign: ','}, {sign: ';'}, {sign: '\t'}}, nil
	}
	sign, after := strings.CutSuffix(o.Separator, " ")
	sign, before := strings.CutPrefix(sign, " ")
	if sign == "tab" {
		sign = "\t"
	}
	if len(sign) != 1 || strings.Contains("\"\r\n", sign) || sign[0] >= utf8.RuneSelf {
		return nil, fmt.Errorf("%q is not a valid separator: use one character, or tab", o.Separator)
	}
	return []separator{{sign[0], before, after}}, nil
}

// plainKey matches the keys that cannot make the first row of an export look like a comment or another format.
var plainKey = regexp.MustCompile(`^(?:[a-z\d][\w/.-]*)?$`)

// FirstRow returns the first row of a CSV export. If the row could be mistaken for a header, a comment or another
// format, its key is in quotes.
func FirstRow(key, value string) string {
	var row strings.Builder
	_ = csv.NewWriter(&row).WriteAll([][]string{{key, value}}) // a Builder does not fail
	plain := plainKey.MatchString(key) && !keyName.MatchString(key) && !strings.EqualFold(key, "key") &&
		!strings.EqualFold(key, "value") && !strings.Contains(value, "\t")
	if plain || row.String()[0] == '"' {
		return row.String()
	}
	return `"` + key + `"` + row.String()[len(key):]
}

// rows calls do for each CSV row that is not empty, with the number of its first line.
func (c *columns) rows(src Source, do func(fields []string, line int) error) error {
	r := csv.NewReader(c.lines(src))
	r.Comma, r.FieldsPerRecord = rune(c.sign), -1
	for {
		fields, err := r.Read()
		wrong := (*csv.ParseError)(nil)
		switch {
		case err == io.EOF:
			return nil
		case errors.As(err, &wrong) && wrong.Err == csv.ErrBareQuote:
			return fmt.Errorf(`line %d: there is a quote in the middle of a field: put the whole field in quotes, `+
				`and write "" for each quote in it, or use --separator '%c ' if a space follows each separator`, wrong.Line, c.sign)
		case wrong != nil:
			return fmt.Errorf(`line %d: there is text after the quote that closes a field: write "" for a quote in a value`,
				wrong.Line)
		case err != nil:
			return err
		}
		for i := range fields {
			fields[i] = strings.ReplaceAll(fields[i], string([]byte{held}), "\r")
		}
		line, _ := r.FieldPos(0)
		if err := do(fields, line); err != nil {
			return err
		}
	}
}

// held replaces carriage returns in quoted fields until rows restores them, because csv.Reader would drop some of them.
// This byte cannot occur in UTF-8.
const held = 0xfe

// lines returns a reader that converts all line ends to newlines, so that csv.Reader does not change the values. It
// also removes comments and the blanks that belong to separators, and counts the unquoted fields.
func (c *columns) lines(src Source) io.Reader {
	in, line, opened, quoted, last := bufio.NewReader(src()), 1, 0, false, byte('\n')
	skipping := false // the current line is a comment
	next := func(sign byte) bool {
		b, _ := in.Peek(1)
		return string(b) == string([]byte{sign})
	}
	return reader(func(out []byte) (n int, err error) {
		for n < len(out) {
			b, err := in.ReadByte()
			if err == io.EOF && quoted {
				line, err = opened, errors.New("a quoted field begins here, but has no closing quote")
			}
			if err == io.EOF {
				return n, err
			} else if err != nil {
				return n, fmt.Errorf("line %d: %w", line, err)
			}
			if b == '#' && !quoted && (last == '\n' || last == '\r') && c.sign != '#' && (line > c.header || c.skipComments) {
				c.comment, skipping = cmp.Or(c.comment, line), c.skipComments
			}
			skipping = skipping && b != '\n' && b != '\r'
			if skipping {
				continue
			}
			before := last
			last = b
			if before == c.sign && b != '"' && !quoted {
				c.plain++
			}
			switch {
			case b == '"':
				quoted = !quoted
				if quoted && before != '"' {
					opened = line
				}
			case b == held:
				b = 0xff // rows must not convert it to a carriage return; 0xff is invalid in UTF-8, too
			case b == '\r' && quoted:
				b = held
			case b == '\r':
				c.returns = true
				if next('\n') {
					continue
				}
				b = '\n'
			case b == ' ' && !quoted && before == c.sign:
				c.blanks++
				if c.after {
					continue
				}
			case b == ' ' && !quoted && c.before && next(c.sign):
				continue
			}
			if b == '\n' {
				line++
			}
			out[n] = b
			n++
		}
		return n, nil
	})
}
