package e2e

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/raftproxy/raftproxy/internal/sandbox/group"
	"github.com/raftproxy/raftproxy/internal/testing/poll"
)

// ExitSettings is the exit code of a node that cannot start until an operator corrects something.
const ExitSettings = 78

// Result is the result of a run of the program.
type Result struct {
	Code        int
	Out, ErrOut string
}

// Check compares the exit code and the whole output. Standard error must be one line that contains complaint, or
// empty if complaint is "".
func (r Result) Check(t *testing.T, code int, out, complaint string) {
	t.Helper()
	if r.Code != code || r.Out != out {
		t.Errorf("exit code %d, output %q; want %d, %q", r.Code, r.Out, code, out)
	}
	switch lines := strings.Count(r.ErrOut, "\n"); {
	case complaint == "" && r.ErrOut != "":
		t.Errorf("standard error is %q, want it to be empty", r.ErrOut)
	case complaint != "" &&
		(lines != 1 || !strings.HasPrefix(r.ErrOut, "raftproxy: ") || !strings.Contains(r.ErrOut, complaint)):
		t.Errorf("standard error is not one line with %q: %s", complaint, r.ErrOut)
	}
}

// Run runs the program to its end, without any RAFTPROXY_ variables except those in env.
func Run(t *testing.T, env []string, args ...string) Result {
	t.Helper()
	return RunBinary(t, Program(), env, args...)
}

// RunBinary is like Run, for another version of the program.
func RunBinary(t *testing.T, binary string, env []string, args ...string) Result {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), poll.Limit)
	defer cancel()
	cmd := exec.CommandContext(ctx, binary, args...)
	for _, kv := range os.Environ() {
		if !strings.HasPrefix(kv, "RAFTPROXY_") {
			cmd.Env = append(cmd.Env, kv)
		}
	}
	cmd.Env = append(cmd.Env, env...)

	var out, errOut bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errOut
	err := cmd.Run()
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) {
		t.Fatal(err)
	}
	return Result{cmd.ProcessState.ExitCode(), out.String(), errOut.String()}
}

// Screen is a terminal that a test types into.
type Screen struct {
	keys  *os.File
	mu    sync.Mutex
	shown []byte // since the last keys
}

// TypeText types a text, and waits for an output that differs from the text.
func (s *Screen) TypeText(t *testing.T, text, want string) {
	t.Helper()
	s.mu.Lock()
	s.shown = nil
	s.mu.Unlock()
	if _, err := s.keys.WriteString(text); err != nil {
		t.Fatal(err)
	}
	s.WaitForText(t, want)
}

// WaitForText waits until the screen shows want.
func (s *Screen) WaitForText(t *testing.T, want string) {
	t.Helper()
	poll.For(t, want, func() error {
		s.mu.Lock()
		defer s.mu.Unlock()
		if !strings.Contains(string(s.shown), want) {
			return fmt.Errorf("the screen shows %q", s.shown)
		}
		return nil
	})
}

// StartAtTerminal starts a command as the session leader of a new terminal.
func StartAtTerminal(t *testing.T, cmd *exec.Cmd) *Screen {
	t.Helper()
	keys, err := os.OpenFile("/dev/ptmx", os.O_RDWR, 0)
	if err != nil {
		t.Skip(err)
	}
	t.Cleanup(func() { _ = keys.Close() })

	if err := unix.IoctlSetPointerInt(int(keys.Fd()), unix.TIOCSPTLCK, 0); err != nil {
		t.Fatal(err)
	}
	number, err := unix.IoctlGetInt(int(keys.Fd()), unix.TIOCGPTN)
	if err != nil {
		t.Fatal(err)
	}
	terminal, err := os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = terminal.Close() }()

	cmd.Stdin, cmd.Stdout, cmd.Stderr = terminal, terminal, terminal
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: true}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}

	s := &Screen{keys: keys}
	go func() {
		for b := make([]byte, 4096); ; {
			n, err := keys.Read(b)
			if err != nil {
				return
			}
			s.mu.Lock()
			s.shown = append(s.shown, b[:n]...)
			s.mu.Unlock()
		}
	}()
	return s
}

// Watch runs the command, and returns the lines that it prints.
func Watch(ctx context.Context, t *testing.T, args ...string) (lines chan string, end func()) {
	t.Helper()
	cmd := exec.CommandContext(ctx, Program(), append([]string{"watch"}, args...)...)
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		t.Fatal(err)
	}

	lines = make(chan string, 10_000)
	go func() {
		defer close(lines)
		for s := bufio.NewScanner(out); s.Scan(); {
			lines <- s.Text()
		}
	}()
	return lines, func() {
		_ = cmd.Process.Signal(os.Interrupt)
		if err := cmd.Wait(); err != nil {
			t.Errorf("watch ends with %v", err)
		}
	}
}

// WatchKey runs "watch k --exec" of a program on a node, and waits until it receives changes. The returned function
// waits until the output of the watch contains a text, and returns the output. Lines of the command begin with "exec".
func WatchKey(t *testing.T, program string, n *group.Node) (await func(text string) string) {
	t.Helper()
	out, err := os.Create(filepath.Join(t.TempDir(), "output"))
	if err != nil {
		t.Fatal(err)
	}

	cmd := exec.Command(program, "watch", "k", "--admin", n.Admin, "--exec", "sed 's/^/exec /'")
	cmd.Stdout, cmd.Stderr = out, out
	if err := errors.Join(cmd.Start(), out.Close()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := errors.Join(cmd.Process.Signal(os.Interrupt), cmd.Wait()); err != nil {
			t.Errorf("watch ends with %v", err)
		}
	})

	var output []byte
	contains := func(text string) (err error) {
		output, err = os.ReadFile(out.Name())
		if !strings.Contains(string(output), text) {
			return errors.Join(err, fmt.Errorf("it has printed %q", output))
		}
		return nil
	}

	poll.For(t, "the watch has begun", func() error {
		SetSoon(t, n, "on")
		return contains(`"value":"on"`)
	})

	return func(text string) string {
		t.Helper()
		poll.For(t, "watch prints "+text, func() error { return contains(text) })
		return string(output)
	}
}
