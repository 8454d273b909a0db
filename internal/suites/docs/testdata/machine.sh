# Turns its process into a separate machine, and then runs a shell on it. Usage:
#
#     unshare --mount --net --pid --uts --fork bash machine.sh DIR N BINARY FILES
#
# The machine has the files below FILES. Its changes to them are lost when it ends. All machines share the directory
# DIR/net. The scripts below replace scp and systemctl.
set -e
read -r pid _ </proc/self/stat # the process ID outside of the namespace
root=$1/db$2/root
mkdir -p "$1/db$2" "$1/net/db$2"
mount -t tmpfs machine "$1/db$2"
mkdir "$1/db$2/new" "$1/db$2/work" "$root"
mount -t overlay machine -o "lowerdir=$4,upperdir=$1/db$2/new,workdir=$1/db$2/work" "$root"
mkdir -p "$root/opt/raftproxy/bin" "$root/etc/raftproxy" "$root/mnt"
cp "$3" "$root/opt/raftproxy/bin/raftproxy"
mount --bind "$1/net" "$root/mnt"
mount --bind "$1/net/db$2" "$root/etc/raftproxy"
mount --bind /dev "$root/dev"
mount -t tmpfs -o mode=1777 shm "$root/dev/shm"
mount -t tmpfs -o mode=1777 tmp "$root/tmp"
mount -t tmpfs -o mode=755 run "$root/run"
mount -t proc proc "$root/proc"
chroot "$root" install -d -o postgres /run/postgresql
rm -f "$root/var/lib/man-db/auto-update" # otherwise each installation of a package indexes all manual pages again

cat >"$root/usr/local/bin/scp" <<'SCP'
#!/bin/bash
to=${*: -1}
cp "${@:1:$#-1}" "/mnt/${to%%:*}/" # this directory is /etc/raftproxy on the other machine
SCP
cat >"$root/usr/local/bin/systemctl" <<'SYSTEMCTL'
#!/bin/bash
name=$(basename "${*: -1}" .service)
unit=/usr/lib/systemd/system/$name.service
value() { sed -n "s/^$1=//p" "$unit"; }
stop() { pid=$(cat "/run/$name.pid"); kill -TERM "$pid"; while kill -0 "$pid" 2>/dev/null; do sleep 0.1; done; }
start() {
	directory=$(value StateDirectory) files=$(value LimitNOFILE)
	[ -z "$directory" ] || install -d -o "$(value User)" -m "$(value StateDirectoryMode)" "/var/lib/$directory"
	ulimit -n "${files:-1024}"
	setpriv --reuid "$(value User)" --regid "$(value User)" --init-groups --reset-env --bounding-set -all --no-new-privs $(value ExecStart) </dev/null >>"/var/log/$name.log" 2>&1 &
	echo $! >"/run/$name.pid"
}
case $1 in
enable | start) start ;;
restart) stop; start ;;
stop) stop ;;
preset) [ -e "$unit" ] ;;
*) exit 1 ;;
esac
SYSTEMCTL
chmod 755 "$root/usr/local/bin/scp" "$root/usr/local/bin/systemctl"

hostname "db$2"
ip link set lo up
cd "$root"
echo "machine $pid"
exec env -i HOME=/root LANG=C.UTF-8 PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin n="$2" chroot . bash
