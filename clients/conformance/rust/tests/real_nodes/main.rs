//! Tests of the Rust client against real node processes.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

mod calls;
mod conditional;
mod readme;

use std::time::{Duration, Instant};

use dynamo_client::{Client, Conflict};
use dynamo_local::{LocalRing, Settings, find_binary};
use tempfile::TempDir;
use tokio::sync::{Mutex, MutexGuard};

/// The deadline of every call and of every wait.
const TIMEOUT: Duration = Duration::from_mins(2);

/// Three nodes in a temporary directory, and a client with generous timeouts.
struct Cluster {
    ring: LocalRing,
    client: Client,
    _directory: TempDir,
    _exclusive: MutexGuard<'static, ()>,
}

impl Cluster {
    /// Waits until no other test runs a cluster, because clusters compete for CPU time.
    async fn start() -> Self {
        static EXCLUSIVE: Mutex<()> = Mutex::const_new(());
        let exclusive = EXCLUSIVE.lock().await;
        let directory = tempfile::tempdir().unwrap();
        let mut settings = Settings::new(directory.path(), find_binary("dynamo-node", None).unwrap());
        settings.layout.nodes = Some(3);
        settings.layout.zones = Some(3);
        let ring = LocalRing::start(settings).await.unwrap();
        let builder = Client::builder()
            .endpoints(ring.endpoints())
            .connect_timeout(Duration::from_secs(5))
            .keepalive(Duration::from_secs(10), Duration::from_secs(10))
            .attempt_timeout(Duration::from_secs(5))
            .deadline(TIMEOUT);
        Self {
            client: builder.connect().await.unwrap(),
            ring,
            _directory: directory,
            _exclusive: exclusive,
        }
    }

    async fn bucket(&self, name: &str, conflict: Conflict) -> Client {
        let bucket = self.client.with_bucket(name);
        bucket.ensure_bucket(conflict, None).await.unwrap();
        bucket
    }

    async fn stop(mut self) {
        self.ring.kill("all").await.unwrap();
    }
}

async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !condition().await {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting until {description}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns the expiry of a key's only value, plain or CRDT, in Unix milliseconds.
async fn expiry(bucket: &Client, key: &str) -> Option<u64> {
    let options = dynamo_client::ReadOptions::default();
    let (found, crdt_expiry) = bucket.batch_get_until([key], &options).await.remove(0).unwrap();
    crdt_expiry.or(found.versions.first().and_then(|version| version.expires_at_ms))
}
