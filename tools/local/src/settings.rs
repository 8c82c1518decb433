//! Settings of a local ring, and lookup of the workspace's binaries.

use std::{
    net::Ipv4Addr,
    path::{Path, PathBuf},
    time::Duration,
};

use crate::{error::Error, layout::RequestedLayout};

/// Settings of a local ring. All except the layout may change between starts.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Directory for data, logs and `ring.json`.
    pub dir: PathBuf,
    /// The requested layout. It must match the ring stored in `dir`, if there is one.
    pub layout: RequestedLayout,
    /// Path of the `dynamo-node` binary; see [`find_binary`].
    pub node_binary: PathBuf,
    /// First port of the ring's port block. `None` uses the stored port, or else the first free block.
    pub port_base: Option<u16>,
    /// Default read quorum R. `None` means a majority of N.
    pub read_quorum: Option<u32>,
    /// Default write quorum W. `None` means a majority of N.
    pub write_quorum: Option<u32>,
    /// Value of the nodes' `--durability` flag, such as `every` or `interval`. `None` uses the node's
    /// default.
    pub durability: Option<String>,
    /// Request threads per node. `None` divides the machine's CPUs among the nodes.
    pub threads: Option<usize>,
    /// Enables TLS. The nodes then serve only clients that use
    /// [`LocalRing::credentials`](crate::LocalRing::credentials).
    pub tls: bool,
    /// Makes the client, admin and HTTP ports listen on all interfaces instead of only loopback.
    pub expose: bool,
    /// Additional command-line flags for every node.
    pub options: Vec<String>,
    /// Network location of each node, by index. Nodes without an entry run on loopback.
    pub locations: Vec<NetworkLocation>,
    /// Log filter of the nodes.
    pub log_level: String,
    /// Timeout for all nodes to become ready. Startup normally takes a second or two.
    pub ready_timeout: Duration,
    /// Callback that receives progress messages, one line at a time.
    pub progress: fn(&str),
}

/// The network location of a node, such as its own network namespace.
#[derive(Debug, Clone)]
pub struct NetworkLocation {
    /// The IP address that the node listens on and advertises, for example in its own network namespace.
    pub ip: Ipv4Addr,
    /// A command prefix that runs the node's binary in its network, such as `ip netns exec NAME`. The binary
    /// must keep the command's process id.
    pub command_prefix: Vec<String>,
}

impl NetworkLocation {
    /// The default network location of a node: 127.0.0.1, without a command prefix.
    pub(crate) const LOOPBACK: Self = Self {
        ip: Ipv4Addr::LOCALHOST,
        command_prefix: Vec::new(),
    };
}

impl Settings {
    /// Returns the default layout and settings.
    pub fn new(dir: impl Into<PathBuf>, node_binary: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            layout: RequestedLayout::default(),
            node_binary: node_binary.into(),
            port_base: None,
            read_quorum: None,
            write_quorum: None,
            durability: None,
            threads: None,
            tls: false,
            expose: false,
            options: Vec::new(),
            locations: Vec::new(),
            log_level: "info".to_owned(),
            ready_timeout: Duration::from_mins(1),
            progress: |_| {},
        }
    }
}

/// Finds one of the workspace's binaries. Searches `dir` if given; otherwise the directory of the running
/// executable and then its parent, which is needed for tests.
///
/// # Errors
/// If the binary is not found. The message names the command that builds it.
pub fn find_binary(name: &str, dir: Option<&Path>) -> Result<PathBuf, Error> {
    let executable = std::env::current_exe().map_err(Error::process("find", "the running executable"))?;
    let dirs: Vec<&Path> = match dir {
        Some(dir) => vec![dir],
        None => executable.ancestors().skip(1).take(2).collect(),
    };
    let binary = dirs.iter().map(|dir| dir.join(name)).find(|path| path.is_file());
    let searched = dirs
        .iter()
        .map(|dir| dir.display().to_string())
        .collect::<Vec<_>>()
        .join(" and ");
    binary.ok_or_else(|| Error::BinaryNotFound {
        name: name.to_owned(),
        directories: searched,
    })
}
