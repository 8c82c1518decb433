//! Checks the dependencies of the workspace's crates.

use std::collections::BTreeSet;

use crate::cargo::{self, Dependency, Package};

/// Keeps the core pure by denying it any dependency with a runtime, network, disk, clock or random number
/// generator.
#[test]
fn core_has_no_io_dependencies() {
    let allowed = ["bytes", "crc32c", "prost", "sha2", "thiserror", "xxhash-rust"];
    let packages = cargo::packages();
    let core = packages.iter().find(|package| package.dir() == "core").unwrap();
    let actual: BTreeSet<String> = core
        .dependencies
        .iter()
        .filter(|dependency| dependency.kind.is_none())
        .map(|dependency| dependency.name.clone())
        .collect();
    let unexpected: Vec<&String> = actual
        .iter()
        .filter(|name| !allowed.contains(&name.as_str()))
        .collect();
    assert!(unexpected.is_empty(), "core depends on {unexpected:?}");
    assert!(
        actual.contains("thiserror"),
        "the manifest was not understood: {actual:?}"
    );
}

/// Every application that uses the client has to compile all of the client's dependencies.
#[test]
fn the_client_needs_no_code_generator_and_no_web_server() {
    let tree = cargo::run(&[
        "tree",
        "--package=dynamo-client",
        "--edges=no-dev",
        "--prefix=none",
        "--format={p} {f}",
    ]);
    assert!(tree.contains("\ntonic v"), "cargo tree names no tonic: {tree}");
    // Crate names and feature names.
    let unwanted = ["axum", "prost-build", "protox", "router", "server", "tonic-build"];
    let violations: BTreeSet<&str> = tree
        .lines()
        .filter(|line| line.split([' ', ',']).any(|word| unwanted.contains(&word)))
        .collect();
    assert!(violations.is_empty(), "dynamo-client depends on {violations:#?}");
}

#[test]
fn crates_depend_on_each_other_in_one_direction() {
    // The workspace crates that each crate may depend on, without their `dynamo-` prefix: its directory, its
    // dependencies, and its additional dev-dependencies.
    let allowed = [
        ("backup", "core proto", ""),
        ("bench/floor", "", ""),
        ("bench/kvbench", "client core", ""),
        (
            "cli",
            "backup client core proto tls",
            "mux local test-cluster test-support",
        ),
        ("clients/conformance/rust", "client", "test-cluster test-support"),
        ("clients/rust", "core mux proto tls", "test-support"),
        ("clock", "", ""),
        ("core", "", "history"),
        ("daemon", "", ""),
        ("e2e", "client core history operator proto", ""),
        (
            "node",
            "clock core daemon mux proto rocksdb storage tls",
            "client history local node test-cluster test-support",
        ),
        (
            "operator",
            "core daemon proto tls",
            "history operator-sim test-support",
        ),
        ("proto", "", ""),
        ("proto/generate", "", ""),
        ("storage", "clock core rocksdb", "fault-fs history test-support"),
        ("storage/rocksdb", "", ""),
        (
            "testing/cluster",
            "client history local proto test-support tls",
            "",
        ),
        ("testing/fault-fs", "rocksdb", ""),
        ("testing/history", "", ""),
        ("testing/operator-sim", "core operator proto tls", ""),
        (
            "testing/repository",
            "",
            "local operator test-cluster test-support",
        ),
        ("testing/seeded", "", ""),
        (
            "testing/sim",
            "backup core mux node proto rocksdb seeded storage",
            "history",
        ),
        ("testing/support", "", ""),
        (
            "tools/local",
            "core proto tls",
            "client history test-cluster test-support",
        ),
        ("tools/unpack-conda", "", ""),
        ("transport/mux", "proto", ""),
        ("transport/tls", "", ""),
    ];
    let packages = cargo::packages();
    let members: BTreeSet<&str> = packages.iter().map(Package::dir).collect();
    let known: BTreeSet<&str> = allowed.iter().map(|(dir, ..)| *dir).collect();
    assert_eq!(
        members, known,
        "a crate without a rule here, or a rule without its crate"
    );
    for (dir, always, in_tests) in allowed {
        let package = packages.iter().find(|package| package.dir() == dir).unwrap();
        for Dependency { name, kind } in &package.dependencies {
            let Some(short_name) = name.strip_prefix("dynamo-") else {
                continue;
            };
            let kind = kind.as_deref().unwrap_or("normal");
            let is_in = |list: &str| list.split(' ').any(|listed| listed == short_name);
            let is_allowed = is_in(always) || (kind == "dev" && is_in(in_tests));
            assert!(is_allowed, "{dir} has a {kind} dependency on {name}");
        }
    }
}

/// Cargo would apply `dynamo-node/jemalloc` only to the node's dev-dependency on itself, without a warning.
#[test]
fn release_builds_name_the_jemalloc_feature_without_its_package() {
    for path in ["Dockerfile", "scripts/build", "scripts/dependencies"] {
        let text = std::fs::read_to_string(crate::files::repo_root().join(path)).unwrap();
        assert!(text.contains("--features jemalloc"), "{path}");
    }
}
