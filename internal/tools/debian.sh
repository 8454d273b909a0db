#!/usr/bin/env bash
# Installs three small systems of this machine's Debian version in a cache directory. Tests install the packages of
# raftproxy on copies of them. If that is not possible, those tests are skipped, so this script succeeds.
#
# "debian.sh CODENAME" installs only the system for the guide with Patroni, with that version, as guide-CODENAME.
set -euo pipefail

note() { printf 'debian: %s\n' "$*" >&2; }

readonly into=/var/cache/raftproxy-tests
if [ "$(id -u)" != 0 ] || ! command -v mmdebstrap >/dev/null; then
	note 'the tests of the packages need root and mmdebstrap, and are skipped'
	exit 0
fi
codename=${1:-$(. /etc/os-release && echo "${VERSION_CODENAME:-}")}

# bootstrap NAME VARIANT PACKAGES [OPTION...] installs a system, unless it exists with the same arguments. It gets its
# final name last, so it is complete if it has this name.
bootstrap() {
	local root=$into/$1 recipe="$codename $*"
	exec 9>"$root.lock"
	flock 9
	[ "$(cat "$root.recipe" 2>/dev/null)" != "$recipe" ] || [ ! -d "$root" ] || return 0
	note "installing a system with $3"
	rm -rf --one-file-system "$root" "$root.half"
	if mmdebstrap --quiet --variant="$2" --include="$3" --dpkgopt=force-unsafe-io "${@:4}" \
		"$codename" "$root.half" </dev/null; then
		mv "$root.half" "$root"
		echo "$recipe" >"$root.recipe"
	else
		note "could not install a system with $3"
	fi
}

# The machines of the installation guide have no internet, so they get a repository on the system itself. Each package
# is downloaded separately, so that the repository has the alternative that apt would choose on a real machine. Only the
# packages on which PostgreSQL depends stay installed, because unpacking them on each machine would take long.
readonly offline='
	dpkg --purge postgresql postgresql-common "postgresql-$(ls /usr/lib/postgresql)" >/dev/null 2>&1
	rm -rf /etc/postgresql /var/lib/postgresql
	userdel postgres
	mkdir -p /srv/packages/partial
	cd /srv/packages
	for name in postgresql patroni python3-etcd procps curl pgbouncer ca-certificates etcd-server etcd-client; do
		apt-get -qq -o APT::Sandbox::User=root -o Dir::Cache::archives=/srv/packages \
			install --download-only --no-install-recommends $name
	done
	for file in *.deb; do
		dpkg-deb --field "$file"
		mv "$file" "${file%%_*}.deb"
		file=${file%%_*}.deb
		printf "Filename: ./%s\nSize: %s\nSHA256: %.64s\n\n" "$file" "$(stat -c %s "$file")" "$(sha256sum "$file")"
	done >Packages
	rm -f /etc/apt/sources.list.d/*
	echo "deb [trusted=yes] file:/srv/packages ./" >/etc/apt/sources.list'

guide() { bootstrap "$1" minbase systemd-sysv,iproute2,postgresql --customize-hook="chroot \"\$1\" sh -ec '$offline'"; }

install -d -m 700 "$into" # the systems have set-user-ID programs, and get no updates
if [ $# -gt 0 ]; then
	guide "guide-$codename"
	exit
fi
bootstrap systemd minbase systemd-sysv,postgresql &
bootstrap minimal essential systemd-standalone-sysusers &
guide guide &
wait
