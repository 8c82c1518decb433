//! Command-line arguments of `dynamo-local`.

use std::{
    fs::Permissions,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use clap::{Parser, ValueEnum};
use dynamo_local::{Layout, RequestedLayout, Settings, regions};
use tempfile::TempDir;

/// Starts a small Dynamo cluster on this machine's loopback interface, for trying Dynamo out.
///
/// Data is kept in a directory that is printed at startup and reused by the next start. Ctrl-C stops all
/// nodes.
#[derive(Debug, Parser)]
#[command(name = "dynamo-local", version, after_help = EXAMPLES)]
pub(crate) struct Cli {
    /// Number of nodes, 1..=64 [default: 6, or 3 in each region]
    #[arg(long, value_name = "COUNT")]
    nodes: Option<u32>,
    /// Number of zones; nodes are assigned round-robin [default: 3, or fewer with fewer nodes]
    #[arg(long, value_name = "COUNT")]
    zones: Option<u32>,
    /// Start this many linked regions, 2..=5, named eu, us, ap, sa and af; implies --tls
    ///
    /// Each region is a cluster with its own subdirectory, ports and credentials, and the other options apply
    /// to each region. The tour and COMMAND use eu. COMMAND also gets every region's variables, such as
    /// DYNAMO_US_ENDPOINT, DYNAMO_US_ADMIN and DYNAMO_US_CREDENTIALS.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(2..=5))]
    pub(crate) regions: Option<u8>,
    /// N: number of replicas of every key [default: 3, or fewer with fewer nodes]
    #[arg(long, value_name = "N")]
    factor: Option<u32>,
    /// Q: number of partitions of the ring, a power of two [default: 256]
    #[arg(long, value_name = "Q")]
    partitions: Option<u32>,
    /// R: responses that a get needs, unless the request or bucket sets it [default: a majority of N]
    #[arg(long, value_name = "R")]
    read_quorum: Option<u32>,
    /// W: acknowledgements that a put needs, unless the request or bucket sets it [default: a majority of N]
    #[arg(long, value_name = "W")]
    write_quorum: Option<u32>,
    /// When a replica acknowledges a write [default: every]
    #[arg(long)]
    durability: Option<Durability>,
    /// Enable TLS, and serve only clients that use the credentials printed at startup
    #[arg(long)]
    tls: bool,
    /// Listen on all interfaces instead of only loopback, as required in a container
    ///
    /// Without --tls, anyone who can reach this machine can then read, write and administer the ring.
    #[arg(long)]
    expose: bool,
    /// Allow web pages from this origin to use the HTTP API, such as `http://localhost:5173`; repeatable
    #[arg(long, value_name = "ORIGIN")]
    cors_origin: Vec<String>,
    /// First port [default: the first free block from 7700]
    ///
    /// Each node uses four consecutive ports. Node 1 starts at PORT, node 2 at PORT + 10, and so on.
    /// With --regions, each node uses five, a region's load balancer uses its first port + 5, and the next
    /// region starts at the next multiple of 100.
    #[arg(long, value_name = "PORT")]
    port_base: Option<u16>,
    /// Directory for data and logs [default: in ~/.local/share/dynamo-kubernetes/local]
    ///
    /// By default, each combination of node count, zone count and region count has its own directory.
    #[arg(long, value_name = "DIR", conflicts_with = "temporary")]
    data: Option<PathBuf>,
    /// Keep the data in a temporary directory that is removed on exit
    #[arg(long)]
    temporary: bool,
    /// Log filter of the nodes: a level, or `target=level,...`
    #[arg(long, default_value = "info", value_name = "LEVEL")]
    log_level: String,
    /// Directory of the dynamo-node and dynamoctl binaries [default: the directory of dynamo-local]
    #[arg(long, value_name = "DIR")]
    pub(crate) programs: Option<PathBuf>,
    /// Run the guided tour non-interactively, then stop; the exit code is 0 only if every step succeeded
    #[arg(long)]
    pub(crate) tour: bool,
    /// Run this command with DYNAMO_ENDPOINT and DYNAMO_ADMIN set, then stop with its exit code
    #[arg(last = true, value_name = "COMMAND", conflicts_with = "tour")]
    pub(crate) command: Vec<String>,
}

const EXAMPLES: &str = "\
Examples:
  dynamo-local                                      # 6 nodes in 3 zones; type `help` for the commands
  dynamo-local --nodes 4 --zones 2 --data /tmp/ring
  dynamo-local --regions 2                          # the regions eu and us, with 3 nodes each
  dynamo-local --temporary --tour
  dynamo-local --temporary -- dynamoctl bench-lite";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Durability {
    /// After the write is synced to disk
    Every,
    /// After the write is in the write-ahead log, which is synced every second
    Interval,
    /// The node that coordinates the write syncs it; the other replicas behave as with `interval`
    OneOfN,
    /// After the write is in a memory buffer, which is written to the log and synced every second
    Buffered,
}

/// The directory for a ring's data and logs.
#[derive(Debug)]
pub(crate) enum DataDir {
    Persistent(PathBuf),
    Temporary(TempDir),
}

/// An error in choosing the data directory.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DataDirError {
    #[error(
        "cannot choose a directory for the data: HOME is not set; pass one with --data (make run: DATA=...)"
    )]
    NoHome,
    #[error("cannot create a temporary directory: {0}")]
    Temporary(std::io::Error),
    #[error(transparent)]
    Layout(#[from] dynamo_local::LayoutError),
}

impl Cli {
    /// Returns the requested directory, or the default directory for this number of nodes, zones and regions.
    pub(crate) fn data_dir(&self) -> Result<DataDir, DataDirError> {
        if self.temporary {
            let dir = tempfile::Builder::new()
                .prefix("dynamo-local.")
                .permissions(Permissions::from_mode(0o700))
                .tempdir();
            return dir.map(DataDir::Temporary).map_err(DataDirError::Temporary);
        }
        if let Some(dir) = &self.data {
            return Ok(DataDir::Persistent(dir.clone()));
        }
        // Each layout has its own directory, so that `make run` and `make run ZONES=2 NODES=4` both keep
        // their data.
        let mut layout = self.requested_layout();
        layout.nodes = layout.nodes.or(self.regions.map(|_| regions::NODES_DEFAULT));
        let Layout { nodes, zones, .. } = layout.to_layout()?;
        let prefix = self.regions.map_or_default(|count| format!("{count}-regions-"));
        let dir = data_home().ok_or(DataDirError::NoHome)?;
        Ok(DataDir::Persistent(dir.join(format!(
            "dynamo-kubernetes/local/{prefix}{nodes}-nodes-{zones}-zones"
        ))))
    }

    pub(crate) fn settings(&self, dir: &Path, node_binary: PathBuf) -> Settings {
        let durability = self
            .durability
            .and_then(|mode| Some(mode.to_possible_value()?.get_name().to_owned()));
        Settings {
            layout: self.requested_layout(),
            port_base: self.port_base,
            read_quorum: self.read_quorum,
            write_quorum: self.write_quorum,
            durability,
            tls: self.tls,
            expose: self.expose,
            log_level: self.log_level.clone(),
            options: self
                .cors_origin
                .iter()
                .map(|origin| format!("--cors-origin={origin}"))
                .collect(),
            ..Settings::new(dir, node_binary)
        }
    }

    fn requested_layout(&self) -> RequestedLayout {
        let Self {
            nodes,
            zones,
            factor,
            partitions,
            ..
        } = *self;
        RequestedLayout {
            nodes,
            zones,
            factor,
            partitions,
        }
    }
}

impl DataDir {
    pub(crate) fn dir(&self) -> &Path {
        match self {
            Self::Persistent(dir) => dir,
            Self::Temporary(dir) => dir.path(),
        }
    }
}

fn data_home() -> Option<PathBuf> {
    let absolute = |name: &str| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    absolute("XDG_DATA_HOME").or_else(|| Some(absolute("HOME")?.join(".local/share")))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn each_layout_has_its_own_data_directory() {
        let data_dir = |args: &[&str]| {
            let cli = Cli::try_parse_from([&["dynamo-local"], args].concat()).unwrap();
            cli.data_dir()
                .map(|data_dir| data_dir.dir().display().to_string())
        };
        assert!(
            data_dir(&[])
                .unwrap()
                .ends_with("/dynamo-kubernetes/local/6-nodes-3-zones")
        );
        assert!(
            data_dir(&["--nodes", "4", "--zones", "2"])
                .unwrap()
                .ends_with("/4-nodes-2-zones")
        );
        assert!(
            data_dir(&["--regions", "2"])
                .unwrap()
                .ends_with("/2-regions-3-nodes-3-zones")
        );
        assert_eq!(data_dir(&["--data", "/x/y"]).unwrap(), "/x/y");
        assert!(matches!(
            data_dir(&["--zones", "9"]),
            Err(DataDirError::Layout(_))
        ));
    }

    #[test]
    fn arguments_after_double_dash_are_parsed_as_command() {
        let cli = Cli::try_parse_from([
            "dynamo-local",
            "--temporary",
            "--",
            "dynamoctl",
            "ring",
            "-o",
            "json",
        ]);
        assert_eq!(cli.unwrap().command, ["dynamoctl", "ring", "-o", "json"]);
        assert!(Cli::try_parse_from(["dynamo-local", "--tour", "--", "true"]).is_err());
    }
}
