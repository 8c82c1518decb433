//! Tests for users without a checkout: installing the binaries from a git repository, from packaged crates or
//! from the archive, and building an application on `dynamo-client`. Each test starts in an empty directory,
//! without cmake, Maven or `protoc`, and runs the result against a real ring. Only the node needs a C++ compiler.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a panic fails the test")]

use std::{
    env, fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    process::Command,
};

use dynamo_test_cluster::{ProcessCluster, client, lock_exclusive, reserve_ring_ports, temp_dir};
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
        // Cargo has one directory per package.
        for entry in fs::read_dir(self.cache_dir.join("target/debug/build")).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy();
            if name.contains("dynamo") || name.contains("shop") {
                fs::remove_dir_all(&path).unwrap();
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

    /// Starts a local cluster from the binaries in `bin` twice, and checks that it keeps a value. Returns the
    /// cluster's data directory.
    fn use_local_cluster(&self, bin: &Path) -> PathBuf {
        let data = self.work_dir.path().join("data");
        let port = reserve_ring_ports(1, 6).to_string();
        let dynamoctl = |args: &[&str]| {
            let mut command = self.command(bin.join("dynamo-local"), &["--port-base", &port, "--data"]);
            output(command.arg(&data).arg("--").arg(bin.join("dynamoctl")).args(args))
        };
        dynamoctl(&["put", "cart", "potato"]);
        assert!(dynamoctl(&["get", "cart", "--raw"]).contains("potato"));
        data
    }
}

/// Returns the contents of the files named `name` below `dir`.
fn read_all(dir: &Path, name: &str) -> String {
    let read = |path: PathBuf| match path {
        _ if path.is_dir() => read_all(&path, name),
        _ if path.ends_with(name) => fs::read_to_string(path).unwrap(),
        _ => String::new(),
    };
    let entries = fs::read_dir(dir).unwrap();
    entries.map(|entry| read(entry.unwrap().path())).collect()
}

/// Returns the shared libraries that the dynamic linker loads for a binary, with their paths.
fn loaded_libraries(user: &UserEnvironment, binary: &Path) -> String {
    output(user.command(binary, &[]).env("LD_TRACE_LOADED_OBJECTS", "1"))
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

/// Runs the command of the installation guide. The first run compiles RocksDB, which takes half an hour of CPU
/// time.
#[tokio::test(flavor = "multi_thread")]
async fn cargo_installs_a_local_cluster_with_a_production_node() {
    let _exclusive = lock_exclusive().await;
    let user = UserEnvironment::new();
    let guide = fs::read_to_string(root().join("docs/install.md")).unwrap();
    let line = guide.lines().find(|line| line.starts_with("cargo install "));
    let url = format!("file://{}", user.repository().display());
    let words = line.unwrap().split(' ').skip(1);
    let args: Vec<&str> = words
        .map(|word| if word == "URL" { &url } else { word })
        .collect();
    // The builds of RocksDB and jemalloc need the system's tools, but must not need Maven.
    let maven = user.tools.path().join("mvn");
    fs::write(&maven, "#!/bin/sh\nexit 1\n").unwrap();
    fs::set_permissions(maven, fs::Permissions::from_mode(0o755)).unwrap();
    output(
        user.command("cargo", &args)
            .env("CARGO_INSTALL_ROOT", user.work_dir.path())
            .env("DYNAMO_CACHE", user.cache_dir.join("empty"))
            .env("PATH", format!("{}:/usr/bin:/bin", user.tools.path().display())),
    );

    let bin = user.work_dir.path().join("bin");
    let data = user.use_local_cluster(&bin);
    let rocksdb_logs = read_all(&data, "LOG");
    assert!(
        rocksdb_logs.contains("Fast CRC32 supported: Supported"),
        "{rocksdb_logs}"
    );
    let node = bin.join("dynamo-node");
    assert!(!loaded_libraries(&user, &node).contains("rocksdb"));
    // With this option, jemalloc prints its settings.
    let mut version = user.command(&node, &["--version"]);
    let settings = version.env("MALLOC_CONF", "confirm_conf:true").output().unwrap();
    let settings = String::from_utf8_lossy(&settings.stderr);
    assert!(settings.contains("tcache_max:131072"), "{settings}");
    let mut with_faults = user.command(&node, &["--enable-faults", "--print-config"]);
    assert_eq!(with_faults.output().unwrap().status.code(), Some(2));
}

/// Packs the development build. The `release` tier tests the archive of an optimized release.
#[tokio::test(flavor = "multi_thread")]
async fn unpacked_archive_runs_a_local_cluster() {
    let _exclusive = lock_exclusive().await;
    let user = UserEnvironment::new();
    let dir = user.work_dir.path();
    let archive = dir.join("dynamo.tar.gz");
    let mut pack = Command::new(root().join("scripts/archive"));
    output(pack.arg(&archive).env("QUICK", "1"));
    output(Command::new("tar").arg("-xzf").arg(&archive).arg("-C").arg(dir));

    let bin = dir.join("dynamo/bin");
    user.use_local_cluster(&bin);
    for library in loaded_libraries(&user, &bin.join("dynamo-node")).lines() {
        let is_packed = library.contains(dir.to_str().unwrap());
        assert!(is_packed || !library.contains("rocksdb"), "{library}");
    }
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
    let cart = client(&ring).await.get("cart:alice").await.unwrap();
    assert_eq!(cart.single().unwrap(), "potato, onion");
    ring.stop("all").await.unwrap();
}
