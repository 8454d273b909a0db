#!/usr/bin/env bash
# Packs files of this machine into an image archive, without Docker:
#
#     pack-image.sh ARCHIVE NAME PATH[=PATH_IN_IMAGE]...
#
# The first path is the entry point. The image gets the libraries that the programs need. Its user, its directories and its
# environment are those of deploy/Dockerfile.
set -euo pipefail
readonly archive=$1 name=$2 entrypoint=${3#*=}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root

for pair in "${@:3}"; do
	source=${pair%=*} target=$root${pair#*=}
	mkdir -p "${target%/*}"
	cp -RL "$source" "$target"
	for library in $(ldd "$source" 2>/dev/null | grep -o '/[^ ]*' || true); do install -D "$library" "$root$library"; done
done

mkdir -p "$root/etc" "$root/var/lib"
echo 'raftproxy:x:65532:65532:raftproxy:/var/lib/raftproxy:/sbin/nologin' >"$root/etc/passwd"
echo 'raftproxy:x:65532:' >"$root/etc/group"
chmod -R go+rX "$root"
install -d -m 1777 "$root/tmp"
install -d -m 700 -o 65532 -g 65532 "$root/var/lib/raftproxy"

tar -C "$root" --numeric-owner -cf "$work/layer.tar" .
cat >"$work/config.json" <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux",
 "config": {"Entrypoint": ["$entrypoint"], "User": "65532:65532",
  "Env": ["PATH=/usr/local/bin:/bin", "RAFTPROXY_DATA_DIR=/var/lib/raftproxy"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum <"$work/layer.tar" | cut -d' ' -f1)"]}}
END
echo "[{\"Config\": \"config.json\", \"RepoTags\": [\"$name\"], \"Layers\": [\"layer.tar\"]}]" >"$work/manifest.json"
tar -C "$work" -cf "$archive" manifest.json config.json layer.tar
