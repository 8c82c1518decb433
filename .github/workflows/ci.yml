# See "Continuous integration" in docs/testing.md.
name: CI

on:
  pull_request:
  # Runs on main also fill the caches that pull requests restore.
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    name: ${{ matrix.tier }}
    strategy:
      fail-fast: false
      matrix:
        tier: [quick, lint, lint-clients, seeds, logic, unit, clients, processes, api, e2e, bench]
    runs-on: ubuntu-24.04
    # Must cover a cold build, because only a successful job saves its cache.
    timeout-minutes: 180
    # Debian 12 is the tested platform, and the oldest that release binaries support. Network namespaces and
    # kind need the privileges. Docker's data directory needs a volume.
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init --cgroupns=host
      volumes: [/cache]
    env:
      DYNAMO_CACHE: /cache
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          cache: ${{ matrix.tier }}
      # Selects the private engine of e2e/kind/engine. A cluster on the runner's engine would listen on a
      # loopback address that this container cannot reach.
      - run: DOCKER_HOST=unix:///run/dynamo-kind/docker.sock scripts/test ${{ matrix.tier }}

  compat:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: rust:1.100.1-bookworm
      volumes: [/cache]
    env:
      DYNAMO_CACHE: /cache
    steps:
      - uses: actions/checkout@v6
        with:
          # The check needs the last released commit.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          cache: compat
      - run: scripts/setup clients && make compat cross-check
