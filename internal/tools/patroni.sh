#!/usr/bin/env bash
# Unpacks Patroni from Debian 13 into a cache directory. The test of the whole product needs it, because
# the version in Debian 12 can overwrite the key of another leader, which loses acknowledged rows with any store. The
# sources use the Python modules that were installed with this machine's Patroni.
set -euo pipefail

readonly into=/var/cache/raftproxy-patroni suite=trixie
if [ ! -d $into ]; then
	work=$(mktemp -d /var/cache/raftproxy-patroni.XXXXXX)
	trap 'rm -rf "$work"' EXIT
	cd "$work"
	mkdir -p lists/partial cache/archives/partial
	# Packages come from the mirror of this machine's main archive.
	# shellcheck disable=SC2016
	apt-get indextargets --format "deb \$(REPO_URI) $suite main" 'Created-By: Packages' 'Label: Debian' | sed -n 1p >sources.list
	options=(-qq -o Dir::Etc::sourcelist="$work/sources.list" -o Dir::Etc::sourceparts=- -o Dir::State::lists="$work/lists"
		-o Dir::Cache="$work/cache" -o APT::Sandbox::User=root -o Acquire::Languages=none -o Acquire::Retries=3)
	apt-get "${options[@]}" update
	apt-get "${options[@]}" download "patroni/$suite"
	dpkg-deb --extract patroni_*.deb files
	mv files/usr/lib/python3/dist-packages $into
fi
