#!/usr/bin/env bash
# Unpacks programs from Debian 13 into cache directories, because their versions in Debian 12 are too old for some tests.
set -euo pipefail

readonly suite=trixie patroni=/var/cache/raftproxy-patroni pgbouncer=/var/cache/raftproxy-pgbouncer
if [ -d $patroni ] && [ -d $pgbouncer ]; then
	exit 0
fi

work=$(mktemp -d /var/cache/raftproxy-recent.XXXXXX)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir -p lists/partial cache/archives/partial
# Packages come from the mirror of this machine's main archive.
# shellcheck disable=SC2016
apt-get indextargets --format "deb \$(REPO_URI) $suite main" 'Created-By: Packages' 'Label: Debian' | sed -n 1p >sources.list
options=(-qq -o Dir::Etc::sourcelist="$work/sources.list" -o Dir::Etc::sourceparts=- -o Dir::State::lists="$work/lists"
	-o Dir::Cache="$work/cache" -o APT::Sandbox::User=root -o Acquire::Languages=none -o Acquire::Retries=3)
apt-get "${options[@]}" update

# unpack PACKAGE... extracts packages into a directory that is named after the first.
unpack() {
	local name
	apt-get "${options[@]}" download "${@/%//$suite}"
	for name; do
		dpkg-deb --extract "$name"_*.deb "$1"
	done
}

# Debian 12's Patroni can overwrite the key of another leader, which loses acknowledged rows with any store. These
# sources use the Python modules that were installed with this machine's Patroni.
if [ ! -d $patroni ]; then
	unpack patroni
	mv -T patroni/usr/lib/python3/dist-packages $patroni
fi

# Debian 12's PgBouncer does not track prepared statements. This one needs the C library of its release, and so that
# library's loader. It uses the other libraries that were installed with this machine's PgBouncer.
if [ ! -d $pgbouncer ]; then
	unpack pgbouncer libc6
	cat >pgbouncer/pgbouncer <<-'END'
		#!/bin/sh
		usr=$(dirname "$0")/usr
		libraries=$usr/lib/$(uname -m)-linux-gnu
		exec "$libraries"/ld-linux-*.so.? --library-path "$libraries" "$usr/sbin/pgbouncer" "$@"
	END
	chmod 755 pgbouncer/pgbouncer
	pgbouncer/pgbouncer --version >/dev/null
	mv -T pgbouncer $pgbouncer
fi
