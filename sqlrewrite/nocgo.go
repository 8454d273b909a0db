//go:build !cgo

package sqlrewrite

import _ "github.com/raftproxy/raftproxy/internal/sys/needcgo" // explains why the build fails
