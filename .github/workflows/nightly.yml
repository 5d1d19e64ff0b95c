name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long-runs:
    strategy:
      fail-fast: false
      matrix:
        include:
          - target: test-full
          - target: test-containers
          - {target: sim, variables: SEED=random MINUTES=120}
          - {target: fuzz, variables: SEED=random}
          - target: fuzz-guided
          - target: sanitize
          - target: sanitize-threads
          - target: miri
          - target: test-arm64
          - {target: stress, variables: MINUTES=60}
          - {target: stress, variables: MINUTES=30 MODE=ha}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
        with:
          cache-key: ${{ matrix.target }}
      - run: .ci/run install
      - if: matrix.target == 'fuzz-guided'
        run: cargo install cargo-fuzz --locked
      - if: matrix.target == 'sanitize-threads'
        run: rustup component add rust-src
      - if: matrix.target == 'miri'
        run: rustup toolchain install nightly --profile minimal --component miri,rust-src
      - if: matrix.target == 'test-arm64'
        run: |
          rustup target add aarch64-unknown-linux-gnu
          sudo apt-get install -y gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user
      - run: make ${{ matrix.target }} ${{ matrix.variables }}
      - if: failure() && matrix.target == 'stress'
        uses: actions/upload-artifact@v4
        with:
          name: stress-measurements-${{ strategy.job-index }}
          path: target/stress

  regression:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          cache-key: bench-regression
      - run: sudo apt-get update && sudo apt-get install -y valgrind
      # A week lets small losses add up. A younger history falls back to the previous commit.
      - name: Build the commit of a week ago
        run: |
          base=$(git rev-list -1 --first-parent --before='1 week ago' HEAD~)
          git checkout --detach "${base:-HEAD~}"
          make
          cp aikv "$RUNNER_TEMP/aikv-base"
          git checkout --detach "$GITHUB_SHA"
      - run: make bench-regression BASE="$RUNNER_TEMP/aikv-base"

  partitions:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - run: .ci/run install
      - run: sudo apt-get install -y nftables
      # Only the tests run as root, so that the build cache stays usable.
      - run: make test-partitions AIKV_SECONDS=600
        env:
          CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER: sudo -E

  system:
    strategy:
      fail-fast: false
      matrix:
        target: [test-power STATES=200 SEED=random, test-vm]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - run: .ci/run install
      - run: sudo apt-get install -y debian-archive-keyring mmdebstrap python3-fusepy qemu-system-x86
      - run: scripts/install-references redis-8
      # The VM has an older glibc than the runner.
      - run: make portable
      - run: sudo make ${{ matrix.target }} BINARY=target/portable/dist/aikv TARGET="$RUNNER_TEMP"

  clients:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - uses: actions/setup-go@v5
        with:
          go-version-file: tests/clients/go/go.mod
          cache: false
      # The runner has Node, Java and Maven.
      - run: sudo apt-get update && sudo apt-get install -y haproxy nftables python3-venv
      - run: make
      - run: sudo env PATH="$PATH" make test-clients BINARY=aikv TARGET="$RUNNER_TEMP"

  compat:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - run: .ci/run install
      - run: scripts/install-references --modules
      - run: make test-compat
      - run: make test-tcl

  dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2
