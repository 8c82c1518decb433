name: Set up the test environment
description: Installs the toolchains and restores the build cache in a rust:*-bookworm job container.

inputs:
  cache:
    description: >-
      The name of the job's cache. A cache is immutable, so jobs that build different things need different
      names.
    required: true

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
        go-version: "1.27"
        cache: false
    - uses: actions/setup-node@v6
      with:
        node-version: "26"
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: "25"
    # The builds of actions/setup-python need a newer glibc than the container's.
    - uses: astral-sh/setup-uv@v7
    - name: Install Python and Maven
      shell: bash
      run: |
        UV_PYTHON_BIN_DIR=/usr/local/bin uv python install --default 3.15
        curl --fail --silent --show-error --location \
          https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/3.10.3/apache-maven-3.10.3-bin.tar.gz |
          tar -xz -C /opt
        echo /opt/apache-maven-3.10.3/bin >>"$GITHUB_PATH"
    # Omits incremental compilation state and Docker's data, because a repository's caches share 10 GB.
    - uses: actions/cache@v5
      with:
        path: |
          /usr/local/cargo/registry/index
          /usr/local/cargo/registry/cache
          /cache/tools
          /cache/rocksdb
          /cache/build/*/build
        key: >-
          ${{ inputs.cache }}-${{ runner.arch }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.cargo/*',
          'rust-toolchain.toml', 'scripts/tools.txt', 'e2e/kind/tools/go.sum') }}
        restore-keys: ${{ inputs.cache }}-${{ runner.arch }}-
