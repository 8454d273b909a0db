package locks

import (
	"fmt"
	"os"
	"os/exec"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/e2e"
	"github.com/raftproxy/raftproxy/internal/testing/need"
)

// readLines is a shell script that prints "begun", and then echoes each line that it reads from its terminal.
const readLines = `echo beg""un; while read -r line; do echo "it reads <$line>"; done`

// startShell starts an interactive shell at a new terminal. $RAFTPROXY is the program, and uses the given node.
func startShell(t *testing.T, node *group.Node, env ...string) (*exec.Cmd, *e2e.Screen) {
	t.Helper()
	shell := exec.CommandContext(t.Context(), "env", "--default-signal", "bash", "--norc", "--noprofile", "-i")
	shell.Dir = t.TempDir()
	shell.Env = append(os.Environ(), "PS1=ready:", "TERM=dumb", "RAFTPROXY_ADMIN="+node.Admin, "RAFTPROXY="+e2e.Program())
	shell.Env = append(shell.Env, env...)
	return shell, e2e.StartAtTerminal(t, shell)
}

// TestLockAtATerminal runs "raftproxy lock" from an interactive shell. The command must be able to read the terminal,
// and Ctrl-Z, fg and Ctrl-C must work. A suspended command keeps the lock.
func TestLockAtATerminal(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 1})
	node := g.Nodes()[0]
	shell, s := startShell(t, node, "SCRIPT="+readLines)

	s.TypeText(t, fmt.Sprintf("$RAFTPROXY lock a --ttl %v -- sh -c '%s'\n", lockTTL, readLines), "begun")
	s.TypeText(t, "one\n", "it reads <one>")
	s.TypeText(t, "\x1a", "Stopped")
	s.TypeText(t, "echo $((40+2))\n", "42")
	staysLocked(t, "a", node)
	s.TypeText(t, "fg\n", "lock a")
	s.TypeText(t, "two\n", "it reads <two>")
	s.TypeText(t, "\x03", "ready:")
	s.TypeText(t, "echo code $?\n", "code 130")

	s.TypeText(t, `bash -c '$RAFTPROXY lock a -- sh -c "$SCRIPT"; sleep 1000'`+"\n", "begun")
	s.TypeText(t, "three\n", "it reads <three>")
	s.TypeText(t, "\x03", "ready:") // Ctrl-C must end the calling script, too
	s.TypeText(t, "echo code $?\n", "code 130")
	s.TypeText(t, "exit\n", "exit")
	if err := shell.Wait(); err != nil {
		t.Error(err)
	}
}

// TestLockWithoutAShell checks that Ctrl-Z has no effect without a shell that could continue the command.
func TestLockWithoutAShell(t *testing.T) {
	need.CI(t)
	t.Parallel()
	g := e2e.NewGroup(t, group.Options{Nodes: 1})
	cmd := exec.CommandContext(t.Context(), e2e.Program(), "lock", "a", "--admin", g.Nodes()[0].Admin,
		"--", "sh", "-c", readLines)
	s := e2e.StartAtTerminal(t, cmd)
	s.WaitForText(t, "begun")
	s.TypeText(t, "\x1a", "^Z")
	s.TypeText(t, "one\n", "it reads <one>")
	s.TypeText(t, "\x03", "^C")
	_ = cmd.Wait()
	if status := cmd.ProcessState.Sys().(syscall.WaitStatus); status.Signal() != unix.SIGINT {
		t.Errorf("the command ends with %v, want SIGINT", cmd.ProcessState)
	}
}

// TestLockSharesTerminal checks that "raftproxy lock" leaves Ctrl-C and the keyboard to the rest of a script or
// pipeline. flock(1) is the judge: it must pass the same steps.
func TestLockSharesTerminal(t *testing.T) {
	need.CI(t)
	t.Parallel()
	node := e2e.NewGroup(t, group.Options{Nodes: 1}).Nodes()[0]
	for name, lock := range map[string]string{"flock": "flock a", "raftproxy": e2e.Program() + " lock a --"} {
		t.Run(name, func(t *testing.T) {
			// The command outlives flock after Ctrl-C. If it read the terminal, it could take a part of the next line.
			const catches = `trap "exit 1" INT; echo begun; while :; do sleep 0.05; done`
			_, s := startShell(t, node, "LOCK="+lock, "CATCHES="+catches)
			for _, shell := range []string{"sh", "bash"} {
				s.TypeText(t, shell+` -c '$LOCK sh -c "$CATCHES"; exit 9'`+"\n", "begun")
				s.TypeText(t, "\x03", "ready:")
				s.TypeText(t, "echo code $?\n", "code 130")
			}

			s.TypeText(t, `sh -c 'trap "" INT; $LOCK sh -c "echo beg\"\"un; read -r line; exit 3"; echo code $?'`+"\n", "begun")
			s.TypeText(t, "\x03", "^C")
			s.TypeText(t, "\n", "code 3") // the script ignores Ctrl-C

			// The reader takes the place of less, which reads the keyboard while the command is still writing.
			const reader = `{ read -r row; echo as""ks; read -r key </dev/tty; echo "it reads <$key>"; }`
			s.TypeText(t, "$LOCK yes | "+reader+"\n", "asks")
			s.TypeText(t, "q\n", "it reads <q>")
			s.TypeText(t, `$LOCK echo fr""ee`+"\n", "free")
		})
	}
}

// TestLockInteractiveCommands runs commands that handle Ctrl-C or the terminal themselves, directly and in a script.
func TestLockInteractiveCommands(t *testing.T) {
	need.CI(t)
	t.Parallel()
	node := e2e.NewGroup(t, group.Options{Nodes: 1}).Nodes()[0]
	const lock = `$RAFTPROXY lock a -- `
	_, s := startShell(t, node, "URL="+node.URL(), "SCRIPT="+readLines, `SLEEPS=echo begun; exec sleep 1000`)

	for _, form := range []string{"%s\n", "bash -c '%s; exit $?'\n"} {
		s.TypeText(t, fmt.Sprintf(form, lock+`psql -X "$URL"`), "postgres=#")
		for range 2 {
			s.TypeText(t, "DO $$BEGIN RAISE NOTICE 'be%', 'gun'; PERFORM pg_sleep(1000); END$$;\n", "begun")
			s.TypeText(t, "\x03", "postgres=#")
		}
		s.TypeText(t, "\\q\n", "ready:")
		s.TypeText(t, "echo code $?\n", "code 0")

		// timeout creates its own process group.
		s.TypeText(t, fmt.Sprintf(form, lock+`timeout 1000 sh -c "$SLEEPS"`), "begun")
		s.TypeText(t, "\x03", "ready:")
		s.TypeText(t, "echo code $?\n", "code 130")
	}

	s.TypeText(t, lock+`timeout 1000 sh -c "$SCRIPT"`+"\n", "begun")
	s.TypeText(t, "one\n", "it reads <one>")
	s.TypeText(t, "\x03", "ready:")

	// The supervisor resumes the command when it hands over the terminal. It forwards SIGUSR1 only after that.
	const awaitSupervisor = `trap go=1 USR1; kill -USR1 $PPID; until [ "$go" ]; do sleep 0.01; done; `
	s.TypeText(t, lock+`sh -c '`+awaitSupervisor+`kill -TSTP $$; echo res""umed'`+"\n", "Stopped")
	s.TypeText(t, "fg\n", "resumed")

	// An interactive shell takes the terminal. If it is killed, the script must get the terminal back.
	s.TypeText(t, `bash -c '`+lock+`env PS1=in""ner: bash --norc -i; eval "$SCRIPT"'`+"\n", "inner:")
	s.TypeText(t, "kill -9 $$\n", "begun")
	s.TypeText(t, "two\n", "it reads <two>")
}
