#!/usr/bin/env bash
# Builds the packages of the stores in a directory: stores.sh DIR [django] [node]. internal/tools/stores.sh downloads the
# tools. VERSION overrides the version of this commit.
set -euo pipefail

mkdir -p "$1"
out=$(realpath "$1")
shift
cd "$(dirname "$0")/.."
version=${VERSION:-$(internal/tools/version.sh)}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

django() {
	mkdir "$work/django"
	cp -r client/django/{LICENSE,README.md,pyproject.toml,raftproxy_django} "$work/django"
	# Python writes 1.1.0-dev.7.g1a2b as 1.1.0.dev7+g1a2b.
	sed -i "s/^version = .*/version = \"$(sed 's/-dev\.\?/.dev/; s/\.g/+g/' <<<"$version")\"/" "$work/django/pyproject.toml"
	/var/cache/raftproxy-stores/python/bin/python -m build --no-isolation --outdir "$out" "$work/django" >"$work/log" 2>&1 ||
		{ cat "$work/log" >&2; exit 1; }
}

node() {
	local modules=/var/cache/raftproxy-stores/node/node_modules
	mkdir "$work/node"
	cp -r client/node/{LICENSE,README.md,package.json,tsconfig.json,src} "$work/node"
	ln -s $modules "$work/node"
	sed -i "s/^  \"version\": .*/  \"version\": \"$version\",/" "$work/node/package.json"
	(cd "$work/node" && npm pack --offline --ignore-scripts=false --pack-destination "$out") >"$work/log" 2>&1 ||
		{ cat "$work/log" >&2; exit 1; }
}

for package; do
	case $package in
	django) django ;;
	node) node ;;
	*) echo "stores: there is no package $package" >&2; exit 2 ;;
	esac
done
