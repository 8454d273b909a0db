package tablefile

import (
	"bufio"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"github.com/raftproxy/raftproxy/internal/api/admin"
)

// columns has the properties of a CSV file, when it is read with a certain separator.
type columns struct {
	*File
	separator
	first         int            // number of rows before the first entry
	header        int            // line of the header, or 0
	key, value    int            // indexes of the columns with the keys and the values
	width         int            // number of columns
	skipComments  bool           // lines that begin with # are comments
	comment       int            // first line that begins with #, or 0
	returns       bool           // lines end with a carriage return
	plain, blanks int            // number of unquoted fields after a separator, and how many of them begin with a blank
	tooWide       bool           // a row has too many columns
	own           bool           // the file is sorted like an export, so that its first and last rows are probably entries
	one, last     Entry          // the first and the last entry
	repeated      bool           // the key or the value of the first entry occurs again in the same column
	apart         bool           // an empty row follows the first entry
	styles        map[style]bool // styles of the keys that have a value
}

// style describes the appearance of a key. Titles and totals usually look different from keys.
type style struct{ blank, capital bool }

func styleOf(key string) style {
	return style{strings.Contains(key, " "), strings.IndexFunc(key, unicode.IsUpper) == 0}
}

// errEnough stops reading early.
var errEnough = errors.New("no more is needed")

// find looks for a header in the first rows. It ignores errors, because they occur again when the entries are read.
func (c *columns) find(src Source, o Options) {
	c.value, c.width = 1, 2
	i := 0
	probe := columns{separator: c.separator, skipComments: c.skipComments}
	_ = probe.rows(src, func(fields []string, line int) error {
		i++
		if i == 1 && slices.Equal(fields, []string{"sep=", ""}) && o.Header != "no" {
			// Excel reads the separator from this row.
			c.first = 1
			return nil
		}
		at := map[string][]int{}
		for column, name := range fields {
			name = strings.ToLower(strings.TrimSpace(name))
			at[name] = append(at[name], column)
		}
		keys := at["key"]
		if keys == nil {
			keys = at["name"]
		}
		found := len(keys) == 1 && len(at["value"]) == 1
		if o.Header != "no" && (found || o.Header == "yes" && texts(fields) > 1) {
			c.first, c.header = i, line
			if found {
				c.key, c.value, c.width = keys[0], at["value"][0], len(fields)
			}
		}
		if c.header > 0 || texts(fields) > 1 || i == 20 {
			return errEnough
		}
		return nil
	})
	if o.KeyColumn > 0 {
		c.key, c.value = o.KeyColumn-1, 2-o.KeyColumn
	}
}

// texts returns the number of fields with text. A line of blanks has none.
func texts(fields []string) (n int) {
	for _, field := range fields {
		if field != "" && (len(fields) > 1 || strings.TrimSpace(field) != "") {
			n++
		}
	}
	return n
}

// entries returns a function that reads the rows after the header.
func (c *columns) entries(src Source) reading {
	// The file begins with an empty key and an empty value, as export and list write them.
	listed := src.start(2) == string(c.sign)+"\n"
	return func(do func(Entry, error) error) error {
		i := 0
		return c.rows(src, func(fields []string, line int) error {
			e, n := Entry{Line: line}, len(fields)
			i++
			switch {
			case i <= c.first || texts(fields) == 0 && (i > 1 || !listed):
				return nil
			case n == 1:
				return do(e, fmt.Errorf("%.40q is not a key-value pair: correct or remove the line", fields[0]))
			case n <= max(c.key, c.value):
				return do(e, fmt.Errorf("it has only %d columns, so the key or the value is missing", n))
			case n > c.width && (texts(fields[c.width:]) > 0 || c.sign == '='): // a final = may be the padding of base64
				c.tooWide = true
				return do(e, fmt.Errorf("it has %d columns, expected %d: "+
					"put quotes around a value that contains %q, or name the columns key and value in a header", n, c.width, c.sign))
			}
			e.Key, e.Value = fields[c.key], &fields[c.value]
			return do(e, nil)
		})
	}
}

// read reads CSV with one separator.
func read(src Source, sep separator, o Options) (*columns, error) {
	c := &columns{separator: sep, skipComments: o.Comments == "yes", styles: map[style]bool{}}
	c.find(src, o)
	what := "CSV with " +
		cmp.Or(map[byte]string{',': "commas", ';': "semicolons", '\t': "tabs"}[c.sign], fmt.Sprintf("%q", c.sign))
	switch c.header {
	case 0:
		what += " and no header"
	case 1:
		what += " and a header"
	default:
		what += fmt.Sprintf(" and a header in line %d", c.header)
	}
	if c.key != 0 || c.value != 1 {
		what += fmt.Sprintf(", keys in column %d, and values in column %d", c.key+1, c.value+1)
	}
	c.File = &File{Format: CSV, What: what, Usual: c.sign == ',' && c.first == 0 && c.key == 0, read: c.entries(src)}
	err := c.Each(func(e Entry) error {
		if c.one.Value == nil {
			c.one = e
		} else {
			c.repeated = c.repeated || e.Key == c.one.Key || *e.Value == *c.one.Value
			c.apart = c.apart || c.last.Line == c.one.Line && e.Line > c.one.Line+1
		}
		c.last = e
		if *e.Value != "" {
			c.styles[styleOf(e.Key)] = true
		}
		return nil
	})
	return c, err
}

var (
	columnName = regexp.MustCompile(`^\pL[\pL\pM _-]*$`)
	plainWord  = regexp.MustCompile(`(?i)^(on|off|true|false|yes|no|null|none|enabled|disabled)$`)
	keyName    = regexp.MustCompile(
		`(?i)^(name|id|setting|option|parameter|property|variable|schlüssel|einstellung|clé|clave|chiave|nom|nome|nombre)s?$`)
)

// mayBeHeader reports whether the first entry looks like the names of columns.
func (c *columns) mayBeHeader() bool {
	return columnName.MatchString(c.one.Key) && columnName.MatchString(*c.one.Value) &&
		!plainWord.MatchString(*c.one.Value) && !c.repeated
}

// open returns an error for each ambiguity of the file, with the flag that resolves it.
func (c *columns) open(o Options) (all []error) {
	// In a sorted file, a line with # that follows another entry is an entry itself.
	if c.comment > 0 && o.Comments != "yes" && o.Comments != "no" && (!c.own || c.comment <= c.one.Line) {
		if !o.explicit() {
			all = append(all, fmt.Errorf("line %d: it begins with #, so it may be a comment or an entry: "+
				"use --comments yes to skip such lines, or --comments no to import them", c.comment))
		}
		c.offer(true, fmt.Sprintf("line %d begins with # and is read as an entry (--comments yes skips such lines)",
			c.comment))
	}
	if c.one.Value == nil {
		return all
	}
	note := func(e Entry, apart bool) bool { // reports whether an entry looks like a title or a total
		return *e.Value == "" && !o.AllRows && (apart || !c.own && len(c.styles) > 0 && !c.styles[styleOf(e.Key)])
	}
	odd, unlike := c.last, note(c.last, false)
	if o.Header != "no" && note(c.one, c.apart) {
		odd, unlike = c.one, true
	}
	if c.header == 0 && o.Header != "no" && c.mayBeHeader() && (!c.own || keyName.MatchString(c.one.Key)) {
		all = append(all, fmt.Errorf("line %d: this may be a header or an entry: use --header yes or --header no",
			c.one.Line))
	}
	if unlike {
		all = append(all, fmt.Errorf("line %d: %q may be a title, a total or a key without a value: "+
			"remove the line, or use --all-rows to set the key", odd.Line, odd.Key))
	}
	if c.blanks > 0 && 2*c.blanks > c.plain-min(c.header, 1) && c.sign != '\t' && o.Separator == "" {
		all = append(all, fmt.Errorf("each separator is followed by a space: "+
			"use --separator '%c' to keep the space in the value, or --separator '%[1]c ' to drop it", c.sign))
	}
	return all
}

var (
	// otherSeparator matches the start of a line with a separator that is not detected automatically: | or =.
	otherSeparator = regexp.MustCompile(`(?m)^[\pL_][^|=,;\t"\r\n]*?( ?[|=] ?)`)
	yamlStart      = regexp.MustCompile(`^(?:[ \t]*(?:#[^\r\n]*)?[\r\n]+)*(?:---\s|[\pL_][\pL\d_./-]*:[\s\p{Zs}])`)
)

// explain adds the missing flags to err, the error from reading a file with c, and the errors that would follow them.
func (c *columns) explain(src Source, converted bool, o Options, err error) error {
	start := src.start(4096)
	other := otherSeparator.FindStringSubmatch(start)
	switch {
	case o.Format == "" && o.Separator == "" && c.one.Value == nil && yamlStart.MatchString(start):
		return errors.New("it looks like YAML, which import does not read: convert it to a JSON object with keys and values")
	case other != nil && o.Separator == "":
		o.Separator = other[1]
		err = fmt.Errorf("%w. If lines like %.40q are entries, use --separator '%s'",
			err, other[0], other[1])
	case c.comment > 0 && o.Comments != "yes" && o.Comments != "no":
		o.Comments, err = "yes", fmt.Errorf("%w. If lines that begin with # are comments, use --comments yes", err)
	default:
		return err
	}
	if _, next := table(src, converted, o); next != nil && !strings.Contains(err.Error(), next.Error()) {
		return errors.Join(err, next)
	}
	return err
}

// exported returns the file if it has exactly the form in which export writes CSV, or in which list writes. Otherwise
// it returns nil. If the file has another reading, its description names the flag for that reading.
func exported(src Source, o Options) *File {
	if o.Header == "yes" || o.Separator != "" || o.KeyColumn == 2 || o.Comments == "yes" ||
		o.Format != "" && o.Format != CSV {
		return nil
	}
	list := &File{Format: Text, What: "the output of raftproxy list", read: escapedEntries(src)}
	first, _, _ := strings.Cut(src.start(4096), "\n")
	listed := o.Format == "" && inOrder(list) && !strings.Contains(first, "\r") && !strings.HasPrefix(first, "\ufeff") &&
		(!strings.Contains(first, `":`) || !json.Valid([]byte(first)))
	c, err := read(src, separator{sign: ','}, Options{Header: "no"})
	if err == nil && inOrder(c.File) && !c.returns && c.blanks == 0 {
		if row := FirstRow(c.one.Key, *c.one.Value); src.start(int64(len(row))) == row {
			c.offer(listed, "--format text reads it as the output of raftproxy list")
			return c.File
		}
	}
	if !listed {
		return nil
	}
	list.offer(err == nil && !strings.Contains(c.one.Key, "\t"), "--separator ',' reads it as CSV with commas")
	c, err = read(src, separator{sign: '\t'}, o)
	list.offer(c.header > 0 || o.Header != "no" && c.mayBeHeader(), "--header yes skips line 1")
	list.offer(c.comment > 0 && o.Comments != "no", "--comments yes skips the lines that begin with #")
	list.offer(err == nil && list.Each(unescaped) != nil, "--format csv keeps backslashes, and reads quotes as CSV does")
	return list
}

// offer adds another reading of the file to its description, if that reading is possible.
func (f *File) offer(possible bool, reading string) {
	if possible {
		f.What, f.Usual = f.What+"; "+reading, false
	}
}

// unescaped returns an error if an entry in the format Text would be another entry in CSV with tabs.
func unescaped(e Entry) error {
	if strings.ContainsAny(e.Key+*e.Value, "\"\\\n\r\t\b\f\v") {
		return fmt.Errorf("line %d: quotes and \\ may be part of the text: "+
			"use --format csv for a file from a spreadsheet, or --format text for the output of raftproxy list or COPY", e.Line)
	}
	return nil
}

// inOrder reports whether the entries of a file are ordered by key, as in the output of export and list.
func inOrder(f *File) bool {
	last := Entry{}
	err := f.Each(func(e Entry) error {
		if last.Value != nil && e.Key <= last.Key {
			return errEnough
		}
		last = e
		return nil
	})
	return err == nil && last.Value != nil
}

// table reads a file in the format CSV or Text.
func table(src Source, converted bool, o Options) (*File, error) {
	escaped, notEscaped := checked(&File{
		Format: Text,
		What:   "lines with a tab, and escapes as in PostgreSQL's COPY",
		read:   escapedEntries(src),
	}, o)
	if o.Format == Text {
		return escaped, notEscaped
	}
	seps, err := o.separators()
	if err != nil {
		return nil, err
	}
	if seps[0].sign == '=' && o.Format == "" {
		c := columns{separator: seps[0], skipComments: true}
		c.find(src, o)
		if c.key == 0 && (c.header == 0 || o.Header != "yes" && strings.Contains(src.start(4096), "NAME=")) {
			o.Header = "no"
			return assignments(src, namedFormat(src, o), o)
		}
	}
	var best, furthest *columns // furthest has the error that is most likely the cause
	var notTabs, header error
	for _, sep := range seps {
		c, failed := read(src, sep, o)
		if failed == nil && (best == nil || len(c.one.Key) < len(best.one.Key)) {
			// Prefer the separator that comes first in the row.
			best = c
		} else if failed != nil && (furthest == nil || c.last.Line > furthest.last.Line ||
			c.last.Line == furthest.last.Line && c.tooWide && (!furthest.tooWide || c.sign == '\t')) {
			furthest, err = c, failed
		}
		if sep.sign == '\t' && c.tooWide {
			notTabs = failed
		} else if sep.sign == '\t' && c.header > 0 {
			header = fmt.Errorf("line %d: this may be a header, but the rest is not valid CSV: "+
				"remove the line, or use --format text if it is an entry", c.header)
		}
	}
	if best == nil {
		if o.Format == "" && (furthest.comment == 0 || o.Comments != "yes") &&
			escaped.Each(func(Entry) error { return nil }) == nil {
			return escaped, errors.Join(header, notEscaped) // notEscaped is nil, or reports a repeated key
		}
		return nil, furthest.explain(src, converted, o, err)
	}
	if o.Format == "" && notTabs != nil && best.sign != '\t' && strings.Contains(best.one.Key, "\t") {
		return nil, fmt.Errorf("%w. If the tabs are part of the keys, use --separator '%c'", notTabs, best.sign)
	}
	best.offer(!o.explicit() && best.header == 0 && strings.Contains(best.one.Key, "="),
		"--format env reads lines like KEY=value")
	best.own = !converted && !best.returns && (best.sign == ',' || best.sign == '\t') && inOrder(best.File)
	missing := best.open(o)
	if notEscaped == nil && best.sign == '\t' && best.header == 0 && o.Format == "" {
		missing = append(missing, escaped.Each(unescaped))
	}
	file, err := checked(best.File, o)
	return file, errors.Join(append(missing, err)...)
}

var (
	escapes  = regexp.MustCompile(`^(?:[^\\]|\\[\\tnrbfv])*$`)
	unescape = strings.NewReplacer(`\\`, `\`, `\t`, "\t", `\n`, "\n", `\r`, "\r", `\b`, "\b", `\f`, "\f", `\v`, "\v")
)

// escapedEntries returns a function that reads the format Text.
func escapedEntries(src Source) reading {
	return func(do func(Entry, error) error) error {
		in := bufio.NewReader(src())
		for line := 1; ; line++ {
			text, err := in.ReadString('\n')
			if err == io.EOF && text == "" {
				return nil
			}
			text = strings.TrimSuffix(strings.TrimSuffix(text, "\n"), "\r")
			key, value, _ := strings.Cut(text, "\t")
			switch {
			case err != nil && err != io.EOF:
			case strings.Count(text, "\t") > 1:
				err = fmt.Errorf(`it has %d columns, expected 2: remove the other columns, or write \t for a tab in the text`,
					strings.Count(text, "\t")+1)
			case !strings.Contains(text, "\t") || strings.Contains(value, "\r"):
				err = errors.New("expected a key, a tab and a value")
			case !escapes.MatchString(text):
				err = errors.New(`a \ is followed by an invalid character: write \\ for a backslash in the text`)
			default:
				err = nil
			}
			value = unescape.Replace(value)
			if err := do(Entry{Change: admin.Change{Key: unescape.Replace(key), Value: &value}, Line: line}, err); err != nil {
				return err
			}
		}
	}
}
