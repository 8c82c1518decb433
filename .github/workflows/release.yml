# See docs/release.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  DYNAMO_CACHE: /cache
  RELEASES: /cache/release
  TAG: ${{ github.ref_name }}

jobs:
  build:
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04}
          - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    # ci.yml explains the container and DOCKER_HOST.
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init --cgroupns=host
      volumes: [/cache]
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          # The upgrade test builds the last release.
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          cache: release
      - run: DOCKER_HOST=unix:///run/dynamo-kind/docker.sock make test-release release-build
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.arch }}
          path: /cache/release/build/${{ matrix.arch }}
          if-no-files-found: error

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    environment: release
    permissions:
      contents: write
      packages: write
    container:
      image: rust:1.100.1-bookworm
      volumes: [/cache]
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          cache: publish
      # Each artifact becomes a subdirectory.
      - uses: actions/download-artifact@v5
        with:
          path: /cache/release/build
      - run: scripts/setup release
      - name: Log in to the registry
        env:
          TOKEN: ${{ github.token }}
        run: |
          scripts/tools crane
          /cache/tools/bin/crane auth login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
      - run: make release-publish REGISTRY="ghcr.io/${GITHUB_REPOSITORY_OWNER,,}"
        env:
          COSIGN_KEY: env://COSIGN_PRIVATE_KEY
          COSIGN_PRIVATE_KEY: ${{ secrets.COSIGN_PRIVATE_KEY }}
          COSIGN_PASSWORD: ${{ secrets.COSIGN_PASSWORD }}
      # The version cannot be published twice, so keep its signed files in case the next step fails.
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: /cache/release/[0-9]*/*
          if-no-files-found: error
      - name: Draft the GitHub release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          apt-get install -y --no-install-recommends gh
          gh release create "$TAG" --repo "$GITHUB_REPOSITORY" --draft --notes "See docs/changelog.md." "$RELEASES/${TAG#v}"/*
