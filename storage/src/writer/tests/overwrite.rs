//! Tests of merges that skip the read of the old record. They need RocksDB's digest cache.

use dynamo_core::{anti_entropy::MerkleTree, types::PartitionId};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;
use crate::{Batch, KeySpace, rocks::RocksOptions, trees::PartitionTrees};

const ALL: ScanLimit = ScanLimit {
    entries: usize::MAX,
    bytes: usize::MAX,
};

struct Replica {
    writer: Writer,
    trees: Arc<PartitionTrees>,
    subject: RocksSubject,
}

impl Replica {
    async fn start(id: u64) -> Self {
        let (subject, trees) = (RocksSubject::create(), PartitionTrees::new());
        let observer = Some(Arc::clone(&trees) as Arc<dyn ChangeObserver>);
        let (store, epochs) = (subject.store.clone(), SharedEpochAllocator::new(epochs(id)));
        let (writer, _) = Writer::start_with(store, epochs, options(Durability::Every), observer).unwrap();
        trees.set_partitions(1, &[PartitionId(0)].into());
        while trees.build_next(&writer, ALL).await.unwrap().is_some() {}
        Self {
            writer,
            trees,
            subject,
        }
    }

    fn state(&self, key: &DataKey) -> KeyState {
        records::read(self.subject.store(), key)
            .unwrap()
            .unwrap_or_default()
    }

    /// Coordinates a write. With `supersedes`, the write has the context of the whole record.
    async fn put(
        &self,
        key: &DataKey,
        value: &'static str,
        supersedes: bool,
    ) -> (KeyState, Option<RecordSummary>) {
        let context = if supersedes {
            self.state(key).seen().clone()
        } else {
            Seen::new()
        };
        let write = self
            .writer
            .prepare(
                key,
                Update {
                    context,
                    ..update(value)
                },
                false,
            )
            .await
            .unwrap();
        let sent = (write.delta.clone(), write.replaced);
        write.committed().await.unwrap();
        sent
    }

    fn receive(&self, key: &DataKey, (delta, replaced): (KeyState, Option<RecordSummary>)) -> PendingReply {
        self.writer
            .submit_overwrite(key, delta, MergeSource::Other, replaced, false)
            .unwrap()
    }

    /// Returns the records, the marks, the listing index and the Merkle tree.
    fn contents(&self) -> ([Vec<(Bytes, Bytes)>; 3], MerkleTree) {
        let everything = (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded);
        let scan = |space| self.subject.store().scan(space, everything, ALL).unwrap().entries;
        let entries = [KeySpace::Data, KeySpace::Marks, KeySpace::Meta].map(scan);
        (entries, self.trees.snapshot(PartitionId(0)).unwrap())
    }
}

#[tokio::test]
async fn replica_with_the_same_record_reads_nothing() {
    let (coordinator, replica, key) = (Replica::start(1).await, Replica::start(2).await, key("k"));
    // Once the record cache is full, a write that bypasses the writer leaves only the digest in the cache.
    let mut filler = Batch::new();
    for number in 0..RocksOptions::default().record_cache_bytes / 1024 {
        filler.put(
            KeySpace::Data,
            Bytes::from(format!("filler {number}")),
            vec![0; 1024],
        );
    }
    replica.subject.store().write(filler, false).unwrap();
    let mut batch = Batch::new();
    batch.put(
        KeySpace::Data,
        key.as_bytes().clone(),
        coordinator.put(&key, "old", true).await.0.encode(),
    );
    replica.subject.store().write(batch, false).unwrap();
    let reads = replica.subject.store().counters().reads;
    for value in ["new", "newer"] {
        replica
            .receive(&key, coordinator.put(&key, value, true).await)
            .wait()
            .await
            .unwrap();
    }
    assert_eq!(replica.subject.store().counters().reads, reads);

    replica
        .receive(&key, coordinator.put(&key, "sibling", false).await)
        .wait()
        .await
        .unwrap();
    assert_eq!(replica.subject.store().counters().reads, reads + 1);
    assert_eq!(replica.state(&key), coordinator.state(&key));
    assert_eq!(replica.state(&key).siblings().len(), 2);
}

/// Two coordinators write concurrently. Their messages are lost, repeated and reordered, and arrive in bursts
/// that share a group or overlap a sync.
#[tokio::test]
async fn summaries_never_change_the_result_of_a_merge() {
    let coordinators = [Replica::start(1).await, Replica::start(2).await];
    let (skipping, reading) = (Replica::start(3).await, Replica::start(3).await);
    let (mut rng, mut in_transit) = (StdRng::seed_from_u64(31), Vec::new());
    for round in 0..300 {
        let key = key(&format!("{}-{}", round / 20, rng.random_range(0..2)));
        for _ in 0..rng.random_range(1..4) {
            let writer = usize::from(rng.random_ratio(1, 4));
            let write = coordinators[writer]
                .put(&key, "value", rng.random_ratio(9, 10))
                .await;
            if rng.random_ratio(2, 3) {
                let other = &coordinators[1 - writer];
                other.receive(&key, write.clone()).wait().await.unwrap();
            }
            let copies = [0, 1, 1, 1, 1, 1, 1, 2][rng.random_range(0..8)];
            in_transit.extend(std::iter::repeat_n((key.clone(), write), copies));
        }
        let mut replies = Vec::new();
        while !in_transit.is_empty() && rng.random_ratio(9, 10) {
            let index = if rng.random_ratio(1, 4) {
                rng.random_range(0..in_transit.len())
            } else {
                0
            };
            let (key, (delta, replaced)) = in_transit.remove(index);
            replies.push(skipping.receive(&key, (delta.clone(), replaced)));
            replies.push(reading.receive(&key, (delta, None)));
            if rng.random() {
                tokio::task::yield_now().await;
            }
        }
        for reply in replies {
            reply.wait().await.unwrap();
        }
        if rng.random_ratio(1, 5) {
            for replica in [&skipping, &reading] {
                let expected = SwapCondition {
                    digest: replica.state(&key).digest(),
                    mark: None,
                };
                let mark = Swap::Mark(Bytes::from_static(b"round"));
                replica.writer.swap(&key, expected, mark, false).await.unwrap();
            }
        }
        assert!(skipping.contents() == reading.contents(), "round {round}");
    }
}

#[tokio::test]
async fn earlier_merge_in_the_same_group_is_not_overwritten() {
    let (coordinator, replica, key) = (Replica::start(1).await, Replica::start(2).await, key("k"));
    replica
        .receive(&key, coordinator.put(&key, "old", true).await)
        .wait()
        .await
        .unwrap();
    let write = coordinator.put(&key, "new", true).await;
    assert!(write.1.is_some());
    for reply in [
        replica.receive(&key, (delta("concurrent", 1), None)),
        replica.receive(&key, write),
    ] {
        reply.wait().await.unwrap();
    }
    assert_eq!(replica.state(&key).siblings().len(), 2);
}
