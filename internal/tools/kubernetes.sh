#!/usr/bin/env bash
# Runs a real Kubernetes on this machine, without Docker and without a network. It needs root, Debian and micromamba.
#
#     kubernetes.sh with COMMAND...   starts a cluster, runs the command beside it, and removes the cluster
#     kubernetes.sh start, stop       starts or removes a cluster whose state is in KUBE_DIR, a new directory
#     kubernetes.sh run COMMAND...    runs a command beside that cluster: in its network, with its kubectl
#     kubernetes.sh load ARCHIVE      loads an image into all nodes
#
# The cluster runs in its own network, mount, PID, IPC, UTS and cgroup namespaces, below the caller's cgroups, without a
# default route. Inside, the root file system, /sys and the kernel's global settings are read-only. The kubelet reads its
# preferred settings from plain files. The script needs cgroup v1, which the kubelet refuses by default from 1.35 on.
set -euo pipefail
self=$(realpath "$0")
programs=$(realpath -m "${self%/*}/../../bin/kubernetes")
[ "${1:-}" != with ] || KUBE_DIR=$(mktemp -u /var/tmp/raftproxy-kubernetes.XXXXXX)
export KUBE_DIR=${KUBE_DIR:?set it to a directory for the state}
export PATH=$PATH:/usr/sbin:/sbin
readonly dir=$KUBE_DIR hub=10.77.0.1 version=1.34
readonly zones='a a b c' # of each node
readonly dns_seconds=30  # the time for which DNS caches an answer, as with kubeadm
readonly controllers='cpu cpuacct cpuset memory devices freezer blkio pids systemd unified'

fail() { echo "kubernetes.sh: $*" >&2; exit 2; }
await() { # seconds, command
	local end=$((SECONDS + $1)); shift
	until "$@" >/dev/null 2>&1; do ((SECONDS < end)) || fail "timed out: $*; see $dir/log"; sleep 1; done
}
daemon() { local name=$1; shift; "$@" >>"$dir/log/$name.log" 2>&1 </dev/null & }
# PID 1 of a namespace collects orphans. When it ends, the kernel ends all other processes of the namespace.
stay() { sleep infinity & while :; do wait || true; done; }
# Prints the PID 1 below the "unshare" in a pid file, if the pid still belongs to this cluster.
init_of() {
	local pid; pid=$(cat "$1" 2>/dev/null) || return 1
	grep -qzxF "KUBE_DIR=$dir" "/proc/$pid/environ" 2>/dev/null && pgrep -P "$pid"
}
new_cgroup() {
	mkdir -p "$1"
	if [ -e "$1/cpuset.mems" ]; then cat "$1/../cpuset.cpus" >"$1/cpuset.cpus"; cat "$1/../cpuset.mems" >"$1/cpuset.mems"; fi
}
join_cgroups() { local c; while read -r c; do echo $BASHPID >"$c/cgroup.procs"; done <"$dir/cgroups"; }

# Runs first in each new set of namespaces.
confine() {
	mount -t sysfs -o ro sysfs /sys
	mount -t tmpfs tmpfs /sys/fs/cgroup
	for c in $controllers; do
		mkdir "/sys/fs/cgroup/$c"
		case $c in
			unified) mount -t cgroup2 cgroup2 /sys/fs/cgroup/$c ;;
			systemd) mount -t cgroup -o none,name=systemd cgroup /sys/fs/cgroup/$c ;;
			*) mount -t cgroup -o "$c" cgroup "/sys/fs/cgroup/$c" ;;
		esac
	done
	mount --bind /proc/sys /proc/sys
	mount --bind /proc/sys/net /proc/sys/net # belongs to the network namespace
	mount -o remount,bind,ro /proc/sys
	mount -t tmpfs tmpfs /run
	mount -t tmpfs tmpfs /dev/shm
	ip link set lo up
	echo 1 >/proc/sys/net/ipv4/ip_forward
}
routes() { # to the pods of all nodes but this one
	local n=0; for _ in $zones; do n=$((n + 1)); [ $n = "$1" ] || ip route add "10.244.$n.0/24" via "10.77.0.1$n"; done
	ip route add 10.96.0.0/16 dev eth0
}
kube_proxy() { # The zeros keep it from changing the kernel's connection tracking.
	daemon "$1-proxy" kube-proxy --kubeconfig "$dir/kubeconfig" --hostname-override "$1" --proxy-mode nftables \
		--cluster-cidr 10.244.0.0/16 --oom-score-adj "$(cat /proc/self/oom_score_adj)" --conntrack-max-per-core 0 \
		--conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
}

control_plane() {
	mount --bind "$dir" "$dir"
	mount -o remount,bind,ro /
	cd "$dir"
	confine
	hostname control
	ip link add eth0 type bridge
	ip address add $hub/24 dev eth0
	ip link set eth0 address 02:00:00:77:00:01 up
	[ ! -e /proc/sys/net/bridge ] || echo 0 >/proc/sys/net/bridge/bridge-nf-call-iptables
	routes 0
	daemon etcd etcd --data-dir etcd --unsafe-no-fsync --log-level warn
	daemon apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $hub --bind-address $hub \
		--tls-cert-file tls.crt --tls-private-key-file tls.key --client-ca-file tls.crt --authorization-mode RBAC \
		--service-account-key-file tls.key --service-account-signing-key-file tls.key --service-account-issuer https://$hub \
		--service-cluster-ip-range 10.96.0.0/16 --kubelet-preferred-address-types InternalIP \
		--kubelet-client-certificate tls.crt --kubelet-client-key tls.key
	await 90 kubectl get --raw /readyz
	daemon controllers kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 \
		--service-account-private-key-file tls.key --root-ca-file tls.crt --flex-volume-plugin-dir "$dir/tmp"
	daemon scheduler kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
	daemon dns coredns -conf Corefile
	touch control.ready
	stay
}

node() {
	local n=$1 zone; zone=$(cut -d' ' -f"$n" <<<"$zones")
	confine
	hostname "node$n"
	mkdir -p "$dir/node$n"/{lib,log}
	mount --bind "$dir/node$n/lib" /var/lib
	mount --bind "$dir/node$n/log" /var/log
	mount --bind /dev/null /dev/kmsg
	for s in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
		kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
		f=$(mktemp -p /run); echo "${s#*=}" >"$f"; mount --bind "$f" "/proc/sys/${s%=*}"
	done
	mount --make-rshared / # only with this node's containers: unshare has made the mounts private
	ip link set eth0 up
	ip address replace "10.77.0.1$n/24" dev eth0
	routes "$n"
	mkdir /run/cni
	cat >/run/cni/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp",
 "ipam": {"type": "host-local", "subnet": "10.244.$n.0/24", "routes": [{"dst": "10.0.0.0/8"}]}}]}
END
	daemon "node$n-containerd" containerd --config "$dir/containerd.toml"
	await 60 ctr version
	ctr -n k8s.io images import "$dir/pause.tar"
	daemon "node$n-kubelet" kubelet --config "$dir/kubelet.yaml" --kubeconfig "$dir/kubeconfig" --node-ip "10.77.0.1$n" \
		--node-labels "topology.kubernetes.io/zone=$zone"
	await 120 kubectl get node "node$n"
	kube_proxy "node$n"
	stay
}

settings() {
	# One certificate serves as the authority, the servers' certificate and the administrator's login.
	openssl req -x509 -newkey rsa:2048 -nodes -days 7 -subj /O=system:masters/CN=admin \
		-addext "subjectAltName=IP:$hub,IP:10.96.0.1" -keyout tls.key -out tls.crt 2>/dev/null
	cat >kubeconfig <<END
apiVersion: v1
kind: Config
clusters: [{name: lab, cluster: {server: "https://$hub:6443", certificate-authority: $dir/tls.crt}}]
users: [{name: admin, user: {client-certificate: $dir/tls.crt, client-key: $dir/tls.key}}]
contexts: [{name: lab, context: {cluster: lab, user: admin}}]
current-context: lab
END
	cat >Corefile <<END
cluster.local {
  bind $hub
  kubernetes cluster.local {
    kubeconfig $dir/kubeconfig lab
    ttl $dns_seconds
  }
  cache $dns_seconds
}
. {
  bind $hub
  template ANY ANY {
    rcode NXDOMAIN
  }
}
END
	cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:local"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "$programs/debian/usr/lib/cni", conf_dir = "/run/cni"}
END
	cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: false}, webhook: {enabled: false}, x509: {clientCAFile: $dir/tls.crt}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$hub]
clusterDomain: cluster.local
resolvConf: ""
cgroupDriver: cgroupfs
protectKernelDefaults: true
oomScoreAdj: $(cat /proc/self/oom_score_adj)
maxOpenFiles: $(ulimit -Hn)
failSwapOn: false
makeIPTablesUtilChains: false
volumePluginDir: /var/lib/kubelet/volume-plugins
evictionHard: {memory.available: "0%", nodefs.available: "0%", imagefs.available: "0%"}
imageGCHighThresholdPercent: 100
END
}

# Prints disks that belong to a zone, like a cloud's. A disk is used only once.
disks() {
	cat <<END
{apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: kubernetes.io/no-provisioner, volumeBindingMode: WaitForFirstConsumer,
 metadata: {name: zonal, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}}
END
	for zone in $(tr ' ' '\n' <<<"$zones" | sort -u); do for i in $(seq 12); do
		local name=disk-$zone-$i
		mkdir -p "disks/$name"
		cat <<END
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: $name}, spec: {storageClassName: zonal, capacity: {storage: 2Gi},
 accessModes: [ReadWriteOnce], local: {path: $dir/disks/$name},
 nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: topology.kubernetes.io/zone, operator: In, values: [$zone]}]}]}}}}
END
	done; done
}

# Installs the programs in bin/kubernetes. Debian's packages are only unpacked, so that no service starts.
install_programs() {
	[ -x "$programs/bin/kubelet" ] || micromamba create --yes --quiet --prefix "$programs" --override-channels --channel conda-forge \
		etcd coredns "kubernetes-server=$version" "kubernetes-node=$version" "kubernetes-client=$version"
	if ! hash nft ip pgrep 2>/dev/null || [ ! -d "$programs/debian" ]; then
		apt-get update -qq
		DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends nftables iproute2 procps >/dev/null
		local work; work=$(mktemp -d)
		(cd "$work" && apt-get download -qq containerd runc containernetworking-plugins 2>/dev/null)
		for package in "$work"/*.deb; do dpkg -x "$package" "$programs/debian"; done
		rm -r "$work"
	fi
}

# Each pod has a container that only holds its namespaces.
pause_image() {
	gcc -static -O -x c -o tmp/pause - <<END
#include <signal.h>
#include <unistd.h>
static void end(int s) { _exit(0); }
int main(void) { signal(SIGTERM, end); signal(SIGINT, end); signal(SIGCHLD, SIG_IGN); for (;;) pause(); }
END
	"${self%/*}/pack-image.sh" pause.tar pause:local tmp/pause=/pause
}

load() {
	local n=0
	for _ in $zones; do
		n=$((n + 1))
		inside "$self" _import $n <"$1" >/dev/null
	done
}

cluster_path=$programs/bin:$programs/debian/usr/bin:$programs/debian/usr/sbin:$PATH
cluster_env() {
	exec env -i PATH="$cluster_path" HOME="$dir/tmp" TMPDIR="$dir/tmp" KUBECONFIG="$dir/kubeconfig" KUBE_DIR="$dir" "$@"
}
control_pid() { init_of "$dir/control.pid" || fail "the cluster is not running"; }
# inside runs a command in all namespaces of the control plane, and beside only in its network.
inside() { local pid; pid=$(control_pid); (cluster_env nsenter -t "$pid" -a "$@"); }
beside() { local pid; pid=$(control_pid); PATH=$PATH:$programs/bin KUBECONFIG=$dir/kubeconfig nsenter -t "$pid" -n "$@"; }

start() {
	[ -d /sys/fs/cgroup/unified ] && [ -d /sys/fs/cgroup/memory ] || fail "this script needs cgroup v1"
	install_programs
	mkdir -m 755 "$dir" || fail "KUBE_DIR must not exist yet"
	cd "$dir"
	mkdir log; mkdir -m 1777 tmp
	for c in $controllers; do
		case $c in unified) key= ;; systemd) key=name=systemd ;; *) key=$c ;; esac
		own=/sys/fs/cgroup/$c$(awk -F: -v key="$key" '$2 == key {print $3}' /proc/self/cgroup)
		echo "${own%/}/kube-$$" >>cgroups
		new_cgroup "${own%/}/kube-$$"
	done
	echo 3072 >"$(head -1 cgroups)/cpu.shares" # on a busy machine, the whole cluster would otherwise count as one process
	settings
	pause_image
	(join_cgroups; echo $BASHPID >control.pid
		cluster_env setsid unshare --net --mount --pid --ipc --uts --cgroup --fork --mount-proc "$self" _control) >log/control.log 2>&1 </dev/null &
	await 200 test -e control.ready
	local n=0; for _ in $zones; do n=$((n + 1)); (join_cgroups; inside "$self" _add_node $n); done
	disks | inside kubectl create -f - >/dev/null
	for i in $(seq $n); do await 120 inside kubectl get node "node$i"; done
	inside kubectl wait --for condition=Ready --timeout 120s nodes --all
	await 60 inside kubectl get serviceaccount default
}

stop() {
	[ -e "$dir/cgroups" ] || fail "$dir has no cluster"
	local pid c
	if pid=$(init_of "$dir/control.pid"); then kill -KILL "$pid"; await 60 test ! -e "/proc/$pid"; fi
	while read -r c; do [ ! -d "$c" ] || await 30 find "$c" -depth -type d -delete; done <"$dir/cgroups"
	rm -rf --one-file-system "$dir"
}

# The commands with an underscore run inside the cluster.
case ${1:-} in
	with) trap '[ ! -e "$dir/cgroups" ] || stop' EXIT; (start); beside "${@:2}" ;;
	start | stop) "$1" ;;
	run) beside "${@:2}" ;;
	load) load "$2" ;;
	_control) control_plane ;;
	_import) nsenter -t "$(init_of "$dir/node$2.pid")" -a ctr -n k8s.io images import - ;;
	_add_node)
		ip netns add "node$2"
		ip link add "node$2" type veth peer name eth0 address "02:00:00:77:00:1$2" netns "node$2"
		ip link set "node$2" master eth0 up
		for c in $controllers; do new_cgroup "/sys/fs/cgroup/$c/node$2"; echo $$ >"/sys/fs/cgroup/$c/node$2/cgroup.procs"; done
		(echo $BASHPID >"$dir/node$2.pid"
			cluster_env setsid nsenter --net="/run/netns/node$2" unshare --mount --pid --ipc --uts --cgroup --fork --mount-proc "$self" _node "$2") \
			>>"$dir/log/node$2.log" 2>&1 </dev/null &
		;;
	_node) node "$2" ;;
	*) sed -n '2,/^set /s/^# \?//p' "$self" >&2; exit 2 ;;
esac
