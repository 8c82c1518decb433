//! Keeps reads fresh while a bucket's N or W changes. Until anti-entropy has finished on every member,
//! coordinators [widen](LocalReplica::widen) their read quorums. [`dynamo_core::bucket::former`] tracks the
//! policies.

use std::{
    collections::BTreeSet,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::{
    bucket::{BucketPolicy, former::FormerPolicies},
    coordinator::Candidate,
    mutant,
    quorum::Quorum,
};
use dynamo_proto::peer::GossipDelta;
use dynamo_storage::{Batch, DataKey, KeySpace, Store, format};
use parking_lot::Mutex;

use crate::{cluster::ActiveRings, replica::LocalReplica};

/// Metadata key of the replaced bucket policies whose N, R and W still affect reads. Older releases ignore
/// it.
const METADATA_KEY: &[u8] = b"former-policies";
const RECORD_FORMAT: u8 = 1;

/// Bucket policies that were replaced by ones with different replica counts (N, R, W). They are retained
/// while any member may lack writes that were made under them.
#[derive(Debug, Default)]
pub(super) struct FormerPolicyState {
    policies: OnceLock<Mutex<FormerPolicies>>,
    /// True if any replaced bucket policy still affects reads. Checked on every read, and almost always
    /// false.
    has_any: AtomicBool,
}

fn load_policies(store: &dyn Store, ended_ms: u64) -> Result<FormerPolicies, String> {
    let value = store
        .get(KeySpace::Meta, METADATA_KEY)
        .map_err(|error| error.to_string())?;
    let Some(value) = value else {
        return Ok(FormerPolicies::default());
    };
    let checked = format::open(RECORD_FORMAT, METADATA_KEY, &value, || {
        "reading former policies".to_owned()
    });
    let payload = checked.map_err(|error| error.to_string())?.payload;
    FormerPolicies::decode(payload, ended_ms).map_err(|error| error.to_string())
}

impl FormerPolicyState {
    /// Discounts the exchanges under the previous ring: a primary that has moved up in a preference list may
    /// have pulled the writes of its new position only after them.
    pub(super) fn on_base_changed(&self, now_ms: u64) {
        if let Some(policies) = self.policies.get() {
            policies.lock().require_exchanges_after(now_ms);
        }
    }
}

impl LocalReplica {
    /// Returns the replaced bucket policies that still affect reads, loading them on first use. Returns
    /// `None` if there are none.
    fn former(&self) -> Option<&Mutex<FormerPolicies>> {
        let former = &self.former_policies;
        let policies = former.policies.get_or_init(|| {
            let stored =
                load_policies(&*self.records.store, self.drain_deadline_ms()).unwrap_or_else(|error| {
                    tracing::warn!(reason = error, "failed to read the former bucket policies");
                    FormerPolicies::default()
                });
            former.has_any.store(!stored.is_empty(), Relaxed);
            Mutex::new(stored)
        });
        former.has_any.load(Relaxed).then_some(policies)
    }

    /// Returns the quorums of the bucket's other policies whose writes a read with `current` could miss.
    fn missed_quorums(&self, rings: &ActiveRings, bucket: &str, current: &Quorum) -> Vec<Quorum> {
        mutant!("FormerReplicasForgotten", return Vec::new());
        let Some(policies) = self.former() else {
            return Vec::new();
        };
        let policies = policies.lock();
        let quorums = policies
            .for_bucket(bucket)
            .filter_map(|former| rings.quorum_of(&former.policy).ok());
        quorums.filter(|former| !current.overlaps(former)).collect()
    }

    /// Returns the quorum that a read of `bucket` must use instead of `quorum`.
    pub(crate) fn widen(&self, rings: &ActiveRings, bucket: &str, quorum: Quorum) -> Quorum {
        let missed = self.missed_quorums(rings, bucket, &quorum);
        let is_member_down =
            || (self.cluster.peers).with_detector(|detector| detector.unreachable().next().is_some());
        missed.iter().fold(quorum, |quorum, former| {
            let widened = quorum.widened(former);
            // A policy whose own reads could be stale must not make the bucket less available afterwards.
            if former.r + former.w <= former.n && is_member_down() {
                return Quorum {
                    r: quorum.r,
                    ..widened
                };
            }
            widened
        })
    }

    /// Returns true if the bucket's own read quorum can miss writes.
    pub(crate) fn is_widened(&self, rings: &ActiveRings, bucket: &str) -> bool {
        let current = self
            .former()
            .and_then(|_| rings.quorum_of(&self.cluster.bucket(bucket)).ok());
        current.is_some_and(|current| !self.missed_quorums(rings, bucket, &current).is_empty())
    }

    /// Returns the lists of primaries in each of which a conditional operation needs a majority: one for each
    /// ring that receives writes, starting with the base ring, under `current` and then under each N that it
    /// could miss.
    pub(crate) fn voters(&self, rings: &ActiveRings, key: &DataKey, current: &Quorum) -> Vec<Vec<Candidate>> {
        let missed = self.missed_quorums(rings, key.bucket(), current);
        let others: BTreeSet<u32> = missed
            .iter()
            .map(|former| former.n)
            .filter(|n| *n != current.n)
            .collect();
        let lists = |n| self.cluster.primaries_by_ring(rings, key, n);
        std::iter::once(current.n).chain(others).flat_map(lists).collect()
    }

    /// Returns the key's primaries in the base ring, under the largest N whose writes a read could miss.
    pub(crate) fn widest_primaries(&self, rings: &ActiveRings, key: &DataKey) -> Vec<Candidate> {
        let current = self
            .former()
            .and_then(|_| rings.quorum_of(&self.cluster.bucket(key.bucket())).ok());
        let Some(current) = current else {
            return self.cluster.put_candidates(rings, key).primaries;
        };
        let n = self.widen(rings, key.bucket(), current).n;
        self.cluster.primaries_by_ring(rings, key, n).swap_remove(0)
    }

    pub(super) fn buckets_with_former_policies(&self) -> BTreeSet<String> {
        let names = |policies: &Mutex<FormerPolicies>| {
            policies.lock().all().map(|policy| policy.name.clone()).collect()
        };
        self.former().map_or_default(names)
    }

    /// Returns true if a current or replaced policy of any bucket has fewer replicas than the ring.
    pub(crate) fn has_lower_n(&self) -> bool {
        let factor = self
            .cluster
            .rings
            .active()
            .map(|rings| rings.placement().ring().factor());
        let is_lower = |policy: &BucketPolicy| policy.n.is_some() && policy.n < factor;
        self.cluster.membership.buckets().iter().any(is_lower)
            || self
                .former()
                .is_some_and(|policies| policies.lock().all().any(is_lower))
    }

    /// Returns true if the policies put each acknowledged write on two or more of the ring's primaries, so that a
    /// new replica can pull a partition without one of them.
    pub(crate) fn can_spare_a_source(&self) -> bool {
        let Some(rings) = self.cluster.rings.active() else {
            return false;
        };
        let mut policies = self.cluster.membership.buckets();
        policies.push(self.cluster.bucket(""));
        let quorums = policies.iter().filter_map(|policy| rings.quorum_of(policy).ok());
        let mut write_quorums = quorums.map(|quorum| quorum.w).chain(self.lowest_former_w(&rings));
        !self.has_lower_n() && write_quorums.all(|w| w >= 2)
    }

    /// Returns the lowest W of the replaced policies whose writes may not be on all primaries yet.
    pub(crate) fn lowest_former_w(&self, rings: &ActiveRings) -> Option<u32> {
        let policies = self.pending_policies()?;
        let quorums = policies.all().filter_map(|policy| rings.quorum_of(policy).ok());
        quorums.map(|quorum| quorum.w).min()
    }

    /// Returns the monotonic time by which all requests under a policy that is replaced now will have ended.
    fn drain_deadline_ms(&self) -> u64 {
        clock::monotonic_ms() + self.config.background.recovery_delay_ms
    }

    /// Records the replica counts that `new` is about to replace, so that no read, gossip message or restart
    /// has the new quorum without the former quorum. If the change fails, the entry does not affect reads,
    /// because a quorum overlaps itself.
    ///
    /// If reads under the current policy can miss writes under `new`, also records `new`, and returns true.
    pub(crate) async fn prepare_policy_change(&self, new: &BucketPolicy) -> bool {
        let old = BucketPolicy {
            version: 1,
            ..self.cluster.bucket(&new.name)
        };
        // An invalid bucket name would make the stored list undecodable.
        if old.check().is_err() {
            return false;
        }
        let is_missed = self.cluster.rings.active().is_some_and(|rings| {
            let quorums = rings.quorum_of(&old).ok().zip(rings.quorum_of(new).ok());
            quorums.is_some_and(|(old, new)| !old.overlaps(&new))
        });
        let record = |policies: &mut FormerPolicies| {
            if is_missed {
                policies.insert(new, self.drain_deadline_ms());
            }
            policies.record_replacement(&old, new, self.drain_deadline_ms())
        };
        self.update_former_policies(record).await;
        is_missed
    }

    /// Records the replica counts of the policies that were changed or deleted since `old_policies`, a result
    /// of `Membership::buckets` (sorted by name). Also starts to count the sizes of buckets with new limits.
    pub(crate) async fn on_policies_changed(&self, old_policies: &[BucketPolicy]) {
        self.reserve_bucket_sizes();
        let record = |policies: &mut FormerPolicies| {
            let mut has_changed = false;
            let current = self.cluster.membership.buckets();
            let by_name = |all: &'_ [BucketPolicy], name: &str| {
                let position = all.binary_search_by(|policy| policy.name.as_str().cmp(name));
                position.map_or_else(|_| BucketPolicy::default_for(name), |index| all[index].clone())
            };
            let names: BTreeSet<&str> = old_policies
                .iter()
                .chain(&current)
                .map(|policy| &*policy.name)
                .collect();
            for name in names {
                let (old, new) = (by_name(old_policies, name), by_name(&current, name));
                has_changed |= policies.record_replacement(&old, &new, self.drain_deadline_ms());
            }
            has_changed
        };
        self.update_former_policies(record).await;
    }

    /// Adds the replaced policies to a gossip delta that carries the current policies.
    pub(crate) fn with_former_policies(&self, mut delta: GossipDelta) -> GossipDelta {
        if !delta.policies.is_empty() {
            delta.former_policies = self.former().map(|policies| policies.lock().encode());
        }
        delta
    }

    /// Adopts those of a peer's replaced policies for which `is_new` is true, given the local list.
    pub(crate) async fn adopt_former_policies(
        &self,
        encoded: Bytes,
        is_new: impl Fn(&FormerPolicies, &BucketPolicy) -> bool,
    ) {
        let ended_ms = self.drain_deadline_ms();
        let Ok(received) = FormerPolicies::decode(encoded, ended_ms) else {
            tracing::warn!("failed to decode a peer's former bucket policies");
            return;
        };
        let adopt = |policies: &mut FormerPolicies| {
            let mut has_changed = false;
            for policy in received.all() {
                if is_new(policies, policy) {
                    policies.insert(policy, ended_ms);
                    has_changed = true;
                }
            }
            has_changed
        };
        self.update_former_policies(adopt).await;
    }

    /// Adopts the policies for which a peer awaits anti-entropy.
    pub(crate) async fn adopt_pending_policies(&self, encoded: Bytes) {
        self.adopt_former_policies(encoded, |known, policy| !known.contains(policy))
            .await;
    }

    /// Applies `change`, and persists the policies if it returns true.
    async fn update_former_policies(&self, change: impl FnOnce(&mut FormerPolicies) -> bool) {
        self.former();
        let Some(policies) = self.former_policies.policies.get() else {
            return;
        };
        // Submitted under the lock, so that an older list never overwrites a newer list.
        let pending = {
            let mut policies = policies.lock();
            if !change(&mut policies) {
                return;
            }
            self.former_policies.has_any.store(!policies.is_empty(), Relaxed);
            let batch = Batch::of_sealed(RECORD_FORMAT, METADATA_KEY, &policies.encode());
            self.records.writer.submit_meta(batch, true)
        };
        let error = match pending {
            Ok(write) => write.wait().await.err(),
            Err(error) => Some(error),
        };
        if let Some(error) = error {
            tracing::warn!(%error, "failed to persist the former bucket policies");
        }
    }

    /// Returns the monotonic time since which anti-entropy has compared every local partition with all its
    /// other primaries. Returns 0 while the schedule may lack partitions that this node is gaining.
    fn compared_since_ms(&self) -> u64 {
        if self.cluster.membership.ring().is_none() || self.cluster.is_in_transition() {
            return 0;
        }
        self.with_schedule(|schedule| {
            let last = schedule
                .pairs()
                .map(|(_, _, last_ms)| last_ms.unwrap_or_default());
            last.min().unwrap_or_else(clock::monotonic_ms)
        })
    }

    /// Returns the replaced policies for which this node still awaits anti-entropy, if there are any.
    pub(crate) fn pending_policies(&self) -> Option<FormerPolicies> {
        let mut policies = self.former()?.lock().clone();
        let since_ms = self.compared_since_ms();
        policies.remove_where(|former| former.ended_ms <= since_ms);
        (!policies.is_empty()).then_some(policies)
    }

    /// Returns the replaced policies that are not pending on this node, if there are any.
    pub(crate) fn settled_policies(&self) -> Option<FormerPolicies> {
        let mut policies = self.former()?.lock().clone();
        let since_ms = self.compared_since_ms();
        policies.remove_where(|former| former.ended_ms > since_ms);
        (!policies.is_empty()).then_some(policies)
    }

    /// Removes the `settled` policies, except those that have become pending again.
    pub(crate) async fn remove_former_policies(&self, settled: &FormerPolicies) {
        let since_ms = self.compared_since_ms();
        let remove = |policies: &mut FormerPolicies| {
            policies.remove_where(|former| former.ended_ms <= since_ms && settled.contains(&former.policy))
        };
        self.update_former_policies(remove).await;
    }
}
