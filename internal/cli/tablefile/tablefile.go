// Package tablefile reads files with keys and values, and detects their format. It supports raftproxy's own formats,
// CSV files of spreadsheets and databases, JSON, .env and .properties files, and exports of Consul and etcd.
package tablefile

import (
	"cmp"
	"errors"
	"fmt"
	"hash/maphash"
	"regexp"
	"strings"
	"unicode/utf8"

	"github.com/raftproxy/raftproxy/cluster"
	"github.com/raftproxy/raftproxy/internal/api/admin"
	"github.com/raftproxy/raftproxy/shm"
)

// Entry is an entry of a file. It sets or deletes a key.
type Entry struct {
	admin.Change
	Line   int  // first line of the entry; 0 in a backup, a .env file and Java properties
	Leased bool // the key had a lease when the file was written
}

// Options says how to interpret a file. Header, Comments, Separator and KeyColumn only apply to CSV.
type Options struct {
	Name      string // name of the file, which may indicate its format
	Format    string // one of the formats; detected if it is "" or "auto"
	Header    string // "yes" or "no"; detected if it is "" or "auto"
	Comments  string // "yes" skips lines that begin with #, and "no" reads them as entries; otherwise they are ambiguous
	Separator string // a character, with the blanks that surround it in the file, or "tab"; detected if it is ""
	// KeyColumn is 1 or 2; the other column has the values. 0 means the column that the header names, or else 1.
	KeyColumn int
	// AllRows accepts rows that look like titles or totals, and uses the last value of a key that occurs more than once.
	AllRows bool
}

// explicit reports whether the options describe the layout of the file.
func (o Options) explicit() bool {
	return o.Format != "" || o.Header == "yes" || o.Header == "no" || o.Separator != "" || o.KeyColumn > 0 || o.AllRows
}

// Formats of files.
const (
	Lines      = "jsonl"      // lines like {"key":"a","value":"1"}, as export writes them
	JSON       = "json"       // an object with keys and values, or a list of objects as in Lines
	CSV        = "csv"        // columns with any separator
	Text       = "text"       // lines of key, tab and value with escapes, as list and PostgreSQL's COPY write them
	Consul     = "consul"     // consul kv export
	Etcd       = "etcd"       // etcdctl get --prefix -w json
	Backup     = "backup"     // raftproxy backup
	Env        = "env"        // lines like KEY=value
	Properties = "properties" // Java's properties
)

// reading is a function that calls do for each entry of a file until do returns an error. If an entry is invalid, do
// also gets the error.
type reading func(do func(Entry, error) error) error

// File is a file that was read to its end without an error.
type File struct {
	Format  string
	What    string // description of the format for the user
	Usual   bool   // the file looks like the output of export in this format
	Largest Entry  // the entry with the longest value
	read    reading
}

// Each calls do for each entry in order. It returns the first error of do or of the file.
func (f *File) Each(do func(Entry) error) error {
	return f.read(func(e Entry, err error) error {
		if err == nil && f.Format != Backup { // the entries of a backup were valid in the table
			err = e.check()
		}
		if err != nil {
			return e.located(err)
		}
		return do(e)
	})
}

// located adds the line of the entry to an error, or its key if the line is unknown.
func (e Entry) located(err error) error {
	if e.Line == 0 {
		return fmt.Errorf("key %q: %w", e.Key, err)
	}
	return fmt.Errorf("line %d: %w", e.Line, err)
}

// check returns an error if the table would refuse the text of the entry.
func (e Entry) check() error {
	text := e.Key
	if e.Value != nil {
		text += *e.Value
	}
	switch {
	case !utf8.ValidString(e.Key) || !utf8.ValidString(text):
		return errNotUTF8
	case strings.Contains(text, "\x00"):
		return errors.New("it has a zero byte, which PostgreSQL does not allow in text")
	}
	return nil
}

var errNotUTF8 = errors.New(
	"it is not UTF-8: save the file as UTF-8, or convert it, for example with iconv -f WINDOWS-1252 -t UTF-8")

// foreign lists the first bytes of files that cannot be imported, with an error for each.
var foreign = [][2]string{
	{"PK\x03\x04", "it is a spreadsheet workbook or another zip archive: save it as CSV"},
	{"\xd0\xcf\x11\xe0", "it is a spreadsheet workbook: save it as CSV"},
	{"\x28\xb5\x2f\xfd", "it is compressed with zstd: decompress it first"},
	{"\xfd7zXZ", "it is compressed with xz: decompress it first"},
	{"BZh91AY&SY", "it is compressed with bzip2: decompress it first"},
	{"PGDMP\x01", "it is a pg_dump archive: export the table with \\copy (SELECT * FROM raftable()) TO 'FILE' CSV HEADER"},
	{"\xff\xfe\x00\x00", "it is UTF-32: save it as UTF-8"},
	{"\x00\x00\xfe\xff", "it is UTF-32: save it as UTF-8"},
}

// Recognise detects the format of a file. It reads the whole file, so that all errors are found before the first
// entry is used.
func Recognise(src Source, o Options) (*File, error) {
	if o.Format == "auto" {
		o.Format = ""
	}
	text, converted := src.text()
	named := namedFormat(text, o)
	if file := exported(src, o); file != nil && named == "" {
		return checked(file, o)
	}
	first := src.start(10)
	for _, f := range foreign {
		if strings.HasPrefix(first, f[0]) && o.Format != Text {
			return nil, errors.New(f[1])
		}
	}
	if o.Format == Backup || o.Format == "" && first != "" && first[0] > 0 && first[0] < '\t' {
		// A backup begins with its version, and text does not begin with such a byte.
		return checked(&File{Format: Backup, What: "a backup", read: backup(src)}, o)
	}
	format := o.Format
	if found := jsonFormat(text.start(4096)); format == "" || format == JSON && found == list {
		format = found
	}
	if o.Separator == "" { // otherwise table looks for a header first
		format = cmp.Or(format, named)
	}
	switch format {
	case Env, Properties:
		return settings(text, format, o)
	case empty:
		return &File{Format: Lines, What: "the file is empty", read: jsonEntries(text, Lines)}, nil
	case "", CSV, Text:
		return table(text, converted, o)
	}
	file, err := checked(&File{
		Format: format,
		What:   jsonNames[format],
		Usual:  format == Lines,
		read:   jsonEntries(text, format),
	}, o)
	if err == nil && o.Format == "" && format == Etcd && file.Largest.Value != nil && *file.Largest.Value == "" {
		return nil, errors.New("no key in it has a value, as in an export with etcdctl --keys-only: " +
			"export it without this flag, or use --format etcd if all values are empty")
	}
	if err == nil && o.Format == "" && format == JSON && encoded(text) {
		return nil, errors.New(
			"all values may be base64, as in a Consul export: use --format consul to decode them, or --format json to keep them")
	}
	return file, err
}

var (
	settingsName = regexp.MustCompile(`(?i)\.(env|properties)(?:\.gz)?$|(?:^|/)\.(env)\.[^/]*$`)
	columnsStart = regexp.MustCompile(`^(?:#.*\n|\r?\n)*(?:[^#!=:\s][^=:\s]*)?(?:[,;"]|\t+[^=:\s][^=\n]*\n)`)
)

// namedFormat returns the format that the name of a file indicates, or "" if there is none or the file has columns.
func namedFormat(src Source, o Options) string {
	m := settingsName.FindStringSubmatch(o.Name)
	if m == nil || o.Format != "" || o.Header == "yes" || o.KeyColumn == 2 || strings.Trim(o.Separator, " =") != "" ||
		columnsStart.MatchString(src.start(4096)) {
		return ""
	}
	return strings.ToLower(m[1] + m[2])
}

var seed = maphash.MakeSeed()

// checked reads a file to its end, and returns it with all reasons why it cannot be imported.
func checked(f *File, o Options) (*File, error) {
	values := map[uint64]uint64{} // hashes of values by hashes of keys
	var repeated, tooLong error
	var long Entry // the first key that is too long
	count := 0
	err := f.Each(func(e Entry) error {
		if f.Format != Backup && utf8.RuneCountInString(e.Key) > cluster.DefaultMaxKeyLength {
			long, count = cmp.Or(long, e), count+1
		}
		value := uint64(0)
		if e.Value != nil {
			value = maphash.String(seed, *e.Value)
			if f.Largest.Value == nil || len(*e.Value) > len(*f.Largest.Value) {
				f.Largest = e
			}
		}
		if f.Format == Lines || f.Format == Backup || o.AllRows || o.KeyColumn == 1 {
			return nil // keys may occur more than once: lines of JSON, for example, are changes that are applied in order
		}
		key := maphash.String(seed, e.Key)
		if before, found := values[key]; found && before != value && repeated == nil {
			columns := ""
			if f.Format == CSV {
				columns = ", or --key-column 2 if the second column has the keys"
			}
			repeated = fmt.Errorf("line %d: the key %q already occurs with another value: "+
				"remove one of the lines, or use --all-rows to set the last value%s", e.Line, e.Key, columns)
		}
		values[key] = value
		return nil
	})
	if count > 0 {
		tooLong = long.located(fmt.Errorf(
			"the key %.20q… has %d characters, but the limit is %d: shorten all keys that are too long (%d in this file)",
			long.Key, utf8.RuneCountInString(long.Key), cluster.DefaultMaxKeyLength, count))
	}
	return f, errors.Join(err, repeated, tooLong)
}

// backup returns a function that reads the entries of a backup.
func backup(src Source) reading {
	return func(do func(Entry, error) error) error {
		_, err := cluster.ReadBackupEntries(src(), func(e shm.Entry) error {
			return do(Entry{Change: admin.Change{Key: string(e.Key), Value: new(string(e.Value))}, Leased: e.Token != 0}, nil)
		})
		return err
	}
}
