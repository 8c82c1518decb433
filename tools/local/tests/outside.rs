//! Tests for users without a checkout: installing `dynamoctl` from a git repository or from packaged crates,
//! and building an application on `dynamo-client`. Each test starts in an empty directory, without a C++
//! compiler, cmake or `protoc`, and runs the result against a real ring.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a panic fails the test")]

use std::{
    env, fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use dynamo_test_cluster::{ProcessCluster, client, lock_exclusive, temp_dir};
use tempfile::TempDir;

/// The only tools that users need: Rust, plus the C compiler and binutils for linking.
const TOOLS: [&str; 6] = ["cargo", "rustc", "cc", "ld", "as", "ar"];
/// Prefixes of the environment variables that are passed through. Others come from this workspace and could
/// hide a failure.
const VARIABLES: [&str; 12] = [
    "HOME",
    "CARGO_HOME",
    "CARGO_HTTP_",
    "CARGO_NET_",
    "CARGO_SOURCE_",
    "RUSTUP_",
    "SSL_CERT_",
    "TMPDIR",
    "TEST_RUN",
    "http",
    "HTTP",
    "no_proxy",
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .canonicalize()
        .unwrap()
}

/// A user's environment outside the checkout.
struct UserEnvironment {
    /// The only directory on `PATH`.
    tools: TempDir,
    /// The user's working directory.
    work_dir: TempDir,
    /// Persists across test runs, so that dependencies are compiled only once.
    cache_dir: PathBuf,
}

impl UserEnvironment {
    fn new() -> Self {
        let tools = temp_dir();
        let path = env::var_os("PATH").unwrap();
        for tool in TOOLS {
            let binary = env::split_paths(&path)
                .map(|dir| dir.join(tool))
                .find(|file| file.is_file());
            symlink(
                binary.unwrap_or_else(|| panic!("there is no {tool}")),
                tools.path().join(tool),
            )
            .unwrap();
        }
        let cache_dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("outside");
        fs::create_dir_all(&cache_dir).unwrap();
        Self {
            tools,
            work_dir: temp_dir(),
            cache_dir,
        }
    }

    /// Returns a command that runs in the user's environment.
    fn command(&self, binary: impl AsRef<Path>, args: &[&str]) -> Command {
        // A bare name resolves to one of the tools; `join` leaves an absolute path unchanged.
        let binary = self.tools.path().join(binary);
        let known = |name: &str| VARIABLES.iter().any(|known| name.starts_with(known));
        let mut command = Command::new(binary);
        command
            .args(args)
            .current_dir(self.work_dir.path())
            .env_clear()
            .envs(env::vars().filter(|(name, _)| known(name)))
            .env("PATH", self.tools.path())
            // These settings only speed up the build.
            .env("CARGO_TARGET_DIR", self.cache_dir.join("target"))
            .env("CARGO_PROFILE_DEV_DEBUG", "false")
            .env("CARGO_INCREMENTAL", "0");
        command
    }

    /// Returns a git repository with the checkout's current contents, including uncommitted changes. The path
    /// is fixed and the commit hash depends only on the contents, because cargo caches a copy per path and
    /// commit.
    fn repository(&self) -> PathBuf {
        let repository = self.cache_dir.join("repository");
        let git = |args: &[&str]| {
            let mut command = Command::new("git");
            command
                .arg("--git-dir")
                .arg(&repository)
                .arg("--work-tree")
                .arg(root())
                .args(args);
            for role in ["AUTHOR", "COMMITTER"] {
                command.env(format!("GIT_{role}_NAME"), "test");
                command.env(format!("GIT_{role}_EMAIL"), "test@localhost");
                command.env(format!("GIT_{role}_DATE"), "2007-10-14T00:00:00Z");
            }
            output(&mut command).trim().to_owned()
        };
        git(&["init", "--quiet"]);
        git(&["add", "--all"]);
        let commit = git(&["commit-tree", &git(&["write-tree"]), "-m", "test"]);
        git(&["update-ref", "HEAD", &commit]);
        repository
    }

    /// Removes the build artifacts of the workspace crates and the user's application. Most were built from
    /// temporary directories, so they would accumulate and never be reused.
    fn remove_artifacts(&self) {
        for dir in ["deps", "build", ".fingerprint"] {
            for entry in fs::read_dir(self.cache_dir.join("target/debug").join(dir)).unwrap() {
                let path = entry.unwrap().path();
                let name = path.file_name().unwrap().to_string_lossy();
                if !name.contains("dynamo") && !name.contains("shop") {
                    continue;
                }
                if path.is_dir() {
                    fs::remove_dir_all(&path).unwrap();
                } else {
                    fs::remove_file(&path).unwrap();
                }
            }
        }
    }

    /// Runs a put and a get with the `dynamoctl` installed under `installed`.
    async fn use_dynamoctl(&self, installed: &str) {
        let binary = self.work_dir.path().join(installed).join("bin/dynamoctl");
        let mut ring = ProcessCluster::start(3, 3).await;
        let dynamoctl = |args: &[&str]| {
            output(
                self.command(&binary, args)
                    .env("DYNAMO_ENDPOINT", &ring.endpoints()[0]),
            )
        };
        dynamoctl(&["put", "cart", "potato"]);
        assert_eq!(dynamoctl(&["get", "cart", "--raw"]), "potato");
        ring.stop("all").await.unwrap();
    }
}

/// Runs the command, asserts that it succeeds, and returns its standard output.
fn output(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{command:?} ended with {}:\n{errors}",
        output.status
    );
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the first code block in `language` from a README.
fn block<'a>(readme: &'a str, language: &str) -> &'a str {
    let (_, block) = readme.split_once(&format!("```{language}\n")).unwrap();
    block.split_once("```").unwrap().0
}

#[tokio::test(flavor = "multi_thread")]
async fn dynamoctl_installs_from_a_git_repository() {
    let _exclusive = lock_exclusive().await;
    let user = UserEnvironment::new();
    let url = format!("file://{}", user.repository().display());
    output(&mut user.command(
        "cargo",
        &[
            "install",
            "--locked",
            "--debug",
            "--root",
            "there",
            "--git",
            &url,
            "dynamoctl",
        ],
    ));
    user.use_dynamoctl("there").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dynamoctl_installs_from_packed_crates() {
    let _exclusive = lock_exclusive().await;
    let user = UserEnvironment::new();
    let checkout = temp_dir();
    output(
        Command::new("git")
            .arg("clone")
            .arg("--quiet")
            .arg(user.repository())
            .arg(checkout.path()),
    );
    let archive = output(Command::new(checkout.path().join("scripts/crates")).arg(user.work_dir.path()));
    drop(checkout);
    output(
        Command::new("tar")
            .arg("-xzf")
            .arg(archive.trim())
            .arg("-C")
            .arg(user.work_dir.path()),
    );
    let package = format!("dynamo-crates-{}/dynamoctl", env!("CARGO_PKG_VERSION"));
    output(&mut user.command(
        "cargo",
        &[
            "install", "--locked", "--debug", "--root", "there", "--path", &package,
        ],
    ));
    user.use_dynamoctl("there").await;
    user.remove_artifacts();
}

/// Builds the example and the dependencies shown in the README of `dynamo-client`.
#[tokio::test(flavor = "multi_thread")]
async fn readme_example_runs_with_client_as_git_dependency() {
    let _exclusive = lock_exclusive().await;
    let user = UserEnvironment::new();
    let readme = fs::read_to_string(root().join("clients/rust/README.md")).unwrap();
    let url = format!("file://{}", user.repository().display());
    let dependencies = block(&readme, "toml").replace("URL of this repository", &url);
    assert!(dependencies.contains(&url), "{dependencies}");

    output(&mut user.command("cargo", &["init", "--quiet", "--vcs", "none", "--name", "shop"]));
    let shop = user.work_dir.path();
    let manifest = fs::read_to_string(shop.join("Cargo.toml")).unwrap();
    fs::write(
        shop.join("Cargo.toml"),
        manifest.replace("[dependencies]\n", &dependencies),
    )
    .unwrap();
    // Use the dependency versions that are already compiled instead of the newest.
    fs::copy(root().join("Cargo.lock"), shop.join("Cargo.lock")).unwrap();

    let mut ring = ProcessCluster::start(3, 3).await;
    let program = block(&readme, "rust,no_run").replace("127.0.0.1:7700", &ring.endpoints()[0]);
    assert!(program.contains(&ring.endpoints()[0]), "{program}");
    fs::write(shop.join("src/main.rs"), program).unwrap();
    let printed = output(&mut user.command("cargo", &["run", "--quiet"]));
    let mut lines: Vec<&str> = printed.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["onion", "potato"]);
    let binary = client(&ring).await.get("cart:alice").await.unwrap();
    assert_eq!(binary.single().unwrap(), "potato, onion");
    ring.stop("all").await.unwrap();
}
