package docs

import (
	"bufio"
	"errors"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// fence matches a code block, together with any preceding comment that says why the block is not run.
var fence = regexp.MustCompile("(?ms)^(?:<!-- not run: ([^\n]*) -->\n)?```([a-z]*)\n(.*?)^```")

// aCommand matches shell commands. A block without a language must not contain any, since no test would run them.
var aCommand = regexp.MustCompile(`(?m)^(raftproxy|docker|docker-compose|make|psql|export|deploy/\S+|apt-get) `)

// TestDocs runs the commands, the SQL and the settings in the README and the docs. It skips those that other tests
// run (TestFirstGroup, TestPatroni…, TestFirstNode, TestRunbooks, TestPrintedProgram), and those with a comment that
// says why they are not run. Such a comment before a whole page applies to the page.
//
// The node has the default settings. The SQL runs as a superuser without a password, because some blocks are for
// administrators. TestRecipes, TestApplications and TestManagedServer make their calls as an ordinary user.
func TestDocs(t *testing.T) {
	t.Parallel()
	guides, err := filepath.Glob("../../../docs/*.md")
	must(t, err)
	reference, err := filepath.Glob("../../../docs/reference/*.md")
	must(t, err)

	g := e2e.NewGroup(t, group.Options{Nodes: 1})
	d := &reader{node: g.Nodes()[0], dir: t.TempDir()}
	//nolint:lll // raw string
	e2e.MustPsql(t, d.node.URL(), `CREATE TABLE orders (id int, region text, placed timestamptz, item text);
		CREATE TABLE t (id serial, k text, flag text); INSERT INTO t (k) VALUES ('x');
		CREATE TABLE accounts (id int, balance int); CREATE TABLE users (id int, name text); CREATE TABLE schema_version (version int);
		CREATE ROLE flags; CREATE ROLE billing; CREATE ROLE app; CREATE TABLE cfg (name text, val text); INSERT INTO cfg VALUES ('a', '1'), ('b', '2')`)

	for _, page := range slices.Concat(guides, reference, []string{"../../../README.md", "../../../bench/README.md"}) {
		text, err := os.ReadFile(page)
		if err != nil {
			t.Fatal(err)
		}
		if strings.HasPrefix(string(text), "<!-- not run: ") {
			continue
		}
		t.Run(strings.TrimPrefix(page, "../../../"), func(t *testing.T) {
			for _, b := range fence.FindAllStringSubmatch(string(text), -1) {
				if b[1] == "" {
					d.block(t, b[2], b[3])
				}
			}
		})
	}
}

// TestDestructiveCommandsAreChained checks that the manual chains each destructive command to the preceding command, so
// that it does not run after a failure.
func TestDestructiveCommandsAreChained(t *testing.T) {
	destructive := regexp.MustCompile(`rm -rf /var/lib/raftproxy/\*|volume rm|delete pvc|make-standby|--force-confold|` +
		`--force-new-cluster|remove main|raftproxy import /root|chown raftproxy: \./`)
	pages, err := filepath.Glob("../../../docs/*.md")
	must(t, err)
	for _, page := range append(pages, "../../../CHANGELOG.md") {
		for _, block := range shellBlocks(t, page) {
			if removesAll := strings.Contains(block, "kubectl delete -k"); removesAll {
				continue
			}
			previous := ""
			for line := range strings.Lines(block) {
				isFirst := previous == "" || strings.HasPrefix(previous, "# on ")
				if destructive.MatchString(line) && !isFirst && !strings.HasSuffix(previous, "&&") {
					t.Errorf("in %s, %q runs even if %q fails", page, line, previous)
				}
				previous = strings.TrimSpace(line)
			}
		}
	}
}

// reader runs the code blocks of the pages.
type reader struct {
	node *group.Node
	dir  string
}

func (d *reader) block(t *testing.T, language, text string) {
	t.Helper()
	switch {
	case language == "" && aCommand.MatchString(text):
		t.Errorf("the block has commands, but names no language:\n%s", text)
	case language == "sql":
		session := newConsole(t, d.node)
		defer session.close()
		for line := range strings.Lines(strings.ReplaceAll(text, "\n  ", " ")) {
			session.statement(t, strings.TrimSpace(line))
		}
	case language == "console":
		d.terminals(t, text)
	case language == "yaml" && strings.Contains(text, "scrape_configs:"):
		t.Run("prometheus", func(t *testing.T) {
			need.Program(t, "promtool")
			d.run(t, "cat >prometheus.yml <<'E'\n"+text+"E\npromtool check config prometheus.yml")
		})
	case language == "yaml":
		d.run(t, "raftproxy certs init --dir ca\nraftproxy certs issue --dir ca --node 1 --out .\ncat >node.yaml <<'E'\n"+
			strings.ReplaceAll(text, "/etc/raftproxy", d.dir)+"E\nraftproxy check-config --config node.yaml")
	case language == "sh" && !strings.Contains(text, "# on ") && !strings.Contains(text, "raftproxy serve"):
		if strings.Contains(text, "curl ") {
			need.Program(t, "curl")
		}
		d.run(t, text)
	}
}

// console is a running psql that gets its input line by line.
type console struct {
	in  io.WriteCloser
	out *bufio.Reader
	cmd *exec.Cmd
}

func newConsole(t *testing.T, node *group.Node) *console {
	t.Helper()
	cmd, err := pgtest.Psql(t.Context(), node.URL(), "--set=ON_ERROR_STOP=0")
	if err != nil {
		t.Fatal(err)
	}

	in, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	cmd.Stderr = cmd.Stdout

	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	return &console{in, bufio.NewReader(out), cmd}
}

func (p *console) close() {
	_ = p.in.Close()
	_ = p.cmd.Wait()
}

// query sends a line to psql. It returns the output, and the SQLSTATE of the last statement.
func (p *console) query(t *testing.T, line string) (printed, state string) {
	t.Helper()
	const end = "= end of what is printed: "
	if _, err := io.WriteString(p.in, line+"\n\\echo '"+end+"' :SQLSTATE\n"); err != nil {
		t.Fatalf("cannot send %q to psql: %v", line, err)
	}
	for {
		one, err := p.out.ReadString('\n')
		if err != nil {
			t.Fatalf("psql has ended during %q, after printing %q: %v", line, printed+one, err)
		}
		before, state, ended := strings.Cut(one, end)
		printed += before
		if ended {
			return strings.TrimSpace(printed), strings.TrimSpace(state)
		}
	}
}

// statement runs a line of SQL. A trailing comment on that line may name the expected SQLSTATE, or the expected result
// if that is a single word.
func (p *console) statement(t *testing.T, line string) {
	t.Helper()
	sql, comment, commented := strings.Cut(line, "--")
	if commented && strings.Contains(sql, `\gset`) {
		t.Errorf("%s: psql takes the comment for arguments of \\gset", line)
	}

	sql = strings.TrimSpace(sql)
	if sql == "" {
		return
	}
	if strings.HasPrefix(sql, "DECLARE") {
		sql = "BEGIN; " + sql + " COMMIT;"
	}

	// With escaped semicolons, psql sends the line as one query string.
	got, state := p.query(t, strings.ReplaceAll(sql, "; ", `\; `))
	want, _, _ := strings.Cut(strings.TrimSpace(comment), ",")
	code := regexp.MustCompile(`^[0-9A-Z]{5}\b`).FindString(want)
	gotOneValue := got != "" && !strings.ContainsAny(got, "|\n")
	wantsOneWord := code == "" && want != "" && !strings.Contains(want, " ")
	switch {
	case code == "" && state != "00000", code != "" && state != code:
		t.Errorf("%s: got SQLSTATE %s and %q, want the outcome in the comment, or success", line, state, got)
	case gotOneValue && wantsOneWord && got != want:
		t.Errorf("%s: got %q, want %q", line, got, want)
	}
}

// prompt matches the prompt before the input in a terminal: "db1=>" before SQL, and "db1$" before a command.
var prompt = regexp.MustCompile(`(db\d)(=>|\$) `)

// terminals runs a block that shows two terminals side by side. It sends the input from top to bottom, and compares
// the output.
func (d *reader) terminals(t *testing.T, text string) {
	t.Helper()
	number := regexp.MustCompile(`\d+`)
	first, _, _ := strings.Cut(text, "\n")
	sides := prompt.FindAllStringIndex(first, 2)
	if len(sides) != 2 {
		t.Fatalf("not two terminals: %s", first)
	}

	type side struct {
		*console
		printed []string
		watched chan string
	}
	both := [2]*side{}
	for i := range both {
		both[i] = &side{console: newConsole(t, d.node)}
		defer both[i].close()
	}

	for line := range strings.Lines(text) {
		at := min(sides[1][0], len(line))
		for i, cell := range [...]string{line[:at], line[at:]} {
			s, cell := both[i], strings.TrimSpace(cell)
			typed := prompt.FindStringSubmatch(cell)
			switch {
			case cell == "":
			case typed == nil:
				if s.watched != nil {
					s.printed = append(s.printed, <-s.watched)
				}
				if len(s.printed) == 0 || number.ReplaceAllString(s.printed[0], "0") != number.ReplaceAllString(cell, "0") {
					t.Fatalf("%s\nis expected, but the output is %q", cell, s.printed)
				}
				s.printed = s.printed[1:]
			case len(s.printed) > 0:
				t.Fatalf("unexpected output %q before %s", s.printed, cell)
			case typed[2] == "=>":
				out, _ := s.query(t, strings.TrimPrefix(cell, typed[0]))
				s.printed = strings.FieldsFunc(out, func(r rune) bool { return r == '\n' })
			default:
				prefix, ok := strings.CutPrefix(cell, typed[0]+"raftproxy watch ")
				if !ok {
					t.Fatalf("the test does not support this command: %s", cell)
				}
				lines, end := e2e.Watch(t.Context(), t, "--admin", d.node.Admin, prefix)
				defer end()
				s.watched = lines

				poll.For(t, "it watches", func() error {
					e2e.MustPsql(t, d.node.URL(), "SELECT raftable('"+prefix+"', 'begins')")
					if len(lines) == 0 {
						return errors.New("nothing is printed")
					}
					return nil
				})
				e2e.MustPsql(t, d.node.URL(), "SELECT raftable('"+prefix+"', 'has begun')")
				for !strings.Contains(<-lines, "has begun") {
				}
			}
		}
	}
}

// run runs a shell script. All scripts run in the same directory.
func (d *reader) run(t *testing.T, script string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "bash", "-ec", script)
	cmd.Dir = d.dir
	cmd.Env = append(os.Environ(), e2e.PathVariable(), "RAFTPROXY_ADMIN="+d.node.Admin)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("this script failed:\n%s\n%v: %s", script, err, out)
	}
}

// TestGoVersion checks that the README and the docs name the Go version that builds this module.
func TestGoVersion(t *testing.T) {
	module, err := os.ReadFile("../../../go.mod")
	if err != nil {
		t.Fatal(err)
	}
	version := regexp.MustCompile(`(?m)^go (\d+\.\d+)`).FindSubmatch(module)
	for _, page := range []string{"../../../README.md", "../../../docs/install.md"} {
		if text, err := os.ReadFile(page); err != nil || !strings.Contains(string(text), "Go "+string(version[1])+" ") {
			t.Errorf("%s does not name Go %s (%v)", page, version[1], err)
		}
	}
}

// TestTemporaryInScript checks that the script in docs/applications.md runs, and prints the value that it has set.
func TestTemporaryInScript(t *testing.T) {
	need.CI(t)
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	script := blocksIn(sections(t, "applications.md", "A node for development and tests"))[0]
	script = strings.NewReplacer("127.0.0.1:5432", pg.Addr(), "raftproxy", e2e.Program()).Replace(script)
	cmd := exec.CommandContext(t.Context(), "bash", "-c", script+"\nwait $node")
	cmd.Env = append(os.Environ(), "PGUSER=postgres", "PGPASSWORD="+pg.Password())
	if out, err := cmd.CombinedOutput(); err != nil || !strings.Contains(string(out), "\n dark\n") {
		t.Errorf("the script ends with %v, want no error and the value dark in its output:\n%s", err, out)
	}
}
