package raft

import (
	"fmt"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/lni/dragonboat/v4/logger"
	"github.com/rs/zerolog"

	"github.com/raftproxy/raftproxy/internal/sys/repeats"
)

// raftLog configures the library's loggers, which are shared by the whole process. If the process runs several nodes,
// the library logs through the node that was started last.
var raftLog struct {
	once   sync.Once
	target atomic.Pointer[zerolog.Logger]
	// broken is called when a goroutine of the library cannot continue. If that goroutine is running inside NoPanic,
	// broken is not called, and NoPanic returns an error instead.
	broken atomic.Pointer[func(why string)]
}

// useLogger sets the logger for the library, and the function to call when the library cannot continue.
func useLogger(log zerolog.Logger, broken func(why string)) {
	log = log.With().Str("component", "dragonboat").Logger()
	raftLog.target.Store(&log)
	raftLog.broken.Store(&broken)
	raftLog.once.Do(func() {
		logger.SetLoggerFactory(func(pkg string) logger.ILogger {
			return &raftLogger{pkg: pkg, target: raftLog.target.Load, errors: repeats.Filter{Lines: 1}}
		})
	})
}

// raftLogger logs the library's messages at a lower severity than the library asks for. The library is noisy: for
// example, it logs a warning for every step of an election. The events that matter to an operator are logged by
// raftproxy itself. Errors with the same format string are logged at most once per repeats.Interval.
type raftLogger struct {
	pkg    string
	target func() *zerolog.Logger
	errors repeats.Filter
}

// raftPanic is the value with which Panicf panics. It must implement error, because NewNodeHost swallows a panic whose
// value is not an error.
type raftPanic struct{ message string }

func (p *raftPanic) Error() string { return p.message }

// SetLevel does nothing: the node's logger determines the level.
func (l *raftLogger) SetLevel(logger.LogLevel) {}

func (l *raftLogger) Debugf(format string, args ...any) {
	l.write(l.target().Trace(), format, args)
}

func (l *raftLogger) Infof(format string, args ...any) {
	l.write(l.target().Debug(), format, args)
}

func (l *raftLogger) Warningf(format string, args ...any) {
	l.write(l.target().Debug(), format, args)
}

func (l *raftLogger) Errorf(format string, args ...any) {
	l.write(l.errors.Pass(format, l.target().Warn()), format, args)
}

// Panicf is called when the library cannot continue, most often after a disk error. The process must not
// end, since sessions that do not use the table can continue. So only the goroutine ends. That stops the
// Raft node until the process is restarted, so the node cannot acknowledge anything that it has not
// stored.
func (l *raftLogger) Panicf(format string, args ...any) {
	message := text(format, args)
	broken := raftLog.broken.Load()
	if broken == nil || mayPanic() {
		l.target().Error().Str("package", l.pkg).Msg(message)
		panic(&raftPanic{message: message})
	}

	first, _, _ := strings.Cut(message, "\n") // the rest is a stack trace
	(*broken)(first)
	l.target().Debug().Str("package", l.pkg).Msg(message)
	runtime.Goexit()
}

func (l *raftLogger) write(e *zerolog.Event, format string, args []any) {
	if e != nil {
		e.Str("package", l.pkg).Msg(text(format, args))
	}
}

func text(format string, args []any) string {
	return strings.TrimSpace(fmt.Sprintf(format, args...))
}
