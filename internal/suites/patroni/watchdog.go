package main

import (
	"bufio"
	"context"
	"log"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// watchdog imitates a watchdog device with a named pipe. Patroni's driver for tests writes to it like to a device. The
// watchdog works while the machine is suspended, like a device outside of it.
type watchdog struct {
	device  string
	timeout time.Duration
	timer   *time.Timer // resets the machine; stopped if the watchdog is not armed
}

// bootTime is the time until a machine that was reset starts its services.
const bootTime = 5 * time.Second

func newWatchdog(ctx context.Context, m *machine) (*watchdog, error) {
	w := &watchdog{device: filepath.Join(m.dir, "watchdog"), timeout: time.Minute}
	if err := syscall.Mkfifo(w.device, 0o666); err != nil {
		return nil, err
	}
	if err := os.Chmod(w.device, 0o666); err != nil {
		return nil, err
	}
	pipe, err := os.OpenFile(w.device, os.O_RDWR, 0) // with a writer, reads wait while Patroni has closed the pipe
	if err != nil {
		return nil, err
	}

	w.timer = time.AfterFunc(w.timeout, func() {
		if ctx.Err() == nil {
			log.Printf("%v: the watchdog resets the machine", m)
			m.reset(ctx, bootTime)
		}
	})
	w.timer.Stop()
	go w.read(bufio.NewReader(pipe))
	return w, nil
}

// read processes what Patroni writes: "Ctimeout=15" and a newline sets the timeout, "1" is a heartbeat, and "V" disarms
// the watchdog before the device is closed.
func (w *watchdog) read(r *bufio.Reader) {
	for {
		b, err := r.ReadByte()
		if err != nil {
			return
		}

		switch b {
		case 'C':
			command, _ := r.ReadString('\n')
			seconds, err := strconv.Atoi(strings.TrimPrefix(strings.TrimSpace(command), "timeout="))
			if err != nil {
				log.Printf("%s: %v", w.device, err)
				continue
			}
			w.timeout = time.Duration(seconds) * time.Second
			w.timer.Reset(w.timeout)
		case '1':
			w.timer.Reset(w.timeout)
		case 'V':
			w.timer.Stop()
		}
	}
}
