name: Test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      # Without KVM the tests would pass on emulated hosts, and say nothing about hardware virtualization.
      - name: Require /dev/kvm
        run: |
          if ! test -c /dev/kvm || ! sudo sh -c ': <> /dev/kvm'; then
            echo "::error::/dev/kvm is missing or unusable; use a runner with nested virtualization"
            exit 1
          fi
      - name: Free disk space for the build
        if: runner.environment == 'github-hosted'
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - name: Install Rust
        run: |
          rustup toolchain install stable --profile minimal --component clippy,rustfmt
          rustup default stable
          echo "RUSTUP_HOME=$(rustup show home)" >> "$GITHUB_ENV"
          echo "CARGO_INCREMENTAL=0" >> "$GITHUB_ENV"
      - uses: actions/setup-node@v6
        with:
          node-version: 22
      # Cluster tests run as root, and start daemons as other users.
      - name: Let other users read the checkout
        run: |
          sudo git config --system --add safe.directory "$GITHUB_WORKSPACE"
          chmod o+x "$HOME"
      - name: Run the main tests
        run: sudo --preserve-env=RUSTUP_HOME,CARGO_INCREMENTAL env "PATH=$PATH" cargo xtask test
      - name: Run the linters
        run: sudo --preserve-env=RUSTUP_HOME,CARGO_INCREMENTAL env "PATH=$PATH" cargo xtask test lint
      - uses: actions/upload-artifact@v6
        if: failure()
        with:
          name: logs
          path: target/xtask/logs
