//! Runs a Dynamo cluster of `dynamo-node` processes with `dynamo-local`.

use std::{
    fmt::Write as _,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context as _, Error, Result, bail};
use dynamo_local::{LocalRing, NetworkLocation, ProcessState, RequestedLayout, Settings, find_binary};
use dynamo_proto::admin::{Bucket, SetBucketRequest, bucket};
use futures::{FutureExt as _, future::BoxFuture};

use crate::{
    system::{Background, Conflict, Durability, Servers, SystemConfig, Target},
    target::{self, dynamo::Contexts},
    volume::{NetworkVolume, Volume, VolumeLatency},
};

/// The bucket that holds the benchmark's records.
pub(crate) const BUCKET: &str = "kvbench";

/// The node settings that have no counterpart in other stores.
#[derive(Debug, Clone)]
pub(crate) struct NodeOptions {
    /// `None` uses the `dynamo-node` next to `kvbench`.
    pub(crate) binary: Option<PathBuf>,
    /// Size of the record and block caches in MiB. `None` uses the node's default.
    pub(crate) cache_mib: Option<u32>,
    pub(crate) latency: VolumeLatency,
}

struct DynamoServers {
    ring: LocalRing,
    shape: SystemConfig,
    guarantee: String,
    contexts: Arc<Contexts>,
    /// `None` if the nodes were started for the local disk only.
    volume: Option<NetworkVolume>,
}

pub(crate) async fn start(dir: &Path, shape: SystemConfig, node: &NodeOptions) -> Result<Box<dyn Servers>> {
    let binary = match &node.binary {
        Some(binary) => binary
            .canonicalize()
            .with_context(|| format!("cannot find the node binary {}", binary.display()))?,
        None => find_binary("dynamo-node", None)?,
    };
    let volume = match shape.volume {
        Volume::Local => None,
        Volume::Network => Some(NetworkVolume::create(dir, node.latency)?),
    };
    let location = NetworkLocation {
        ip: Ipv4Addr::LOCALHOST,
        command_prefix: volume
            .as_ref()
            .map(NetworkVolume::command_prefix)
            .unwrap_or_default(),
    };
    let durability = match shape.durability {
        Durability::Written => "interval",
        Durability::Synced => "every",
        Durability::OneOfN => "one-of-n",
        Durability::Buffered => "buffered",
    };
    let settings = Settings {
        durability: Some(durability.to_owned()),
        options: config_flags(dir, shape.background, node.cache_mib)?,
        layout: RequestedLayout {
            nodes: Some(u32::from(shape.nodes)),
            ..RequestedLayout::default()
        },
        locations: vec![location; usize::from(shape.nodes)],
        tls: shape.tls,
        threads: shape.threads.map(usize::from),
        log_level: "warn".to_owned(),
        ..Settings::new(dir.join("ring"), binary)
    };
    let ring = LocalRing::start(settings).await;
    let ring = ring.context("cannot start the Dynamo nodes")?;
    set_bucket(&ring, shape.conflict).await?;
    Ok(Box::new(DynamoServers {
        guarantee: guarantee(&ring, shape),
        ring,
        shape,
        contexts: Arc::default(),
        volume,
    }))
}

/// Writes a configuration file for the settings that have no flag, and returns the flags that load it.
fn config_flags(dir: &Path, background: Background, cache_mib: Option<u32>) -> Result<Vec<String>> {
    let mut text = String::new();
    if background == Background::Free {
        text.push_str("background:\n  operationsPerSMax: 1000000\n  p99TargetMs: 30000\n");
    }
    if let Some(mib) = cache_mib {
        writeln!(text, "limits:\n  blockCacheBytes: {}", u64::from(mib) << 20)?;
    }
    if text.is_empty() {
        return Ok(Vec::new());
    }
    let path = dir.join("node.yaml");
    std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(vec!["--config".to_owned(), path.display().to_string()])
}

fn guarantee(ring: &LocalRing, shape: SystemConfig) -> String {
    let (factor, (r, w)) = (ring.layout().factor, ring.quorums());
    let durability = match shape.durability {
        Durability::Written => "in the logs, synced every second; survives kill -9",
        Durability::Synced => "synced, many writes per sync",
        Durability::OneOfN => "synced on the coordinator, written to the other replicas' logs",
        Durability::Buffered => {
            "in memory, written and synced every second; a killed process loses that second"
        }
    };
    let conflict = match shape.conflict {
        Conflict::Lww => "the last write wins",
        Conflict::Siblings => "siblings are kept",
    };
    let volume = match shape.volume {
        Volume::Local => "",
        Volume::Network => "; simulated network volume",
    };
    format!("N={factor} R={r} W={w}; {durability}; {conflict}{volume}")
}

/// Sets the bucket policy on every node, so that the benchmark need not wait for it to propagate.
async fn set_bucket(ring: &LocalRing, conflict: Conflict) -> Result<()> {
    let conflict = match conflict {
        Conflict::Lww => bucket::Conflict::Lww,
        Conflict::Siblings => bucket::Conflict::Siblings,
    };
    let mut policy = Bucket {
        name: BUCKET.to_owned(),
        ..Bucket::default()
    };
    policy.set_conflict(conflict);
    for node in ring.nodes() {
        let error_context = || format!("cannot set the bucket {BUCKET} on {}", node.member());
        let admin = ring.admin(node).await;
        let mut admin = admin.map_err(Error::msg).with_context(error_context)?;
        let bucket = Some(policy.clone());
        admin
            .set_bucket(SetBucketRequest { bucket, limits: None })
            .await
            .with_context(error_context)?;
    }
    Ok(())
}

/// Returns the member name of the node with the given index.
fn member(index: usize) -> String {
    format!("node-{}", index + 1)
}

impl Servers for DynamoServers {
    fn pids(&self) -> Vec<u32> {
        let pid = |node: &dynamo_local::Node| match node.process_state() {
            ProcessState::Running { pid } | ProcessState::Paused { pid } => Some(pid),
            ProcessState::Stopped => None,
        };
        self.ring.nodes().iter().filter_map(pid).collect()
    }

    fn connect(&self) -> BoxFuture<'_, Result<Arc<dyn Target>>> {
        let contexts = Arc::clone(&self.contexts);
        target::dynamo::connect(
            self.ring.endpoints(),
            self.ring.credentials(),
            self.shape,
            contexts,
        )
        .boxed()
    }

    fn connect_to(&self, index: usize) -> BoxFuture<'_, Result<Arc<dyn Target>>> {
        async move {
            let node = self.ring.nodes().get(index).context("there is no such node")?;
            let endpoint = node.addresses().client.to_string();
            let contexts = Arc::clone(&self.contexts);
            target::dynamo::connect_to(endpoint, self.ring.credentials(), self.shape, contexts).await
        }
        .boxed()
    }

    fn kill(&mut self, index: usize) -> BoxFuture<'_, Result<()>> {
        async move { self.ring.kill(&member(index)).await.context("cannot kill a node") }.boxed()
    }

    fn restart(&mut self, index: usize) -> Result<()> {
        self.ring.launch(&member(index)).context("cannot restart a node")
    }

    fn set_volume(&self, volume: Volume) -> Result<()> {
        match (&self.volume, volume) {
            (Some(simulated), _) => simulated.set_enabled(volume == Volume::Network),
            (None, Volume::Local) => Ok(()),
            (None, Volume::Network) => bail!("the nodes were started without the simulated network volume"),
        }
    }

    fn guarantee(&self) -> &str {
        &self.guarantee
    }

    fn stop(mut self: Box<Self>) -> BoxFuture<'static, Result<()>> {
        async move {
            self.ring
                .stop("all")
                .await
                .context("cannot stop the Dynamo nodes")
        }
        .boxed()
    }
}
