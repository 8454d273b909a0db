// Command compare measures raftproxy and, for comparison, plain PostgreSQL, PgBouncer (session mode) and
// HAProxy (TCP mode). All use one temporary PostgreSQL server, which the proxies reach through a unix socket.
// Clients connect over TCP. The command prints tables in Markdown. The tables in bench/README.md, which
// explains them, contain ratios but no rates. The candidates take turns, so that short disturbances affect
// all of them. Figures are published only if other programs used little CPU time.
package main

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"os/signal"
	"slices"
	"strings"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

var (
	program = flag.String("raftproxy", "bin/raftproxy", "the binary to measure")
	bouncer = flag.String("pgbouncer", "pgbouncer", "the PgBouncer binary to compare with")
	seconds = flag.Float64("seconds", 0.6, "measured seconds of a pgbench run")
	warmUp  = flag.Float64("warm-up", 0.2, "seconds of work before the first measured run")
	rounds  = flag.Int("rounds", 8, "number of runs for each figure, which is their median")
	clients = flag.String("clients", "", "numbers of clients, such as 1,8,32; empty for the default of the suite")
	modes   = flag.String("modes", "",
		"query modes of pgbench (simple,extended,prepared); empty for the default of the suite")
	rows  = flag.Int("rows", 1_000_000, "number of rows in the suites copy and result")
	which = flag.String("suite", "forward", "suites to run, separated by commas, or all; the suites are "+
		strings.Join(suiteNames(), ", "))
	into = flag.String("into", "",
		"Markdown file in which to replace the figures, between markers as in bench/README.md")
)

// others are commands that run other versions of raftproxy, to compare them with the one in program.
var others []string

// suite produces one section of the results.
type suite struct {
	name, title string
	run         func(b *bench) error
}

var suites = []suite{
	{"forward", "Forwarding: `pgbench -S`", (*bench).forward},
	{"tls", "With TLS between clients and proxies", (*bench).encrypted},
	{"copy", "Loading rows", (*bench).copyIn},
	{"result", "Reading many rows", (*bench).results},
	{"local", "A get from the table compared with a look-up by primary key", (*bench).local},
	{"joined", "A joined key compared with a plain key", (*bench).joined},
	{"rewrite", "A call in a condition compared with a constant", (*bench).rewrite},
	{"lock", "One lock compared with an advisory lock", (*bench).lock},
	{"idle", "Idle sessions", (*bench).idle},
}

func suiteNames() (names []string) {
	for _, s := range suites {
		names = append(names, s.name)
	}
	return names
}

// bench is the state that all suites share.
type bench struct {
	ctx  context.Context
	dir  string       // contains scripts and configuration files
	all  []candidate  // PostgreSQL, raftproxy, and the others
	ends []func()     // stop the started programs, in reverse order
	page bytes.Buffer // the figures for the file in into
}

func main() {
	flag.Func("other",
		"another raftproxy to measure, optionally with settings, such as \"bin/raftproxy --shortcut off\"; may be repeated",
		func(command string) error {
			others = append(others, command)
			return nil
		})
	flag.Parse()
	log.SetFlags(0)
	ctx, cancel := signal.NotifyContext(context.Background(), os.Interrupt)
	defer cancel()
	if err := run(ctx); err != nil {
		log.Fatal("compare: ", err)
	}
}

// chosen returns the selected suites.
func chosen() ([]suite, error) {
	if *which == "all" {
		return suites, nil
	}
	var out []suite
	for _, name := range strings.Split(*which, ",") {
		i := slices.Index(suiteNames(), name)
		if i < 0 {
			return nil, fmt.Errorf("no suite is named %q", name)
		}
		out = append(out, suites[i])
	}
	return out, nil
}

func run(ctx context.Context) error {
	todo, err := chosen()
	if err != nil {
		return err
	}

	if *into != "" {
		if err := awaitQuiet(ctx); err != nil {
			return err
		}
	}

	b := &bench{ctx: ctx}
	b.printf("%s", machine())
	defer func() {
		for _, end := range slices.Backward(b.ends) {
			end()
		}
	}()

	if err := b.start(); err != nil {
		return err
	}

	for _, s := range todo {
		b.printf("\n### %s\n\n", s.title)
		if err := s.run(b); err != nil {
			return fmt.Errorf("%s: %w", s.name, err)
		}
	}

	if *into == "" {
		return nil
	}
	return replaceFigures(*into, strings.ReplaceAll(b.page.String(), missedMark, ""))
}

// start starts the server and the proxies.
func (b *bench) start() error {
	pg, err := pgtest.Start(b.ctx, pgtest.Options{
		Config: []string{"max_connections = 300", "shared_buffers = 256MB", "max_wal_size = 2GB"},
	})
	if err != nil {
		return err
	}
	b.ends = append(b.ends, func() { _ = pg.Close() })

	b.dir, err = os.MkdirTemp("", "compare")
	if err != nil {
		return err
	}
	b.ends = append(b.ends, func() { _ = os.RemoveAll(b.dir) })
	if err := errors.Join(os.Chmod(b.dir, 0o755), prepare(b.ctx, pg)); err != nil {
		return err
	}

	if err := b.startProxies(pg); err != nil {
		return err
	}

	// Copy the first keys of the table kv to the replicated table.
	var sets []string
	for i := range keys {
		sets = append(sets, fmt.Sprintf("raftable('%d', 'value %d')", i+1, i+1))
	}
	return sql(b.ctx, b.all[1].port, "SELECT "+strings.Join(sets, ", "))
}

// Markers in a document. The figures are between them.
const (
	figuresBegin = "<!-- figures of bench/compare -->\n"
	figuresEnd   = "<!-- end of figures -->\n"
)

func replaceFigures(file, figures string) error {
	old, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	head, rest, ok := strings.Cut(string(old), figuresBegin)
	_, tail, ok2 := strings.Cut(rest, figuresEnd)
	if !ok || !ok2 {
		return fmt.Errorf("%s has no markers for figures", file)
	}
	return os.WriteFile(file, []byte(head+figuresBegin+"\n"+figures+"\n"+figuresEnd+tail), 0o644)
}

// list splits the value of a flag, or the default if the flag is not set.
func list(value, otherwise string) []string {
	if value == "" {
		value = otherwise
	}
	return strings.Split(value, ",")
}

// printf prints a text and adds it to the page.
func (b *bench) printf(format string, args ...any) {
	_, _ = fmt.Fprintf(io.MultiWriter(os.Stdout, &b.page), format, args...)
}

// line returns a row of a table.
func line(cells ...[]string) string {
	return "| " + strings.Join(slices.Concat(cells...), " | ") + " |\n"
}

// head begins a table. The page does not contain rates, because they depend on the machine.
func (b *bench) head(names, rates, ratios []string) {
	rates = append(rates, "other programs")
	rule := func(cells ...[]string) string {
		return line(slices.Repeat([]string{"---"}, len(slices.Concat(cells...))))
	}
	fmt.Print(line(names, rates, ratios), rule(names, rates, ratios))
	b.page.WriteString(line(names, ratios) + rule(names, ratios))
}

// rowAttempts is the maximum number of measurements for a row.
const rowAttempts = 4

// row measures and adds a row. If other programs use much CPU time, the ratios are unreliable, so row measures again.
// It prints all attempts. If all of them were disturbed, the page says "not measured".
func (b *bench) row(names []string, measure func() (rates []string, ratios []bar, err error)) error {
	var columns int
	for range rowAttempts {
		before := usageNow()
		rates, ratios, err := measure()
		if err != nil {
			return err
		}
		others := before.others(usageNow())

		var cells []string
		for _, r := range ratios {
			cells = append(cells, r.String())
		}
		fmt.Print(line(names, rates, []string{fmt.Sprintf("%.0f %%", 100*others)}, cells))
		if others <= mostOthers {
			b.page.WriteString(line(names, cells))
			return nil
		}
		columns = len(cells)
	}

	b.page.WriteString(line(names, slices.Repeat([]string{"not measured"}, columns)))
	return nil
}

func names(all []candidate) (out []string) {
	for _, c := range all {
		out = append(out, c.name)
	}
	return out
}

func median(v []float64) float64 {
	v = slices.Sorted(slices.Values(v)) // a copy: the caller needs the original order
	return (v[(len(v)-1)/2] + v[len(v)/2]) / 2
}
