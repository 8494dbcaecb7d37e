name: Weekly

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"

# The firmware tests, the build of the first release and the packages need Debian 12. The containers are privileged because
# the tests create namespaces and mounts.
jobs:
  debian:
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        include:
          # Together these two are `test --all`, which may exceed the longest time that a job is given.
          - { name: regression-tests, command: test --due, output: target/xtask/logs }
          - { name: searches, command: test simulation fuzz, output: target/xtask/logs }
          - { name: packages, command: dist --verify, output: target/dist/*.deb }
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1-bookworm
      options: --privileged --init
    steps:
      - name: Require /dev/kvm
        run: test -c /dev/kvm
      - uses: actions/checkout@v6
        with:
          # The upgrade tests build the releases from their commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: 22
      - name: Prepare the container
        run: |
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
          apt-get update
          apt-get install -y mmdebstrap systemd
      - run: cargo xtask ${{ matrix.command }}
      - uses: actions/upload-artifact@v6
        if: ${{ !cancelled() }}
        with:
          name: ${{ matrix.name }}
          path: ${{ matrix.output }}

  manual:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: cargo install --locked mdbook --version 0.5.2
      - run: cargo xtask docs
      - uses: actions/upload-artifact@v6
        with:
          name: manual
          path: target/docs/site

  dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: cargo install --locked cargo-deny --version 0.19.0
      - run: cargo deny --locked check advisories licenses sources
