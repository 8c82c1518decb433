# See "Continuous integration" in docs/testing.md.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: nightly

jobs:
  test:
    name: make ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        target: [sim, test-mutants, test-ui, test-monitoring, test-outside, test-release, soak]
        include:
          - {target: sim, variables: MINUTES=60}
    runs-on: ubuntu-24.04
    # The maximum for a GitHub-hosted runner.
    timeout-minutes: 360
    # ci.yml explains the container and DOCKER_HOST.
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
          # The lifecycle test builds an earlier release.
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          cache: ${{ matrix.target }}
      - run: DOCKER_HOST=unix:///run/dynamo-kind/docker.sock make ${{ matrix.target }} ${{ matrix.variables }}

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    container: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: make advisories
