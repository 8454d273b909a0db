package main

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
)

// bulkClient generates the load of the bulk suites. It shares the machine with the candidates, so it does as
// little as possible: its messages are prepared in advance, and it checks only the end of a response.
type bulkClient struct {
	net.Conn
	buf []byte
}

const (
	bulkRead  = 256 << 10
	copyData  = 8 << 10 // bytes of rows in a message, as in psql
	bulkLimit = 5 * time.Minute
)

// connectBulk connects to a candidate that requires no password.
func connectBulk(ctx context.Context, to candidate) (*bulkClient, error) {
	tls := "disable"
	if to.tls {
		tls = "require"
	}

	conn, err := pgconn.Connect(ctx, fmt.Sprintf("host=127.0.0.1 port=%d user=postgres dbname=postgres sslmode=%s",
		to.port, tls))
	if err != nil {
		return nil, err
	}
	if err := conn.SyncConn(ctx); err != nil { // after a slow write, pgconn still reads in the background
		return nil, err
	}

	raw, err := conn.Hijack()
	if err != nil {
		return nil, err
	}
	return &bulkClient{Conn: raw.Conn, buf: make([]byte, bulkRead)}, raw.Conn.SetDeadline(time.Now().Add(bulkLimit))
}

// encode returns a message in the format of the wire protocol.
func encode(m pgproto3.Message) []byte {
	b, _ := m.Encode(nil) // only fails if the message is too large
	return b
}

// readyForQuery is the end of every response outside of a transaction.
var readyForQuery = encode(&pgproto3.ReadyForQuery{TxStatus: 'I'})

// ready reads up to ReadyForQuery, and returns the number of bytes. If the whole response arrives in one
// read, ready checks whether it is an error.
func (c *bulkClient) ready() (total int, err error) {
	var tail []byte
	for {
		n, err := c.Read(c.buf)
		if err != nil {
			return total, err
		}

		total += n
		b := c.buf[:n]
		if b[0] == 'E' && total == n {
			return total, fmt.Errorf("the server returns %q", b)
		}

		// The end may be split between two reads.
		tail = append(tail, b[max(0, n-len(readyForQuery)):]...)
		tail = tail[max(0, len(tail)-len(readyForQuery)):]
		if bytes.Equal(tail, readyForQuery) {
			return total, nil
		}
	}
}

// do sends a query and reads the response, which must have at least the given number of bytes.
func (c *bulkClient) do(text string, least int) error {
	if _, err := c.Write(encode(&pgproto3.Query{String: text})); err != nil {
		return err
	}
	n, err := c.ready()
	if err == nil && n < least {
		err = fmt.Errorf("the response has only %d bytes", n)
	}
	return err
}

// copyRows sends rows. The response to the query must be CopyInResponse.
func (c *bulkClient) copyRows(messages []byte) error {
	if _, err := c.Write(encode(&pgproto3.Query{String: "COPY bulk FROM STDIN"})); err != nil {
		return err
	}

	response, err := pgproto3.NewFrontend(c, c).Receive()
	if err != nil {
		return err
	}
	if _, ok := response.(*pgproto3.CopyInResponse); !ok {
		return fmt.Errorf("the response to COPY is %+v", response)
	}

	if _, err := c.Write(messages); err != nil {
		return err
	}
	_, err = c.ready()
	return err
}

// bulkRows returns the messages that copy the given number of rows.
func bulkRows(count int) (messages []byte) {
	var rows []byte
	for i := range count {
		rows = fmt.Appendf(rows, "%d\tthis is what stands in row %d\n", i, i)
		if len(rows) >= copyData || i == count-1 {
			messages = append(messages, encode(&pgproto3.CopyData{Data: rows})...)
			rows = rows[:0]
		}
	}
	return append(messages, encode(&pgproto3.CopyDone{})...)
}

// bulk adds a row for an operation. prepare is SQL that runs before each measurement, without a proxy.
func (b *bench) bulk(all []candidate, what, prepare string, do func(c *bulkClient) error) error {
	return b.row([]string{what}, func() ([]string, []bar, error) { return b.measureBulk(all, prepare, do) })
}

// measureBulk measures an operation with each candidate in turn.
func (b *bench) measureBulk(all []candidate, prepare string, do func(c *bulkClient) error) ([]string, []bar, error) {
	took := make([][]float64, len(all))
	used := make([][]float64, len(all))
	for range *rounds {
		for i, c := range all {
			if err := b.ctx.Err(); err != nil {
				return nil, nil, err
			}
			if prepare != "" {
				if err := sql(b.ctx, b.all[0].port, prepare); err != nil {
					return nil, nil, err
				}
			}

			client, err := connectBulk(b.ctx, c)
			if err != nil {
				return nil, nil, fmt.Errorf("%s: %w", c.name, err)
			}

			cpu := cpuTime(c.pid)
			began := time.Now()
			err = do(client)
			took[i] = append(took[i], time.Since(began).Seconds())
			used[i] = append(used[i], float64((cpuTime(c.pid)-cpu).Microseconds())/1000)
			client.Close()
			if err != nil {
				return nil, nil, fmt.Errorf("%s: %w", c.name, err)
			}
		}
	}

	var cells []string
	var ours, pgbouncer []float64
	for i, c := range all {
		cell := fmt.Sprintf("%.2f s", median(took[i]))
		switch c.name {
		case raftproxyName:
			ours = used[i]
		case pgbouncerName:
			pgbouncer = used[i]
		}
		if c.pid != 0 {
			cell += fmt.Sprintf(", %.0f ms", median(used[i]))
		}
		cells = append(cells, cell)
	}

	var ratio bar
	if pgbouncer != nil {
		ratio = atMost(1, ours, pgbouncer)
	}
	return cells, []bar{ratio}, nil
}

func (b *bench) bulkHead(all []candidate) {
	b.head([]string{"statement"}, names(all), []string{"CPU time, PgBouncer = 1"})
}

// copyIn measures copying rows into a table.
func (b *bench) copyIn() error {
	b.bulkHead(b.all)
	return b.copyRows(b.all)
}

func (b *bench) copyRows(all []candidate) error {
	messages := bulkRows(*rows)
	what := fmt.Sprintf("`COPY FROM STDIN`, %d rows, %d MB", *rows, len(messages)/1_000_000)
	return b.bulk(all, what, "TRUNCATE bulk", func(c *bulkClient) error { return c.copyRows(messages) })
}

// results measures reading a large result, and copying rows out of a table.
func (b *bench) results() error {
	b.bulkHead(b.all)
	return b.readRows(b.all, "SELECT * FROM bulk", "COPY bulk TO STDOUT")
}

func (b *bench) readRows(all []candidate, texts ...string) error {
	fill := fmt.Sprintf("TRUNCATE bulk; INSERT INTO bulk SELECT i, 'this is what stands in row ' || i "+
		"FROM generate_series(1, %d) i; VACUUM bulk", *rows)
	if err := sql(b.ctx, b.all[0].port, fill); err != nil {
		return err
	}
	for _, text := range texts {
		err := b.bulk(all, fmt.Sprintf("`%s`, %d rows", text, *rows), "", func(c *bulkClient) error {
			return c.do(text, 30*(*rows))
		})
		if err != nil {
			return err
		}
	}
	return nil
}
