#!/usr/bin/env bash
# Checks that the Go client compiles for macOS, and that a build of the node without cgo explains its failure.
set -euo pipefail
cd "$(dirname "$0")/../.."
export CGO_ENABLED=0

GOOS=darwin GOARCH=arm64 go build ./client

if output=$(go build -o /dev/null ./cmd/raftproxy 2>&1) || ! grep -q 'requires cgo' <<<"$output"; then
	printf 'portable: a build without cgo must say that it requires cgo, but prints:\n%s\n' "$output" >&2
	exit 1
fi
