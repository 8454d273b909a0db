#!/usr/bin/env bash
# Downloads the tools that build and test the stores for Django and Node into a cache directory, unless they are there.
set -euo pipefail
cd "$(dirname "$0")/../.."
readonly cache=/var/cache/raftproxy-stores
mkdir -p $cache

# The environment has the newest supported Django, and Redis for the benchmark. Its Python also suits the oldest Django.
# The drivers and the checkers have fixed versions, so that a new release cannot fail an unrelated change.
packages='python=3.12 django=6.0 psycopg=3.3 psycopg2=2.9 types-psycopg2 gunicorn eventlet gevent uvicorn ruff=0.16 mypy=1.20
	python-build djangorestframework setuptools pip redis-py redis-server'
if [ "$(cat $cache/python/complete 2>/dev/null)" != "$packages" ]; then
	command -v micromamba >/dev/null || { echo 'stores: to download Python and Django from conda-forge, install micromamba' >&2; exit 1; }
	rm -rf $cache/python
	# shellcheck disable=SC2086
	micromamba create --yes --quiet --prefix $cache/python --override-channels --channel conda-forge $packages >&2
	echo "$packages" >$cache/python/complete
fi

# django_source NAME SUITE extracts the source of Django in a suite of Debian. Only the source has Django's tests.
django_source() (
	[ ! -d "$cache/$1" ] || exit 0
	work=$(mktemp -d $cache/work.XXXXXX)
	trap 'rm -rf "$work"' EXIT
	cd "$work"
	mkdir -p lists/partial cache/archives/partial source
	# shellcheck disable=SC2016
	apt-get indextargets --format "deb-src \$(REPO_URI) $2 main" 'Created-By: Packages' 'Label: Debian' | sed -n 1p >sources.list
	options=(-qq -o Dir::Etc::sourcelist="$work/sources.list" -o Dir::Etc::sourceparts=- -o Dir::State::lists="$work/lists"
		-o Dir::Cache="$work/cache" -o APT::Sandbox::User=root -o Acquire::Retries=3)
	apt-get "${options[@]}" update
	apt-get "${options[@]}" source --download-only python-django >/dev/null
	tar -xf python-django_*.orig.tar.* -C source --strip-components=1 --wildcards --no-wildcards-match-slash '*/django' '*/tests'
	mv -T source "$cache/$1"
)
django_source django-oldest trixie
django_source django-recent forky

# The modules stay out of the checkout, where Go's tools would find their Go files. The copy of the lock file marks a
# complete installation.
if ! cmp -s client/node/tools/package-lock.json $cache/node/complete; then
	command -v npm >/dev/null || { echo 'stores: to download the modules for Node, install npm' >&2; exit 1; }
	rm -rf $cache/node
	mkdir $cache/node
	cp client/node/tools/{package.json,package-lock.json} $cache/node
	# Debian's npm 9 would demand an optional peer of the vitest in Keyv's test suite, which the lock file omits.
	(cd $cache/node && npm ci --legacy-peer-deps --include=dev --ignore-scripts --no-audit --no-fund --loglevel=error >&2)
	cp client/node/tools/package-lock.json $cache/node/complete
fi
