#!/usr/bin/env bash
# Runs etcd's own tests of its API (tests/common) against raftproxy instead of etcd.
#
#     internal/tools/etcdtests.sh CHECKOUT [ARGUMENT]...
#
# CHECKOUT is a working copy of etcd's repository, version 3.6 or later. It is not changed. The arguments are passed to
# "go test", for example -run TestKV. The tests use the ports from 20000 on.
#
# The tests call the programs etcd and etcdctl, and this script takes their place. As etcd, it starts a node with the same
# addresses and certificates. As etcdctl, it translates revisions: a new etcd server starts at 1, and a new group of
# raftproxy at a number that depends on the time.
set -euo pipefail

# skipped prints patterns for "go test -skip", and the reason for each.
skipped() {
	cat <<-'END'
		Auth|TestUser|TestRole|TestRootRole: there are no users and roles, since clients have certificates
		TestMemberAdd|TestMemberRemove|TestMemberListSerializable: members are added and removed with "raftproxy members"
		TestAlarm$: the quota does not count earlier values, so the test cannot fill it with puts of the same key
		.*/ClientAutoTLS|.*/.*/ClientAutoTLS|.*/.*/.*/ClientAutoTLS: the server does not create its own certificates, and its clients need one
	END
}

# run_etcd starts a node with the options of an etcd server.
run_etcd() {
	local -A option=()
	local name= argument
	for argument; do
		case $argument in
		--*=*) option[${argument%%=*}]=${argument#*=} name= ;;
		--*) option[$argument]=yes name=$argument ;;
		*) option[$name]=$argument ;;
		esac
	done
	local data=${option[--data-dir]} client=${option[--listen-client-urls]#*://} peers= id=0 member url
	local port=${client##*:}
	for member in ${option[--initial-cluster]//,/ }; do
		url=${member#*=} id=$((id + 1))
		peers+=${peers:+,}$id=${url#*://}
		[ "${member%%=*}" != "${option[--name]}" ] || local own=$id
	done
	# The tests do not use the ports after those of the clients and the other members.
	local settings=(--node-id "$own" --peers "$peers" --data-dir "$data/node" --shm-path "$data/table" --admin off
		--listen "localhost:$((port + 2))" --upstream "localhost:$((port + 3))" --etcd-listen "$client")
	local tls=() # options of etcdctl
	if [ -n "${option[--cert-file]:-}" ]; then
		tls=(--cert "${option[--cert-file]}" --key "${option[--key-file]}" --cacert "${option[--trusted-ca-file]}")
		settings+=(--etcd-tls-cert "${tls[1]}" --etcd-tls-key "${tls[3]}" --etcd-tls-ca "${tls[5]}")
	fi
	if [ -n "${option[--peer-cert-file]:-}${option[--peer-auto-tls]:-}" ]; then
		local certs=$bin/certs/member-$own
		settings+=(--raft-tls-cert "$certs/member-$own.crt" --raft-tls-key "$certs/member-$own.key" --raft-tls-ca "$certs/ca.crt")
	fi
	[ -e "$data/node" ] || rm -f "$bin/first-$port"
	exec "$bin/raftproxy" serve "${settings[@]}" > >(report_ready "$port" "${tls[@]}") 2>&1
}

# report_ready copies the log of a node. When the node is ready, it stores the first revision for run_etcdctl, and writes the
# message for which the tests wait.
report_ready() {
	local line port=$1
	while IFS= read -r line; do
		printf '%s\n' "$line"
		[[ $line == *"listening for clients of the etcd API"* ]] || continue
		[ -e "$bin/first-$port" ] ||
			"$bin/real/etcdctl" --endpoints "localhost:$port" "${@:2}" get --write-out fields / | sed -n 's/^"Revision" : //p' >"$bin/first-$port"
		echo 'ready to serve client requests'
	done
}

# run_etcdctl runs etcdctl. It replaces a low revision by the one with the same distance from the first.
run_etcdctl() {
	local arguments=() previous= argument first= from to=
	for argument; do
		case $argument in
		--endpoints=*) argument=${argument%%,*} first=$(cat "$bin/first-${argument##*:}") ;;
		esac
	done
	for argument; do
		case $previous/$argument in
		*/--rev=* | --rev/* | compact/*)
			from=${argument#--rev=}
			[ "$from" = 0 ] || [ "$from" -ge "$first" ] || to=$((first + from - 1)) argument=${argument/%$from/$to}
			;;
		esac
		arguments+=("$argument") previous=$argument
	done
	case " $* " in
	*' compact '*) "$bin/real/etcdctl" "${arguments[@]}" | sed "s/${to:-none}/$from/" ;; # which prints the revision
	*) exec "$bin/real/etcdctl" "${arguments[@]}" ;;
	esac
}

bin=$(cd "$(dirname "$0")" && pwd)
case $(basename "$0") in
etcd) run_etcd "$@" ;;
etcdctl) run_etcdctl "$@" ;;
*)
	[ -d "${1:-}/tests/common" ] || { sed -n '2,/^set/s/^# \{0,1\}//p' "$0" >&2; exit 2; }
	checkout=$(cd "$1" && pwd)
	shift
	work=$(mktemp -d)
	trap 'rm -rf "$work"' EXIT
	mkdir "$work/real"
	go build -o "$work/raftproxy" "$bin/../../cmd/raftproxy"
	for program in etcdctl etcdutl; do
		(cd "$checkout/$program" && go build -o "$work/real/$program" .)
	done
	cp "$0" "$work/etcd"
	cp "$0" "$work/etcdctl"
	cp "$work/real/etcdutl" "$work/etcdutl"
	"$work/raftproxy" certs ensure --dir "$work/certs" >/dev/null
	echo 'These tests are skipped:'
	skipped
	cd "$checkout/tests"
	go test -tags e2e -timeout 60m -skip "$(skipped | sed 's/: .*//' | paste -sd '|')" ./common -bin-dir "$work" "$@"
	;;
esac
