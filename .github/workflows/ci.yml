name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        part: [lint, tests, product, race]
    runs-on: ubuntu-24.04
    # The tests create namespaces, cgroups and loop devices.
    container:
      image: golang:1.26-bookworm
      options: --privileged --init --volume /dev:/dev
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the upgrade tests and the version need the history
      - uses: mamba-org/setup-micromamba@v3 # for the tools of the stores, and an old libpq
      - run: .ci/run ${{ matrix.part }}

  # A new contributor's first command, in the newest Go and Debian, without privileges or history.
  go-test:
    runs-on: ubuntu-24.04
    container: golang
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: git config --global safe.directory "$PWD" # the checkout belongs to the runner's user
      - run: make tools
      - run: go test ./...

  arm64:
    runs-on: ubuntu-24.04-arm
    container:
      image: golang:1.26-bookworm
      options: --privileged --init --volume /dev:/dev
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - run: .ci/nightly quick
