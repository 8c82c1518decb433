//! Tests of the Rust client against real node processes.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

mod calls;
mod conditional;
mod readme;

use std::time::Duration;

use dynamo_client::{Client, Conflict};
use dynamo_test_cluster::{ProcessCluster, lock_exclusive};
use dynamo_test_support::deadline;
use tokio::sync::MutexGuard;

/// Three nodes in a temporary directory, and a client with generous timeouts.
struct Cluster {
    ring: ProcessCluster,
    client: Client,
    _exclusive: MutexGuard<'static, ()>,
}

impl Cluster {
    /// Waits until no other test runs a cluster, because clusters compete for CPU time.
    async fn start() -> Self {
        let exclusive = lock_exclusive().await;
        let ring = ProcessCluster::start(3, 3).await;
        let builder = Client::builder()
            .endpoints(ring.endpoints())
            .connect_timeout(Duration::from_secs(5))
            .keepalive(Duration::from_secs(10), Duration::from_secs(10))
            .attempt_timeout(Duration::from_secs(5))
            .deadline(deadline());
        Self {
            client: builder.connect().await.unwrap(),
            ring,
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

/// Returns the expiry of a key's only value, plain or CRDT, in Unix milliseconds.
async fn expiry(bucket: &Client, key: &str) -> Option<u64> {
    let options = dynamo_client::ReadOptions::default();
    let (found, crdt_expiry) = bucket.batch_get_until([key], &options).await.remove(0).unwrap();
    crdt_expiry.or(found.versions.first().and_then(|version| version.expires_at_ms))
}
