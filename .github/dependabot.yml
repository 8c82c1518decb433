# Minor and patch updates are grouped into one pull request per ecosystem. The Helm chart has no dependencies.
version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule: {interval: weekly}
    groups:
      cargo: {update-types: [minor, patch]}
    ignore:
      # Version 9 is the last with a ring backend; see node/src/security/token.rs.
      - dependency-name: jsonwebtoken
        update-types: ["version-update:semver-major"]
      # Upgrade these manually, together with the prebuilt library in storage/rocksdb/releases.tsv.
      - dependency-name: rocksdb
      - dependency-name: librocksdb-sys

  - package-ecosystem: gomod
    directories: [/clients/go, /e2e/kind/tools, /testing/linearizability]
    schedule: {interval: monthly}
    groups:
      go: {update-types: [minor, patch]}

  - package-ecosystem: npm
    directories: [/clients/typescript, /clients/typescript/tests/keyv-suite]
    schedule: {interval: monthly}
    # Keeps the oldest supported versions of the client's dependencies.
    versioning-strategy: increase-if-necessary
    groups:
      npm: {update-types: [minor, patch]}

  - package-ecosystem: pip
    directory: /clients/python
    schedule: {interval: monthly}
    versioning-strategy: increase-if-necessary
    groups:
      pip: {update-types: [minor, patch]}

  - package-ecosystem: maven
    directory: /clients/java
    schedule: {interval: monthly}
    groups:
      maven: {update-types: [minor, patch]}

  - package-ecosystem: docker
    directory: /
    schedule: {interval: monthly}

  - package-ecosystem: github-actions
    directories: [/, /.github/actions/setup]
    schedule: {interval: monthly}
    groups:
      actions: {patterns: ["*"]}
