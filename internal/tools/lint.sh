#!/usr/bin/env bash
# Runs golangci-lint in the version for which the rules were written. If this machine does not have this version, the script
# builds it in bin/, which takes a few minutes. Then it checks the rules that golangci-lint lacks.
# With the argument "install", it only makes sure that golangci-lint is there.
set -euo pipefail

readonly version=2.15.0
cd "$(dirname "$0")/../.."

right_version() { [ -x "$1" ] && "$1" version 2>/dev/null | grep -q "version v\?$version "; }

lint=
for candidate in bin/golangci-lint "$(command -v golangci-lint || true)" "$(go env GOPATH)/bin/golangci-lint"; do
	if [ -n "$candidate" ] && right_version "$candidate"; then
		lint=$candidate
		break
	fi
done
if [ -z "$lint" ]; then
	echo "lint: building golangci-lint $version"
	GOBIN=$PWD/bin GOFLAGS= go install "github.com/golangci/golangci-lint/v2/cmd/golangci-lint@v$version"
	lint=bin/golangci-lint
fi
[ "${1:-}" != install ] || exit 0
"$lint" run "$@" ./...
go test -vet=off ./internal/tools/style
internal/tools/planted.sh 0
