package commands

import (
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/raftproxy/raftproxy/internal/sandbox/pgtest"
	"github.com/raftproxy/raftproxy/internal/sys/child"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// wantPasswordNeeded checks that neither the first node nor its server accepts a guessed password, and that no command
// line or Patroni configuration reveals a password to other Unix users.
func (d *demoRun) wantPasswordNeeded(t *testing.T) {
	t.Helper()
	printed := psqlLine.FindStringSubmatch(d.out.String())
	password, host, nodePort := printed[1], printed[2], printed[3]

	for _, port := range []string{nodePort, e2e.MustPsql(t, d.urls[0], "SHOW port")} {
		_, err := e2e.Psql(t.Context(), pgtest.URL(host+":"+port, pgtest.DefaultPassword), "SELECT 1")
		if err == nil || !strings.Contains(err.Error(), "password authentication failed") {
			t.Errorf("a login on port %s without the printed password: got %v, want a refusal", port, err)
		}
	}

	if n := e2e.MustPsql(t, d.urls[0], "SELECT count(*) FROM pg_hba_file_rules WHERE auth_method = 'trust'"); n != "0" {
		t.Errorf("got %s lines with trust in pg_hba.conf, want none", n)
	}
	if config := regexp.MustCompile(`patronictl -c (\S+)`).FindStringSubmatch(d.out.String()); config != nil {
		if info, err := os.Stat(config[1]); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("%s is missing, or other users can read its passwords (%v)", config[1], err)
		}
	}

	for _, pid := range d.pids {
		if line := child.Command(pid); strings.Contains(line, password) || strings.Contains(line, "--upstream-password") {
			t.Errorf("a command line has a password: %s", line)
		} else if strings.Contains(line, "--etcd-listen") && !strings.Contains(line, "--etcd-tls-ca") {
			t.Errorf("a node serves Patroni's configuration to clients without a certificate: %s", line)
		}
	}
}

// TestDemoWithSudo checks that the admin ports of root's demo admit the user who has run sudo, and no other user.
func TestDemoWithSudo(t *testing.T) {
	need.CI(t)
	t.Parallel()
	if os.Geteuid() != 0 {
		t.Skip("only root can run commands as other users")
	}
	const invoking, other = 65534, 65533
	d := awaitDemo(t, launchDemo(t, 1, 0, []string{"SUDO_UID=" + strconv.Itoa(invoking)}), 1)
	address := regexp.MustCompile(`--admin (\S+)`).FindStringSubmatch(d.out.String())[1]

	for uid, admitted := range map[uint32]bool{invoking: true, other: false} {
		cmd := exec.CommandContext(t.Context(), e2e.Program(), "list", "--admin", address)
		cmd.Dir = "/"
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: uid, Gid: uid}}
		if out, err := cmd.CombinedOutput(); (err == nil) != admitted {
			t.Errorf("user %d: got %v and %q, want success: %t", uid, err, out, admitted)
		}
	}

	if err := d.cmd.Process.Signal(syscall.SIGINT); err != nil {
		t.Fatal(err)
	}
	d.end(t)
}
