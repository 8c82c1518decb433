//! Reads a key's record together with a write's receipt, from the local replica or from a peer.

use std::{sync::Arc, time::Duration};

use dynamo_core::{
    conditional::{Ballot, Preempted, Promise},
    coordinator::{FailureKind, ReplicaFailure, ReplicaRead},
    types::MemberId,
    version::WriteId,
};
use dynamo_storage::DataKey;

use crate::{
    cluster::{ActiveRings, peers::KnownRecord},
    coordinator::{Coordinator, UNKNOWN_ADDRESS},
    replica::{LocalReplica, ReadIfChanged, Searcher},
};

/// The parameters that the reads of one request share.
pub(in crate::coordinator) struct ReceiptReader {
    replica: Arc<LocalReplica>,
    rings: Arc<ActiveRings>,
    key: DataKey,
    ballot: Option<Ballot>,
    write_id: Option<WriteId>,
    /// The local record, so that replicas with an identical record need not send it.
    known: Option<KnownRecord>,
}

impl ReceiptReader {
    /// Prepares reads of `key`. With a `ballot`, each replica first promises it.
    pub(in crate::coordinator) fn new(
        coordinator: &Coordinator,
        rings: &Arc<ActiveRings>,
        key: &DataKey,
        ballot: Option<Ballot>,
        write_id: Option<WriteId>,
    ) -> Arc<Self> {
        let cached = coordinator.replica.read_cached(key);
        let known = cached.and_then(|(read, digest)| digest.zip(read.state));
        Arc::new(Self {
            replica: Arc::clone(&coordinator.replica),
            rings: Arc::clone(rings),
            key: key.clone(),
            ballot,
            write_id,
            known: known.map(|(digest, state)| KnownRecord { digest, state }),
        })
    }

    /// Reads from `member`. The `timeout` applies only to a peer.
    pub(in crate::coordinator) async fn read(
        &self,
        member: &MemberId,
        timeout: Duration,
    ) -> Result<Result<Promise, Preempted>, ReplicaFailure> {
        let (cluster, known) = (&self.replica.cluster, self.known.as_ref());
        if member != self.rings.me() {
            let to = self
                .rings
                .stamp_header(cluster.membership.destination(member).ok_or(UNKNOWN_ADDRESS)?);
            let read =
                cluster
                    .peers
                    .read_with_receipt(&to, &self.key, known, self.ballot, self.write_id, timeout);
            return read.await;
        }
        let digest = known.map(|known| known.digest);
        let result = self
            .replica
            .read_with_receipt(&self.key, digest, self.ballot, self.write_id, Searcher::Local)
            .await;
        let result = result.map_err(|failure| {
            tracing::debug!(key_hash = %self.key.hash(), error = failure.message, "the local read failed");
            ReplicaFailure {
                sent: false,
                kind: FailureKind::Storage,
            }
        })?;
        Ok(result.map(|(read, lookup)| {
            let read = match read {
                ReadIfChanged::Changed(read) => read,
                ReadIfChanged::Unchanged { suspect } => {
                    let state = known.map(|known| known.state.clone());
                    ReplicaRead { state, suspect }
                }
            };
            Promise { read, lookup }
        }))
    }
}
