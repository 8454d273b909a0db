#!/usr/bin/env bash
# Fails if the exported Go API outside internal is incompatible with the API of an earlier commit, or has new
# names that api-additions.txt does not list: api.sh [COMMIT].
set -euo pipefail
cd "$(dirname "$0")/../.."

readonly release=${1:-$(<internal/suites/upgrade/testdata/release)}
readonly version=v0.0.0-20261121134650-e1094eeca1b5
git() { command git -c safe.directory="$PWD" "$@"; }

if ! git cat-file -e "$release^{commit}" 2>/dev/null && [ "$(git rev-parse --is-shallow-repository 2>/dev/null)" != false ]; then
	echo "api: NOT CHECKED, because this copy of the repository lacks the history up to $release" >&2
	exit 0
fi
GOBIN=$PWD/bin GOFLAGS= go install "golang.org/x/exp/cmd/apidiff@$version"
readonly apidiff=$PWD/bin/apidiff module=$(go list -m)

old=$(mktemp -d)
trap 'rm -rf "$old"' EXIT
# Go compiles a package again if its path changes, so this shares the directory and the lock of program.Earlier.
sources=${XDG_CACHE_HOME:-$HOME/.cache}/raftproxy-tests/$(git rev-parse "$release^{commit}")
mkdir -p "$sources"
(
	flock 9
	git archive "$release" | tar -x -C "$sources"
	cd "$sources"
	"$apidiff" -m -w "$old/api" "$module"
) 9<"$sources"
changes() { "$apidiff" -m "$@" "$old/api" "$module" 2>"$old/errors" || { cat "$old/errors" >&2; return 1; }; }

broken=$(changes -incompatible)
if [ -n "$broken" ]; then
	printf 'api: these changes break programs that were written for %s:\n%s\n' "$release" "$broken" >&2
	exit 1
fi

readonly list=internal/tools/api-additions.txt
added=$(changes | sed -n 's/^- \(.*\): added$/\1/p')
if [ -n "$added" ] && unlisted=$(grep -vxFf $list <<<"$added"); then
	printf 'api: these names are new. Move them under internal, or add them to %s:\n%s\n' $list "$unlisted" >&2
	exit 1
fi
echo "api: compatible with $release"
