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
        target: [test-full, test-containers, sim, fuzz, fuzz-guided, sanitize]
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
      - run: make ${{ matrix.target }} SEEDS=2000

  compat:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - uses: actions/checkout@v4
        with:
          repository: redis/redis
          ref: 7.4.1
          path: target/redis-src
      - run: .ci/run install
      - run: scripts/install-references --modules
      - run: make test-compat REDIS_SRC=target/redis-src

  dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2
