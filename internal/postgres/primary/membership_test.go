package primary

import (
	"net"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/raftproxy/raftproxy/internal/change"
	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
)

// TestConfirmSetRole: the primary confirms a role that was set with SET ROLE only while the user may still set it.
func TestConfirmSetRole(t *testing.T) {
	t.Parallel()
	pg := pgtest.New(t, pgtest.Options{})
	admin, err := pgx.Connect(t.Context(), pg.URL())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = admin.Close(t.Context()) }()
	_, err = admin.Exec(t.Context(), "CREATE ROLE "+User+" LOGIN; CREATE ROLE flags; CREATE ROLE alice NOINHERIT")
	if err != nil {
		t.Fatal(err)
	}

	claim, revoke := change.Membership{Role: "flags"}, ""
	if err := admin.QueryRow(t.Context(), `SELECT 'alice'::regrole::oid, 'flags'::regrole::oid,
		CASE WHEN current_setting('server_version_num')::int >= 160000 THEN 'REVOKE SET OPTION FOR' ELSE 'REVOKE' END`,
	).Scan(&claim.SessionUser, &claim.CurrentUser, &revoke); err != nil {
		t.Fatal(err)
	}

	members := NewMembers(func(address, _ string, _ time.Time) (net.Conn, error) { return net.Dial("tcp", address) }, "")
	defer members.Close()
	for _, step := range []struct {
		sql  string
		want bool
	}{{"GRANT flags TO alice", true}, {revoke + " flags FROM alice", false}} {
		if _, err := admin.Exec(t.Context(), step.sql); err != nil {
			t.Fatal(err)
		}
		if member, err := members.confirm(t.Context(), pg.Addr(), "", claim); err != nil || member != step.want {
			t.Errorf("membership after %s: got %v, %v; want %v", step.sql, member, err, step.want)
		}
	}
}

// TestDatabaseOwnerIsNotConfirmed checks that the primary is not asked, since it would answer for the wrong database.
func TestDatabaseOwnerIsNotConfirmed(t *testing.T) {
	claim := change.Membership{SessionUser: 1, CurrentUser: 1, Role: "pg_database_owner"}
	if member, err := NewMembers(nil, "").Confirm(t.Context(), "", "", claim); !member || err != nil {
		t.Errorf("membership in pg_database_owner: got %v, %v; want true, nil", member, err)
	}
}
