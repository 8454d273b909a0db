# The clients in internal/suites/compat/testdata/old are old on purpose, so their directories are not listed.
version: 2
updates:
  - package-ecosystem: gomod
    directories: [/, /bench/etcd, /internal/tools/manifests]
    schedule:
      interval: monthly
    groups:
      go:
        patterns: ['*']
    ignore:
      - dependency-name: github.com/lni/* # raftproxy relies on dragonboat's internals

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ['*']
