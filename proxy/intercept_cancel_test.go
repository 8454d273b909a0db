package proxy

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/sqlstate"
	"github.com/raftproxy/raftproxy/internal/testing/wiretest"
)

// TestCancelBetweenBatches sends a cancel request that is too late for PostgreSQL and for the first batch of writes. It
// must stop the second batch, but not the next statement of the pipeline.
func TestCancelBetweenBatches(t *testing.T) {
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	control := dialWire(t, pg.Addr())
	control.expect("CREATE TABLE t AS SELECT generate_series(1, 600) AS n", "C SELECT")

	const call = "raftable_add('n', sign(n)::int)"
	for _, sql := range []string{"UPDATE t SET n = n RETURNING " + call, "SELECT " + call + " FROM t"} {
		for _, protocol := range bothProtocols {
			waiting, resume := make(chan struct{}), make(chan struct{})
			var writes atomic.Int64
			table := wiretest.NewTable()
			table.Block = func(ctx context.Context) error {
				if ctx.Err() != nil {
					return &sqlstate.Error{State: sqlstate.QueryCanceled, Message: "canceled"}
				}
				if writes.Add(1) == maxInterceptedRows {
					close(waiting)
					<-resume
				}
				return nil
			}
			_, addr := startProxy(t, Config{Upstream: pg.Addr(), Table: table, SetTimeout: time.Minute})
			w := dialWire(t, addr)

			w.send(join(protocol(sql).messages, protocol(sql).messages))
			<-waiting
			eventually(t, "PostgreSQL has sent all rows", func() bool {
				return strings.Contains(control.ask("SELECT count(*) FROM pg_stat_activity "+
					"WHERE backend_type = 'client backend' AND wait_event IS DISTINCT FROM 'ClientRead'"), `D "1"`)
			})
			cancelRequest(t, addr, w.key)
			close(resume)

			said := w.request(nil)
			last := said[len(said)-2]
			if !strings.Contains(last, `C="57014"`) || !strings.Contains(last, "the first 512 rows have taken effect") {
				t.Errorf("%s ends with %s, want 57014 after 512 rows", sql, last)
			}
			w.succeed(nil)
			if sum := table.Rows()["n"]; sum != "1112" {
				t.Errorf("%s and its repetition have run %s writes, want 512 + 600", sql, sum)
			}
		}
	}
}
