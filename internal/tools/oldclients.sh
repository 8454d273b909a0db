#!/usr/bin/env bash
# Downloads the old clients for TestOldClients into a cache directory, unless they are there.
# With TEST_LEVEL=ci, it omits the clients of the level night.
set -euo pipefail
cd "$(dirname "$0")/../suites/compat/testdata/old"
readonly cache=/var/cache/raftproxy-clients

# install PACKAGE VERSION installs a package of conda-forge in a directory of its own.
install() {
	local dir=$cache/$1-$2
	[ ! -e "$dir/complete" ] || return 0
	command -v micromamba >/dev/null || { echo "oldclients: to download $1 $2, install micromamba" >&2; exit 1; }
	rm -rf "$dir"
	micromamba create --yes --quiet --prefix "$dir" --override-channels --channel conda-forge "$1=$2" >&2
	touch "$dir/complete"
}

install libpq 14.5
[ "${TEST_LEVEL:-}" != ci ] || exit 0

install libpq 9.6.3
install nodejs 12 # node-postgres 7 cannot connect with Node 14 or later
go mod download -C pgx

# The copy of the lock file marks a complete installation.
if ! cmp -s node/package-lock.json $cache/node/complete; then
	mkdir -p $cache/node
	cp node/{package.json,package-lock.json} $cache/node
	(cd $cache/node && npm ci --ignore-scripts --no-audit --no-fund --loglevel=error >&2)
	cp node/package-lock.json $cache/node/complete
fi
