#!/usr/bin/env bash
# Runs a command as a new user of the golang image would: bare.sh CODENAME COMMAND...
#
# The system is a new Debian with only Go, gcc, make and git. As in Docker, root has limited capabilities, /dev/shm has
# 64 MiB, and PID 1 reaps no orphans. The sources are an archive of HEAD. It needs root and mmdebstrap.
set -euo pipefail
cd "$(dirname "$0")/../.."

# enter ROOT COMMAND... runs in new namespaces, so its mounts and processes end with it.
enter() {
	local root=$1 capabilities=-all name
	for name in audit_write chown dac_override fowner fsetid kill mknod net_bind_service net_raw setfcap setgid setpcap \
		setuid sys_chroot; do
		capabilities+=,+$name
	done

	mount --bind "$root" "$root"
	mount --mkdir --bind -o ro "$(go env GOROOT)" "$root/usr/local/go"
	mount --mkdir --bind "$(go env GOMODCACHE)" "$root/root/go/pkg/mod"
	mount -t proc proc "$root/proc"
	mount -t sysfs -o ro sysfs "$root/sys"
	mount -t tmpfs -o size=64m,noexec shm "$root/dev/shm"
	mount -t devpts -o newinstance,ptmxmode=666 devpts "$root/dev/pts"

	# Unlike a shell, timeout waits only for its own child.
	exec chroot "$root" setpriv --bounding-set $capabilities --inh-caps -all env --ignore-environment --chdir /src \
		HOME=/root GOPROXY=off PATH=/usr/local/go/bin:/usr/sbin:/usr/bin timeout --foreground 2h "${@:2}"
}

root=$(mktemp -d /var/tmp/raftproxy-bare.XXXXXX)
trap 'rm -rf --one-file-system "$root"' EXIT
chmod 755 "$root"
mmdebstrap --quiet --variant=minbase --include=gcc,libc6-dev,make,git --dpkgopt=force-unsafe-io \
	"${1:?the codename is missing}" "$root" </dev/null
cp /etc/hosts "$root/etc"
git archive --prefix src/ HEAD | tar -x -C "$root"
go mod download

export -f enter
unshare --mount --pid --ipc --fork --kill-child bash -ec 'enter "$@"' - "$root" "${@:2}"
