//! The interface of a system under test: local servers and a client for them.

use std::sync::Arc;

use anyhow::{Result, bail};
use bytes::Bytes;
use clap::ValueEnum;
use dynamo_client::Context;
use futures::future::BoxFuture;
use serde::Serialize;

use crate::volume::Volume;

/// A client of running servers, shared by all tasks of a load.
pub(crate) trait Target: Send + Sync {
    /// Overwrites the key's value, with the benchmark's write quorum.
    fn put(&self, key: Bytes, value: Bytes) -> BoxFuture<'_, Result<()>>;

    /// Reads a value with the benchmark's read quorum. Returns `None` if the key does not exist.
    fn get(&self, key: Bytes) -> BoxFuture<'_, Result<Option<Bytes>>>;

    /// Reads a key and writes a value that supersedes exactly the version that was read. The default, for
    /// systems without such an operation, is a get followed by a put.
    fn read_modify_write(&self, key: Bytes, value: Bytes) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.get(key.clone()).await?;
            self.put(key, value).await
        })
    }

    /// Writes a value if the key has exactly the versions that `context` covers, and returns the context of
    /// the write. A conflict is an error.
    fn put_if(&self, _key: Bytes, _value: Bytes, _context: Context) -> BoxFuture<'_, Result<Context>> {
        Box::pin(async { bail!("this system does not support conditional puts") })
    }

    /// Returns the number of hedged requests (requests beyond one per operation), or `None` if the client
    /// does not hedge.
    fn hedges(&self) -> Option<u64> {
        None
    }

    /// Returns the reads since the client connected, or `None` if the system has no siblings.
    fn siblings(&self) -> Option<SiblingCounts> {
        None
    }
}

/// The reads that found a key, and the total number of versions that they returned.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SiblingCounts {
    reads: u64,
    versions: u64,
}

impl SiblingCounts {
    pub(crate) fn record(&mut self, versions: usize) {
        self.reads += 1;
        self.versions += versions as u64;
    }

    /// Returns the reads between `self` and `later`.
    pub(crate) fn until(self, later: Self) -> Self {
        Self {
            reads: later.reads - self.reads,
            versions: later.versions - self.versions,
        }
    }

    /// Returns the mean number of versions per read, or `None` without reads.
    pub(crate) fn mean(self) -> Option<f64> {
        (self.reads > 0).then(|| self.versions as f64 / self.reads as f64)
    }
}

/// When a server acknowledges a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Durability {
    /// Once it is written to the log; survives a killed process, but maybe not a power failure.
    Written,
    /// Once it is synced to the disk.
    Synced,
    /// Once it is synced on the coordinator and written to the other replicas' logs; Dynamo only. Paper:
    /// §6.1.
    OneOfN,
    /// Once it is in memory; it is written to the log and synced every second; Dynamo only.
    Buffered,
}

impl Durability {
    /// Distinguishes `Synced` from `Written`, the only modes of Cassandra. `Kind::check` rejects the rest.
    pub(crate) fn is_synced(self) -> bool {
        self == Self::Synced
    }

    /// Returns true if Cassandra also supports this mode.
    pub(crate) fn is_common(self) -> bool {
        matches!(self, Self::Written | Self::Synced)
    }
}

/// How the coordinator is chosen in Dynamo. Paper: §6.4.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Route {
    /// One of the key's replicas, according to the client's copy of the ring.
    Owner,
    /// The client reads from the replicas directly; writes are routed as with owner.
    Client,
    /// A random node, which forwards if necessary, as behind a load balancer.
    Random,
}

/// How Dynamo resolves concurrent writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Conflict {
    /// The last write wins, as in Cassandra.
    Lww,
    /// Concurrent values are kept as siblings; a put passes the context of the last operation on its key, or
    /// reads the key first if another put is using that context.
    Siblings,
}

/// Throttling of Dynamo's background work: partition transfers, hinted handoff and anti-entropy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Background {
    /// The node's defaults: background work yields to client requests.
    Default,
    /// Unthrottled.
    Free,
}

/// The number and configuration of a system's servers.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct SystemConfig {
    /// Number of server processes. With three, each has a full copy of the data.
    pub(crate) nodes: u16,
    /// When a write is acknowledged.
    pub(crate) durability: Durability,
    /// Dynamo only.
    pub(crate) route: Route,
    /// Dynamo only.
    pub(crate) conflict: Conflict,
    /// Request threads per node; `None` uses the node's share of the CPU cores. Dynamo only.
    pub(crate) threads: Option<u16>,
    /// Dynamo only.
    pub(crate) background: Background,
    /// Whether the servers and the client use TLS. Dynamo only.
    pub(crate) tls: bool,
    /// Dynamo only.
    pub(crate) volume: Volume,
}

impl SystemConfig {
    /// Returns the number of copies of each record.
    pub(crate) fn replicas(self) -> u16 {
        self.nodes.min(3)
    }
}

/// Running servers, which are killed on drop.
pub(crate) trait Servers: Send {
    /// Returns the PIDs of all server processes, whose CPU time and memory are measured.
    fn pids(&self) -> Vec<u32>;

    /// Returns a client for all servers.
    fn connect(&self) -> BoxFuture<'_, Result<Arc<dyn Target>>>;

    /// Returns a client that connects only to the server with the given index, counted from 0.
    fn connect_to(&self, index: usize) -> BoxFuture<'_, Result<Arc<dyn Target>>>;

    /// Kills a server with SIGKILL and waits for it to exit.
    fn kill(&mut self, index: usize) -> BoxFuture<'_, Result<()>>;

    /// Restarts a killed server on its existing files, without waiting for it to be ready.
    fn restart(&mut self, index: usize) -> Result<()>;

    /// Switches the simulated network volume on or off. Servers start on the local disk.
    fn set_volume(&self, volume: Volume) -> Result<()> {
        match volume {
            Volume::Local => Ok(()),
            Volume::Network => bail!("this system does not support the simulated network volume"),
        }
    }

    /// Describes the guarantee of an acknowledged write, for the report.
    fn guarantee(&self) -> &str;

    /// Stops the servers. The caller removes their files.
    fn stop(self: Box<Self>) -> BoxFuture<'static, Result<()>>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sibling_counts_cover_only_the_interval_between_two_samples() {
        let mut counts = SiblingCounts::default();
        counts.record(2);
        let earlier = counts;
        for versions in [1, 1, 3, 7] {
            counts.record(versions);
        }
        let interval = earlier.until(counts);
        assert_eq!((interval.reads, interval.mean()), (4, Some(3.0)));
        assert_eq!(counts.until(counts).mean(), None);
    }
}
