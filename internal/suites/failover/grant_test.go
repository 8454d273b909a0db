package failover

import (
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// claimVersion19 makes an older server report version 19 to the node's query.
const claimVersion19 = `SET allow_system_table_mods = on;
	CREATE OR REPLACE FUNCTION pg_catalog.current_setting(text) RETURNS text LANGUAGE sql
		AS $$SELECT CASE $1 WHEN 'server_version_num' THEN '190000' ELSE current_setting($1, false) END$$`

// TestMissingGrant checks that status and check-config advise GRANT pg_monitor while the raftproxy role lacks that
// grant on PostgreSQL 19. The advice must not make a command or the readiness probe fail.
func TestMissingGrant(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 3, Replicas: true, Args: e2e.SteadyLeader})
	n := g.Nodes()[0]
	primary := e2e.ConnectTo(t, n.Postgres.URL())
	status := []string{"status", "--admin", n.Admin}
	checkConfig := append([]string{"check-config"}, n.Args()[1:]...)
	wantAdvice := func(times int) {
		t.Helper()
		for _, command := range [][]string{status, checkConfig} {
			poll.Until(t, command[0]+" succeeds with the right advice", func() bool {
				r := e2e.Run(t, n.Env(), command...)
				return r.Code == 0 && strings.Count(r.Out+r.ErrOut, "GRANT pg_monitor TO raftproxy") == times
			})
		}
	}

	wantAdvice(0)
	primary.Run("REVOKE pg_monitor FROM raftproxy")
	if pgtest.Version(t) < 19 {
		primary.Run(claimVersion19)
	}
	wantAdvice(1)

	for _, flags := range [][]string{{"--wait", "5m"}, {"--wait", "5m", "--spare"}} {
		if r := e2e.Run(t, nil, slices.Concat(status, flags)...); r.Code != 0 {
			t.Errorf("status %s fails: %s", flags, r.ErrOut)
		}
	}
	poll.Until(t, "the readiness probe succeeds", func() bool {
		code, _ := e2e.HTTPGet(t, n, "/readyz")
		return code == http.StatusOK
	})

	primary.Run("GRANT pg_monitor TO raftproxy")
	wantAdvice(0)
}
