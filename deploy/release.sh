#!/usr/bin/env bash
# Builds a release in a directory, whose old contents it deletes: archives and packages for all architectures, a list of
# their contents, the licences and checksums. The version is the tag of the commit.
set -euo pipefail

cd "$(dirname "$0")/.."
readonly cyclonedx=github.com/CycloneDX/cyclonedx-gomod/cmd/cyclonedx-gomod@v1.10.0
out=$1
if [ ! -d .git ]; then
	echo 'release: nothing was built: run this in a clone of the repository. cyclonedx-gomod cannot read the version in a linked worktree' >&2
	exit 1
fi
VERSION=${VERSION:-$(internal/tools/version.sh)}
export VERSION
rm -rf "$out"
GOFLAGS="${GOFLAGS:-} -trimpath" deploy/packages.sh "$out" tar deb rpm library
internal/tools/stores.sh
deploy/stores.sh "$out" django node
parts=$out/raftproxy_$VERSION.cdx.json
GOFLAGS='' go run "$cyclonedx" app -json -licenses -std -main cmd/raftproxy -output "$parts" .
own=$(sed -n 's|.*"pkg:golang/github.com/raftproxy/raftproxy@\([^?"]*\).*|\1|; T; p; q' "$parts") # the version that Go uses for a commit without a tag
sed -i "s|$own|v$VERSION|g" "$parts"
internal/tools/licences.sh >"$out/licences.txt"
cd "$out"
# GitHub replaces the tilde in a pre-release package's file name with a dot. SHA256SUMS must list the published names.
for file in *; do
	[[ $file != *'~'* ]] || mv -- "$file" "${file//\~/.}"
done
sha256sum -- * >SHA256SUMS
