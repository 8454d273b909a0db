name: Release

on:
  push:
    tags: ['v[0-9]*']

permissions:
  contents: read

jobs:
  test:
    strategy:
      matrix:
        script: [.ci/run, .ci/nightly long]
    runs-on: ubuntu-24.04
    # The tests create namespaces, cgroups and loop devices.
    container:
      image: golang:1.26-bookworm
      options: --privileged --init --volume /dev:/dev
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the upgrade tests and the version need the history
      # The image may lag behind Go's newest patch release, which has the security fixes.
      - uses: actions/setup-go@v5
        with:
          go-version: '1.26'
          check-latest: true
          cache: false
      - run: ${{ matrix.script }}

  build:
    needs: test
    runs-on: ubuntu-24.04
    container: golang:1.26-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the upgrade tests and the version need the history
      - uses: actions/setup-go@v5
        with:
          go-version: '1.26'
          check-latest: true
          cache: false
      - run: |
          git config --global safe.directory "$PWD"
          apt-get update -qq
          apt-get install -qq -y --no-install-recommends gcc-aarch64-linux-gnu libc6-dev-arm64-cross postgresql-server-dev-all
          make release
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: bin/release

  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - name: Create a draft of the release
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes 'See CHANGELOG.md.' -- *
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
