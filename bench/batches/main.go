// Command batches compares a driver's batch of sets with one statement that sets the same keys, on a group of three
// nodes. The forms take turns, so that they suffer equally from other load.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
)

var (
	program = flag.String("raftproxy", "bin/raftproxy", "the binary to measure")
	rounds  = flag.Int("rounds", 100, "how often each form runs")
	sets    = flag.Int("sets", 100, "number of keys that each form sets")
	size    = flag.Int("size", 10, "size of each value in bytes")
)

// form is a way to set keys to a value.
type form struct {
	name string
	run  func(ctx context.Context, conn *pgx.Conn, keys []string, value string) error
}

var forms = []form{
	{"one statement", func(ctx context.Context, conn *pgx.Conn, keys []string, value string) error {
		_, err := conn.Exec(ctx, "SELECT raftable(k, $2) FROM unnest($1::text[]) k", keys, value)
		return err
	}},
	{"pipeline", func(ctx context.Context, conn *pgx.Conn, keys []string, value string) error {
		return conn.SendBatch(ctx, queueSets(&pgx.Batch{}, keys, value)).Close()
	}},
	{"pipeline with BEGIN and COMMIT", func(ctx context.Context, conn *pgx.Conn, keys []string, value string) error {
		b := &pgx.Batch{}
		b.Queue("BEGIN")
		queueSets(b, keys, value).Queue("COMMIT")
		return conn.SendBatch(ctx, b).Close()
	}},
	{"query string", func(ctx context.Context, conn *pgx.Conn, keys []string, value string) error {
		var text strings.Builder
		for _, key := range keys {
			fmt.Fprintf(&text, "SELECT raftable('%s', '%s');", key, value)
		}
		_, err := conn.Exec(ctx, text.String())
		return err
	}},
}

func queueSets(b *pgx.Batch, keys []string, value string) *pgx.Batch {
	for _, key := range keys {
		b.Queue("SELECT raftable($1, $2)", key, value)
	}
	return b
}

func main() {
	flag.Parse()
	log.SetFlags(0)
	if err := run(context.Background()); err != nil {
		log.Fatal("batches: ", err)
	}
}

func run(ctx context.Context) (err error) {
	g, err := group.Start(ctx, group.Options{Binary: *program, Nodes: 3})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, g.Close()) }()
	conn, err := pgx.Connect(ctx, g.Nodes()[0].URL())
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close(ctx) }()
	keys, value := make([]string, *sets), strings.Repeat("v", *size)
	for i := range keys {
		keys[i] = fmt.Sprint("key/", i)
	}
	times := make([][]time.Duration, len(forms))
	for range *rounds {
		for i, f := range forms {
			began := time.Now()
			if err := f.run(ctx, conn, keys, value); err != nil {
				return fmt.Errorf("%s: %w", f.name, err)
			}
			times[i] = append(times[i], time.Since(began))
		}
	}
	t := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	_, _ = fmt.Fprintln(t, "FORM\tMEDIAN IN MS\tONE STATEMENT = 1")
	for i, f := range forms {
		_, _ = fmt.Fprintf(t, "%s\t%.2f\t%.1f\n", f.name, median(times[i]), median(times[i])/median(times[0]))
	}
	return t.Flush()
}

// median returns the median of times in milliseconds.
func median(times []time.Duration) float64 {
	return slices.Sorted(slices.Values(times))[len(times)/2].Seconds() * 1000
}
