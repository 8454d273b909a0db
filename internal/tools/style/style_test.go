// Package style checks the rules in CONTRIBUTING.md for which golangci-lint has no linter.
package style

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"path/filepath"
	"slices"
	"testing"
)

// TestHeadersOnlyDeclare checks that the statement in the header of an if or a switch is a declaration. Any other
// statement changes state where a reader expects a test.
func TestHeadersOnlyDeclare(t *testing.T) {
	files, headers := token.NewFileSet(), 0
	err := filepath.WalkDir("../../..", func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if entry.IsDir() && slices.Contains([]string{".git", "bin", "testdata"}, entry.Name()) {
			return fs.SkipDir
		}
		if filepath.Ext(path) != ".go" {
			return nil
		}
		file, err := parser.ParseFile(files, path, nil, parser.ParseComments|parser.SkipObjectResolution)
		if err != nil || ast.IsGenerated(file) {
			return err
		}
		for node := range ast.Preorder(file) {
			s := headerStatement(node)
			if s == nil {
				continue
			}
			headers++
			if a, ok := s.(*ast.AssignStmt); !ok || a.Tok != token.DEFINE {
				t.Errorf("%s: move this statement out of the header", files.Position(s.Pos()))
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if headers < 1000 {
		t.Errorf("only %d headers with a statement were found", headers)
	}
}

// headerStatement returns the statement in the header of an if or a switch, or nil.
func headerStatement(node ast.Node) ast.Stmt {
	switch n := node.(type) {
	case *ast.IfStmt:
		return n.Init
	case *ast.SwitchStmt:
		return n.Init
	case *ast.TypeSwitchStmt:
		return n.Init
	}
	return nil
}
