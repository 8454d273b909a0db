package main

import (
	"context"
	"flag"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
)

var sets, valueSize int

func batchFlags(flags *flag.FlagSet) {
	flags.IntVar(&sets, "sets", 100, "number of keys that each form sets")
	flags.IntVar(&valueSize, "size", 10, "size of each value in bytes")
}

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

// batches compares a driver's batch of sets with one statement that sets the same keys, on a group of three nodes.
func batches(ctx context.Context, t *trial) error {
	g, err := t.start(ctx, group.Options{Nodes: 3})
	if err != nil {
		return err
	}

	conn, err := pgx.Connect(ctx, g.Nodes()[0].URL())
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close(ctx) }()

	keys := make([]string, sets)
	value := strings.Repeat("v", valueSize)
	for i := range keys {
		keys[i] = fmt.Sprint("key/", i)
	}

	ms, err := takeTurns(t.rounds, len(forms), func(i int) error {
		if err := forms[i].run(ctx, conn, keys, value); err != nil {
			return fmt.Errorf("%s: %w", forms[i].name, err)
		}
		return nil
	})
	if err != nil {
		return err
	}

	t.row("FORM\tMEDIAN IN MS\tONE STATEMENT = 1")
	for i, f := range forms {
		t.row("%s\t%.2f\t%.1f", f.name, ms[i], ms[i]/ms[0])
	}
	return nil
}
