name: Set up the test environment
description: Installs the toolchains and restores the build cache in a rust:*-bookworm job container.

runs:
  using: composite
  steps:
    # Must precede the cache action, whose archive format depends on whether zstd is installed.
    - name: Prepare the container
      shell: bash
      run: |
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        rustup component add rustfmt clippy
        apt-get update
        apt-get install -y --no-install-recommends zstd
    - uses: actions/setup-go@v6
      with:
        go-version: "1.26"
        cache: false
    - uses: actions/setup-node@v6
      with:
        node-version: "20"
    # Omits incremental compilation state and Docker's data, because a repository's caches share 10 GB.
    # kube/???????????????? matches the directory of the Kubernetes tools, which is named after a hash.
    - uses: actions/cache@v5
      with:
        path: |
          /usr/local/cargo/registry/index
          /usr/local/cargo/registry/cache
          /cache/tools
          /cache/rocksdb
          /cache/kube/????????????????
          /cache/target/release/.fingerprint
          /cache/target/release/build
          /cache/target/release/deps
        key: build-${{ runner.arch }}-${{ hashFiles('Cargo.lock', 'scripts/setup', 'e2e/kind/tools/go.sum', 'e2e/kind/build-tools') }}
        restore-keys: build-${{ runner.arch }}-
    - name: Install the remaining requirements
      shell: bash
      run: scripts/setup test
