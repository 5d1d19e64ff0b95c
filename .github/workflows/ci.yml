name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    # Some differential tests need Redis 7.0, which is the version that this release packages.
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      # `make test-upgrade` builds the last release from the history.
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: ./.github/actions/setup
      - uses: actions/cache@v4
        with:
          path: ~/.cache/aikv/last-release
          key: last-release-${{ matrix.runner }}-${{ hashFiles('tests/fixtures/last-release') }}
      - name: Lint, test and build
        run: .ci/run

  # The test suite needs Linux, so this job follows the README.
  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - run: brew install redis
      - run: make
      - name: Quick start, and a restart
        run: |
          for command in 'SET greeting hello' 'APPEND greeting !'; do
            ./aikv &
            until redis-cli PING | grep PONG; do kill -0 $!; sleep 0.2; done
            reply=$(redis-cli $command)
            redis-cli SHUTDOWN && wait
          done
          test "$reply" = 6
      - name: Survive a crash
        timeout-minutes: 5
        run: |
          make ha >ha.log 2>&1 &
          until grep 'is ready' ha.log; do kill -0 $! || { cat ha.log; exit 1; }; sleep 1; done
          redis-cli -p 6381 SET greeting hello
          kill -9 $(redis-cli -p 6381 INFO server | grep process_id | tr -dc 0-9)
          for port in 6381 6382 6383; do redis-cli -p $port GET greeting || true; done | grep hello
