package pgtest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
)

// Standby starts a standby of this server on its own port. Its directory is created in parent, or in the directory for
// temporary files if parent is empty. source is a connection string with the host and port to replicate from. If it is
// empty, the standby replicates from this server. The caller must Close the standby.
func (s *Server) Standby(ctx context.Context, parent, source string) (*Server, error) {
	o := Options{Programs: s.bin, Password: s.password, Dir: parent}
	return start(ctx, o, func(standby *Server) error { return standby.copyFrom(s, source) })
}

// Follow restarts the server as a standby of primary, and replaces all its data. Its addresses stay the same.
func (s *Server) Follow(ctx context.Context, primary *Server, source string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := errors.Join(s.stop(), os.RemoveAll(s.DataDir())); err != nil {
		return err
	}
	if err := s.copyFrom(primary, source); err != nil {
		return err
	}
	return s.run(ctx)
}

// copyFrom creates the data directory of a standby.
func (s *Server) copyFrom(primary *Server, source string) error {
	cmd := s.acc.command(s.dir, programIn(s.bin, "pg_basebackup"), "--pgdata", s.DataDir(), "--host", primary.dir,
		"--port", strconv.Itoa(primary.port),
		"--username", Superuser, "--checkpoint=fast", "--wal-method=stream", "--no-sync")
	cmd.Env = append(cmd.Env, "PGPASSWORD="+primary.password)
	var out bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &out

	if err := s.acc.mkdir(s.DataDir()); err != nil {
		return err
	}
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("pg_basebackup: %w\n%s", err, &out)
	}

	if source == "" {
		source = fmt.Sprintf("host=127.0.0.1 port=%d", primary.port)
	}
	if err := s.configure(
		"unix_socket_directories = '"+s.dir+"'",
		"wal_retrieve_retry_interval = 200ms",
		fmt.Sprintf("primary_conninfo = '%s user=%s password=''%s'''", source, Superuser, primary.password)); err != nil {
		return err
	}

	signal := filepath.Join(s.DataDir(), "standby.signal")
	return errors.Join(os.WriteFile(signal, nil, 0o600), os.Chown(signal, s.acc.uid, s.acc.gid))
}

// Promote makes a standby a primary, and returns when it accepts writes.
func (s *Server) Promote() error {
	cmd := s.acc.command(s.dir, programIn(s.bin, "pg_ctl"), "promote", "--wait", "--pgdata", s.DataDir())
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("pg_ctl promote: %w\n%s", err, out)
	}
	return nil
}
