#!/usr/bin/env bash
# Fills the cache from which TestInstall installs the stores for Node offline, unless it is complete. It repeats the
# installations of that test, because only npm knows which packages and which metadata they need.
set -euo pipefail
cd "$(dirname "$0")/../.."
readonly cache=/var/cache/raftproxy-stores/npm project=internal/suites/stores/testdata/project
umask 022 # the test reads the cache as an ordinary user

inputs=$(npm --version && npm config get registry && cat $project/package.json client/node/{package.json,package-lock.json})
[ "$(cat $cache/complete 2>/dev/null)" != "$inputs" ] || exit 0
rm -rf $cache

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work"/{package,project}
cp client/node/{package.json,package-lock.json} "$work/package"
cp $project/package.json "$work/project"
tar -C "$work" -czf "$work/stores.tgz" package/package.json

readonly options=(--cache "$cache" --include=dev --ignore-scripts --no-audit --no-fund --loglevel=error)
cd "$work/package"
npm ci "${options[@]}" >&2
cd "$work/project"
npm install --legacy-peer-deps "${options[@]}" >&2
npm install ../stores.tgz "${options[@]}" >&2
echo "$inputs" >$cache/complete
