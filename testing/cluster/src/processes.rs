//! Clusters of `dynamo-node` processes, run by [`LocalRing`].

use std::{
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    ops::{Deref, DerefMut},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};

use dynamo_client::Client;
use dynamo_local::{Addresses, LocalRing, ProcessState, Settings, find_binary, regions};
use dynamo_test_support::{deadline, reserve_ports, until, until_ok};
use tempfile::TempDir;
use tokio::sync::{Mutex, MutexGuard};

/// A running [`LocalRing`] with reserved ports and a temporary directory. Dropping it kills the nodes, and
/// deletes the directory unless the test has failed.
pub struct ProcessCluster {
    // Declared first, so that the nodes are killed before their files are deleted.
    ring: LocalRing,
    dir: Arc<ClusterDir>,
}

struct ClusterDir(TempDir);

impl Drop for ClusterDir {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.disable_cleanup(true);
            println!(
                "the nodes' logs and files are kept in {}",
                self.0.path().display()
            );
        }
    }
}

impl ProcessCluster {
    /// Starts the nodes with their default settings, and waits until they are ready and reach each other.
    pub async fn start(nodes: u32, zones: u32) -> Self {
        Self::start_with(nodes, zones, |_| ()).await
    }

    /// Like [`Self::start`], with the settings changed by `configure`.
    pub async fn start_with(nodes: u32, zones: u32, configure: impl FnOnce(&mut Settings)) -> Self {
        let dir = Arc::new(ClusterDir(temp_dir()));
        let mut settings = ring_settings(&dir.0.path().join("ring"), nodes, zones);
        configure(&mut settings);
        let ring = LocalRing::start(settings).await.unwrap();
        Self { ring, dir }
    }

    /// Starts `count` linked regions, each with `nodes` nodes in one zone.
    pub async fn start_regions(count: u16, nodes: u32, configure: impl FnOnce(&mut Settings)) -> Vec<Self> {
        let dir = Arc::new(ClusterDir(temp_dir()));
        let mut settings = settings_without_ports(&dir.0.path().join("regions"), nodes, 1);
        settings.port_base = Some(reserve_ring_ports(count, nodes));
        configure(&mut settings);
        let rings = regions::start(settings, count.into()).await.unwrap();
        let cluster = |ring| Self {
            ring,
            dir: Arc::clone(&dir),
        };
        rings.into_iter().map(cluster).collect()
    }

    /// Returns a directory for the test's own files, which is deleted with the cluster.
    pub fn scratch_dir(&self) -> &Path {
        self.dir.0.path()
    }
}

impl Deref for ProcessCluster {
    type Target = LocalRing;

    fn deref(&self) -> &LocalRing {
        &self.ring
    }
}

impl DerefMut for ProcessCluster {
    fn deref_mut(&mut self) -> &mut LocalRing {
        &mut self.ring
    }
}

/// Returns the settings of a [`ProcessCluster`], for tests of [`LocalRing::start`] itself.
pub fn ring_settings(dir: &Path, nodes: u32, zones: u32) -> Settings {
    Settings {
        port_base: Some(reserve_ring_ports(1, nodes)),
        ..settings_without_ports(dir, nodes, zones)
    }
}

fn settings_without_ports(dir: &Path, nodes: u32, zones: u32) -> Settings {
    let mut settings = Settings::new(dir, binary("dynamo-node"));
    settings.layout.nodes = Some(nodes);
    settings.layout.zones = Some(zones);
    settings.ready_timeout = deadline();
    settings
}

/// Reserves the ports of `regions` rings with `nodes` nodes each, and returns the port base.
pub fn reserve_ring_ports(regions: u16, nodes: u32) -> u16 {
    // A node has ten ports, and a region starts at a multiple of 100.
    reserve_ports(regions * (10 * nodes as u16).next_multiple_of(100))
}

/// Makes the nodes of a [`ProcessCluster`] read `yaml` as their configuration file.
pub fn set_node_config(settings: &mut Settings, yaml: &str) {
    let file = settings.dir.with_file_name("node.yaml");
    std::fs::write(&file, yaml).unwrap();
    let flags = ["--config".to_owned(), file.display().to_string()];
    settings.options.extend(flags);
}

/// Returns the path of one of the workspace's binaries. Cargo builds only the binaries of the test's own
/// package for it. Any other binary comes from the directory `DYNAMO_BINARIES` if that is set, and otherwise
/// from the directory of the package's binaries, where a plain `cargo test` puts it.
pub fn binary(name: &str) -> PathBuf {
    const PREFIX: &str = "CARGO_BIN_EXE_";
    if let Some(path) = std::env::var_os(format!("{PREFIX}{name}")) {
        return path.into();
    }
    let output_dir = || {
        let (_, path) = std::env::vars_os().find(|(key, _)| key.to_string_lossy().starts_with(PREFIX))?;
        Some(Path::new(&path).parent()?.to_owned())
    };
    let dir = std::env::var_os("DYNAMO_BINARIES")
        .map(PathBuf::from)
        .or_else(output_dir);
    find_binary(name, dir.as_deref()).unwrap_or_else(|error| panic!("{error}"))
}

/// A node process that belongs to no [`ProcessCluster`]. Dropping it kills the process. Needs Linux.
pub struct StandaloneNode(Child);

impl StandaloneNode {
    /// Starts a node with the additional flags `options`, and waits until its admin port accepts connections.
    /// `command_prefix` is as in [`dynamo_local::NetworkLocation`].
    pub async fn start(
        command_prefix: &[String],
        addresses: Addresses,
        data: &Path,
        options: &[String],
    ) -> Self {
        // The process is killed when this thread exits, even if the test is killed.
        let child = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "--"])
            .args(command_prefix)
            .arg(binary("dynamo-node"))
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| !name.to_string_lossy().starts_with("DYNAMO_")))
            .arg("--data-dir")
            .arg(data)
            .args(["--advertise-host", &addresses.peer.ip().to_string()])
            .args(["--client-listen", &addresses.client.to_string()])
            .args(["--peer-listen", &addresses.peer.to_string()])
            .args(["--admin-listen", &addresses.admin.to_string()])
            .args(["--http-listen", &addresses.http.to_string()])
            .args(["--log-level", "error"])
            .args(options)
            .stdin(Stdio::null())
            .spawn();
        let mut node = Self(child.unwrap());
        until("the standalone node listens", async || {
            assert_eq!(node.0.try_wait().unwrap(), None, "the standalone node has exited");
            tokio::net::TcpStream::connect(addresses.admin).await.is_ok()
        })
        .await;
        node
    }
}

impl Drop for StandaloneNode {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Serializes tests that `cargo test` runs as threads of one process. Concurrent clusters would compete for
/// CPU and make clients miss their deadlines. With nextest, a test group has this effect.
pub async fn lock_exclusive() -> MutexGuard<'static, ()> {
    static EXCLUSIVE: Mutex<()> = Mutex::const_new(());
    EXCLUSIVE.lock().await
}

/// Returns a temporary directory that is deleted on drop.
pub fn temp_dir() -> TempDir {
    TempDir::with_prefix("dynamo-local-test.").unwrap()
}

/// Connects a client to the ring, with the deadline that the guarantees are stated for.
pub async fn client(ring: &LocalRing) -> Client {
    let mut builder = Client::builder()
        .endpoints(ring.endpoints())
        .deadline(Duration::from_secs(2));
    if let Some(credentials_dir) = ring.credentials() {
        builder = builder.credentials(credentials_dir);
    }
    builder.connect().await.unwrap()
}

/// Waits until no node holds a hint. Call this before verifying data after a fault, because a quorum read may
/// miss a write that used a sloppy quorum until its hint is delivered.
pub async fn wait_for_hint_delivery(ring: &LocalRing) {
    until_ok("all hints are delivered", async || {
        for node in ring.nodes() {
            let hints = ring.status(node.member()).await?.hints;
            if hints > 0 {
                return Err(format!("{} has {hints} hints", node.member()));
            }
        }
        Ok(())
    })
    .await;
}

/// Returns the peak RSS of the node with this index, in KiB.
pub fn peak_kib(ring: &LocalRing, index: usize) -> u64 {
    let node = &ring.nodes()[index];
    let ProcessState::Running { pid } = node.process_state() else {
        panic!("{} is not running", node.member())
    };
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmHWM:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Sends a GET request to a node process and returns the response body. Blocks the thread.
pub fn http_get(address: SocketAddr, path: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(deadline())).unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}
