package pgwire

import (
	"go/ast"
	"go/parser"
	gotoken "go/token"
	"io/fs"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// TestUseOfPgproto3 checks that the program uses pgproto3 only to encode messages from literals, as dependencies.md
// promises. Some of the library's decoders panic on negative lengths. Benchmarks and test helpers are exempt.
func TestUseOfPgproto3(t *testing.T) {
	makes := map[string]bool{
		"ErrorResponse":  true,
		"NoticeResponse": true,
		"Describe":       true,
		"Close":          true,
		"Execute":        true,
	}

	used := 0
	err := filepath.WalkDir("../../..", func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.IsDir() && (entry.Name() == "bin" || entry.Name() == ".git") {
			return fs.SkipDir // changes in these directories would invalidate Go's cached test result
		}
		if path == "../../../bench" || path == "../../../internal/testing" {
			return filepath.SkipDir
		}
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return err
		}

		file, err := parser.ParseFile(gotoken.NewFileSet(), path, nil, parser.SkipObjectResolution)
		if err != nil {
			return err
		}

		name := ""
		for _, i := range file.Imports {
			if p, _ := strconv.Unquote(i.Path.Value); strings.HasSuffix(p, "/pgproto3") || strings.Contains(p, "/pgproto3/") {
				name = "pgproto3"
				if i.Name != nil {
					name = i.Name.Name
				}
			}
		}

		literals := map[ast.Node]bool{}
		ast.Inspect(file, func(n ast.Node) bool {
			if l, ok := n.(*ast.CompositeLit); ok && len(l.Elts) > 0 {
				literals[l.Type] = true
			}
			if s, ok := n.(*ast.SelectorExpr); ok && name != "" {
				if p, ok := s.X.(*ast.Ident); ok && p.Name == name {
					used++
					if s.Sel.Name != "FrontendMessage" && !(makes[s.Sel.Name] && literals[s]) {
						t.Errorf("%s uses pgproto3.%s", path, s.Sel.Name)
					}
				}
			}
			return true
		})
		return nil
	})

	if err != nil || used == 0 {
		t.Errorf("search for uses of pgproto3: got %d, %v; want at least one, and no error", used, err)
	}
}

func TestField(t *testing.T) {
	for body, want := range map[string]string{
		"SERROR\x00C42601\x00Mno\x00\x00": "42601",
		"C42601\x00\x00":                  "42601",
		"SERROR\x00C426":                  "426",
		"SERROR\x00MC42601\x00\x00":       "",
		"SERROR\x00\x00C42601\x00":        "",
		"":                                "",
	} {
		if got := Field([]byte(body), FieldCode); string(got) != want {
			t.Errorf("Field(%q, FieldCode) = %q, want %q", body, got, want)
		}
	}
}

// FuzzReadError decodes arbitrary bytes as the body of an ErrorResponse.
func FuzzReadError(f *testing.F) {
	f.Add([]byte("SERROR\x00C42601\x00Mno\x00P7\x00\x00"))
	f.Add([]byte("P99999999999\x00M"))
	f.Fuzz(func(t *testing.T, body []byte) {
		if e := ReadError(body); len(e.State)+len(e.Message)+len(e.Detail)+len(e.Hint) > len(body) {
			t.Errorf("ReadError(%q) = %+v, want no more text than the body has", body, e)
		}
		if code := Field(body, FieldCode); code != nil && !slices.Contains(Fields(body), "C"+string(code)) {
			t.Errorf("Field(%q, FieldCode) = %q, want one of the fields", body, code)
		}
	})
}
