#!/usr/bin/env bash
# Installs three small systems of this machine's Debian version in a cache directory. Tests install the packages of
# raftproxy on copies of them. If that is not possible, those tests are skipped, so this script succeeds.
set -euo pipefail

note() { printf 'debian: %s\n' "$*" >&2; }

readonly into=/var/cache/raftproxy-tests
if [ "$(id -u)" != 0 ] || ! command -v mmdebstrap >/dev/null; then
	note 'the tests of the packages need root and mmdebstrap, and are skipped'
	exit 0
fi
codename=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")

# bootstrap NAME VARIANT PACKAGES [OPTION...] installs a system. It gets its final name last, so it is complete if it has
# this name.
bootstrap() {
	local root=$into/$1
	exec 9>"$root.lock"
	flock 9
	[ "$(cat "$root.codename" 2>/dev/null)" != "$codename" ] || [ ! -d "$root" ] || return 0
	note "installing a system with $3"
	rm -rf --one-file-system "$root" "$root.half"
	if mmdebstrap --quiet --variant="$2" --include="$3" --dpkgopt=force-unsafe-io "${@:4}" \
		"$codename" "$root.half" </dev/null; then
		mv "$root.half" "$root"
		echo "$codename" >"$root.codename"
	else
		note "could not install a system with $3"
	fi
}

# The machines of the installation guide have no internet. So the packages that the guide installs move to a repository
# on the system itself, and only their dependencies stay installed.
readonly offline='
	packages="patroni pgbouncer postgresql postgresql-common postgresql-$(ls /usr/lib/postgresql)"
	mkdir /srv/packages
	cd /srv/packages
	apt-get -qq -o APT::Sandbox::User=root download $packages
	for file in *.deb; do
		dpkg-deb --field "$file"
		printf "Filename: ./%s\nSize: %s\nSHA256: %.64s\n\n" "$file" "$(stat -c %s "$file")" "$(sha256sum "$file")"
	done >Packages
	dpkg --purge $packages >/dev/null 2>&1
	rm -rf /etc/postgresql /var/lib/postgresql /etc/apt/sources.list.d/*
	userdel postgres
	systemctl --quiet disable etcd
	echo "deb [trusted=yes] file:/srv/packages ./" >/etc/apt/sources.list'

install -d -m 700 "$into" # the systems have set-user-ID programs, and get no updates
bootstrap systemd minbase systemd-sysv,postgresql &
bootstrap minimal essential systemd-standalone-sysusers &
bootstrap guide minbase \
	systemd-sysv,postgresql,patroni,pgbouncer,ca-certificates,python3-etcd,etcd-server,etcd-client,curl,iproute2,procps \
	--customize-hook="chroot \"\$1\" sh -ec '$offline'" &
wait
