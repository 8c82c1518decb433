//! Reads the workspace's manifests through Cargo.

use std::{path::PathBuf, process::Command};

use serde::Deserialize;

use crate::files::repo_root;

/// The output of `cargo metadata`.
#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
pub(crate) struct Package {
    manifest_path: PathBuf,
    pub(crate) dependencies: Vec<Dependency>,
    pub(crate) targets: Vec<Target>,
}

impl Package {
    /// Returns the package's directory, relative to the repository.
    pub(crate) fn dir(&self) -> &str {
        let dir = self.manifest_path.parent().unwrap();
        dir.strip_prefix(repo_root()).unwrap().to_str().unwrap()
    }
}

#[derive(Deserialize)]
pub(crate) struct Dependency {
    /// The package's name, even if the manifest renames the dependency.
    pub(crate) name: String,
    /// `dev` or `build`, or `None` for a normal dependency.
    pub(crate) kind: Option<String>,
}

#[derive(Deserialize)]
pub(crate) struct Target {
    pub(crate) kind: Vec<String>,
    /// The absolute path of the root module.
    pub(crate) src_path: PathBuf,
    pub(crate) test: bool,
    pub(crate) doctest: bool,
}

/// Returns the workspace's members.
pub(crate) fn packages() -> Vec<Package> {
    let json = run(&["metadata", "--no-deps", "--format-version=1"]);
    serde_json::from_str::<Metadata>(&json).unwrap().packages
}

/// Runs a Cargo command offline, and returns its standard output.
pub(crate) fn run(args: &[&str]) -> String {
    let output = Command::new(env!("CARGO"))
        .args(args)
        .args(["--frozen", "--manifest-path"])
        .arg(repo_root().join("Cargo.toml"))
        .current_dir(repo_root())
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "cargo {args:?} failed: {errors}");
    String::from_utf8(output.stdout).unwrap()
}
