//go:build !cgo

package needcgo

const _ int = "raftproxy requires cgo: install gcc and set CGO_ENABLED=1"
