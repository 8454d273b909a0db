#!/usr/bin/env bash
# Installs the program with its service, settings, manual and completions: "install.sh PROGRAM PREFIX [DESTDIR]".
# Existing settings are kept.
set -euo pipefail

program=$(realpath "$1") prefix=$2 root=${3:-}
cd "$(dirname "$0")"
put() { install -D -m 644 /dev/stdin "$root$1"; }

install -D -m 755 "$program" "$root$prefix/bin/raftproxy"
sed "s|/usr/local/bin|$prefix/bin|" raftproxy.service | put "$prefix/lib/systemd/system/raftproxy.service"
put "$prefix/lib/sysusers.d/raftproxy.conf" <package/sysusers.conf
"$program" manual | sed "s|/usr/share/doc|$prefix/share/doc|" | put "$prefix/share/man/man1/raftproxy.1"
"$program" completion bash | put "$prefix/share/bash-completion/completions/raftproxy"
"$program" completion zsh | put "$prefix/share/zsh/site-functions/_raftproxy"
"$program" completion fish | put "$prefix/share/fish/vendor_completions.d/raftproxy.fish"

# The manual has the layout of the repository, so that its relative links work.
manual=$prefix/share/doc/raftproxy
rm -rf "$root$manual/docs" # an earlier version may have had other pages
pages=(README.md CHANGELOG.md CONTRIBUTING.md LICENSE bench/README.md capi/raftable.h client/{django,node}/example/README.md docs)
(cd .. && find "${pages[@]}" -type f) | while read -r file; do
	put "$manual/$file" <"../$file"
done

[ -e "$root/etc/raftproxy/raftproxy.yaml" ] || put /etc/raftproxy/raftproxy.yaml <package/raftproxy.yaml
case $root$prefix in
/usr | /usr/local) # systemd reads these prefixes
	if [ "$(id -u)" = 0 ] && command -v systemd-sysusers >/dev/null; then
		sh package/postinstall.sh
	fi
	;;
esac
