package pgtest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"

	"github.com/raftproxy/raftproxy/internal/sys/child"
)

// PatroniOptions are the options of NewPatroni.
type PatroniOptions struct {
	Name string // name of the server in its cluster
	Etcd string // host:port of etcd's API
	Dir  string // parent of the directory; default: the directory for temporary files
	SQL  string // statement that is executed once, when the cluster is created

	EtcdCA, EtcdCert, EtcdKey string // files for TLS to etcd's API, which are copied

	Auth     string // how clients authenticate; see Options
	Password string // the password of the superuser, and of changes through Patroni's REST API
}

// HasPatroni returns an error with a remedy if Patroni is not installed.
func HasPatroni() error {
	if _, err := exec.LookPath("patroni"); err != nil {
		return errors.New("patroni was not found in PATH: install Patroni, on Debian with: " +
			"apt-get install patroni python3-etcd")
	}
	return nil
}

// NewPatroni prepares a server that the program patroni creates and manages. Restart starts Patroni. All servers that
// use the same etcd form a cluster, and replicate from its primary. The caller must Close the server.
func NewPatroni(o PatroniOptions) (*Server, error) {
	if err := HasPatroni(); err != nil {
		return nil, err
	}
	s, err := newServer(Options{Dir: o.Dir, Password: o.Password})
	if err != nil {
		return nil, err
	}

	s.patroni = filepath.Join(s.dir, "patroni.yml")
	s.api, err = FreePort()
	if err == nil {
		programs := filepath.Dir(programIn(s.bin, "pg_rewind")) // has all programs that Patroni needs
		text := fmt.Sprintf(patroniConfig, o.Name, s.api, o.Etcd, s.port, s.dir, programs, Superuser, s.password,
			programIn(s.bin, "psql"), o.SQL, cmp.Or(o.Auth, "trust"))
		err = s.writePrivate(s.patroni, []byte(text))
	}
	for name, from := range map[string]string{"etcd-ca.crt": o.EtcdCA, "etcd.crt": o.EtcdCert, "etcd.key": o.EtcdKey} {
		content, readErr := os.ReadFile(from)
		err = errors.Join(err, readErr, s.writePrivate(filepath.Join(s.dir, name), content))
	}
	if err != nil {
		return nil, errors.Join(err, s.Close())
	}
	return s, nil
}

// writePrivate writes a file that only the server's user can read.
func (s *Server) writePrivate(path string, content []byte) error {
	return errors.Join(os.WriteFile(path, content, 0o600), os.Chown(path, s.acc.uid, s.acc.gid))
}

// PatroniConfig returns the path of the configuration file, which patronictl needs, or "" if Patroni does not manage
// the server.
func (s *Server) PatroniConfig() string { return s.patroni }

// PatroniReplica reports whether the server's Patroni regards it as a running standby. Until then, Patroni refuses a
// switchover to it.
func (s *Server) PatroniReplica(ctx context.Context) bool {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, fmt.Sprintf("http://127.0.0.1:%d/replica", s.api), nil)
	if err != nil {
		return false
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return false
	}
	defer response.Body.Close()
	return response.StatusCode == http.StatusOK
}

// abortPatroni kills Patroni, and terminates the programs that Patroni runs, except for the postmaster. It avoids an
// orderly shutdown, in which Patroni would wait for etcd's API, because that API may have stopped already.
func (s *Server) abortPatroni() error {
	if s.proc == nil || !s.proc.Running() {
		return nil
	}

	_ = s.proc.Signal(syscall.SIGSTOP) // Patroni must not start another program
	programs := child.Tree(s.proc.Pid())
	_ = s.proc.Signal(syscall.SIGKILL)
	<-s.proc.Done()

	// Terminate parents before their children, so that initdb can wait for its bootstrap process. If the bootstrap process
	// were signaled directly, it would exit without removing its files in /dev/shm.
	var err error
	for _, pid := range programs {
		if signalAndWait(pid, syscall.SIGTERM) != nil {
			err = errors.Join(err, signalAndWait(pid, syscall.SIGKILL))
		}
	}
	_ = syscall.Kill(-s.proc.Pid(), syscall.SIGTERM) // for programs that were started meanwhile
	return err
}

// patroniConfig is a Patroni configuration with short timeouts, so that a standby replaces a failed primary after 20
// seconds.
const patroniConfig = `scope: demo
name: %[1]s
restapi:
  listen: 127.0.0.1:%[2]d
  connect_address: 127.0.0.1:%[2]d
  authentication: {username: patroni, password: '%[8]s'}
etcd3: {host: '%[3]s', protocol: https, cacert: %[5]s/etcd-ca.crt, cert: %[5]s/etcd.crt, key: %[5]s/etcd.key}
bootstrap:
  dcs:
    ttl: 20
    loop_wait: 2
    retry_timeout: 5
    postgresql:
      use_pg_rewind: true
      parameters: {shared_buffers: 16MB, fsync: 'off', wal_log_hints: 'on', password_encryption: scram-sha-256}
  initdb: [encoding: UTF8, locale: C]
  post_bootstrap: %[9]s --no-psqlrc --command "%[10]s"
postgresql:
  listen: 127.0.0.1:%[4]d
  connect_address: 127.0.0.1:%[4]d
  data_dir: %[5]s/data
  bin_dir: %[6]s
  pgpass: %[5]s/pgpass
  parameters: {unix_socket_directories: %[5]s, dynamic_shared_memory_type: mmap, wal_retrieve_retry_interval: 200ms}
  pg_hba: [local all all %[11]s, host all all 127.0.0.1/32 %[11]s, host replication all 127.0.0.1/32 %[11]s]
  authentication:
    superuser: {username: %[7]s, password: '%[8]s'}
    replication: {username: replicator, password: '%[8]s'}
`
