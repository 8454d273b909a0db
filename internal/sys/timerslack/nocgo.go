//go:build !cgo

package timerslack

import _ "github.com/raftproxy/raftproxy/internal/sys/needcgo" // explains why the build fails
