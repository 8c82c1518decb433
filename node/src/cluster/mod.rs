//! This node's view of the cluster: its members, its rings, and the connections to the other members.
//!
//! This layer knows which nodes store a key and how to reach them. It does not read or write records.

mod active_rings;
mod candidates;
pub(crate) mod clock;
pub(crate) mod membership;
mod operations;
mod patch_bases;
pub(crate) mod peer_check;
pub(crate) mod peers;
pub(crate) mod recheck;
pub(crate) mod regions;
pub(crate) mod releases;
mod rings;
mod transfer_meter;
mod unlisted;
mod wakeups;

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use dynamo_core::{
    bucket::BucketPolicy,
    coordinator::{FailureKind, ReplicaFailure},
    health::Conditions,
    membership::RingVersion,
    transition::Transition,
    types::{MemberId, PartitionId},
    version::Actor,
};
use dynamo_proto::peer::TreeHashesRequest;
use tokio::time::Instant;

use self::{clock::Clock, recheck::SharedProbes, wakeups::Wakeups};
use crate::{
    cluster::{membership::Membership, peers::Peers, regions::Regions},
    failure::{Failure, not_ready},
    process::Process,
};

pub(crate) use active_rings::{ActiveRings, ServedBy};
pub(crate) use operations::OperationGuard;
pub(crate) use rings::{Rings, step_name};

/// The members and rings of the cluster as this node knows them, and its connections to them.
pub(crate) struct Cluster {
    pub(crate) clock: Clock,
    pub(crate) membership: Membership,
    pub(crate) peers: Peers,
    pub(crate) regions: Regions,
    pub(crate) rings: Rings,
    pub(crate) wakeups: Wakeups,
    /// Whether this node is serving, leaving or stopping.
    pub(crate) process: Process,
    /// Start time of the last round that fetched bucket policies from all members. Locked during a round.
    pub(crate) last_policy_fetch: tokio::sync::Mutex<Option<Instant>>,
    /// Digest of the bucket policies that were last reconciled with the members. Locked during a round.
    pub(crate) reconciled_policies: tokio::sync::Mutex<Option<u64>>,
    shared_probes: SharedProbes,
}

impl Cluster {
    /// Creates the cluster state without active rings. The local replica installs them when it is created.
    pub(crate) fn new(membership: Membership, peers: Peers, regions: Regions) -> Self {
        Self {
            clock: Clock::default(),
            membership,
            peers,
            regions,
            rings: Rings::default(),
            wakeups: Wakeups::default(),
            process: Process::new(),
            last_policy_fetch: tokio::sync::Mutex::default(),
            reconciled_policies: tokio::sync::Mutex::default(),
            shared_probes: SharedProbes::default(),
        }
    }

    /// Returns the rings for serving a request. Also succeeds during shutdown: requests that still arrive
    /// were sent before the client was notified, and the connection accepts none after that.
    ///
    /// # Errors
    /// UNAVAILABLE while no ring lists this node.
    pub(crate) fn serving_rings(&self) -> Result<Arc<ActiveRings>, Failure> {
        let rings = self.rings.active();
        rings.ok_or_else(|| not_ready(&self.membership.not_ready_reason()))
    }

    /// Returns true if the node is running and no ring lists it yet.
    pub(crate) fn is_awaiting_ring(&self) -> bool {
        !self.process.is_stopping() && self.rings.active().is_none()
    }

    /// Returns true if this joining node should accept a write from `sender` before it has received a ring
    /// that lists it, and records that it did. `base` is the epoch of the sender's base ring, and `newest`
    /// its newest ring. If that ring turns out not to list this node, the node restarts with an empty store.
    pub(crate) fn try_accept_early_write(&self, sender: &MemberId, base: u64, newest: RingVersion) -> bool {
        // Hold the lock, so that the task that installs the sender's ring sees the early write.
        let _guard = self.rings.update_lock();
        let transition = self.membership.transition();
        let is_accepted =
            transition.is_some_and(|transition| transition.should_accept_early_write(sender, base, newest));
        if is_accepted {
            self.rings.record_early_write(newest);
        }
        is_accepted
    }

    /// If a peer rejected a request because it knows a newer ring than `used`, waits up to one peer timeout
    /// for that ring. Returns the newer rings, with which the caller can retry. The peer is healthy, so using
    /// a fallback node instead would only make reads miss the write.
    pub(crate) async fn wait_for_newer_rings<T>(
        &self,
        used: &ActiveRings,
        result: &Result<T, ReplicaFailure>,
    ) -> Option<Arc<ActiveRings>> {
        if result.as_ref().err()?.kind != FailureKind::StaleEpoch {
            return None;
        }
        self.wakeups.trigger_gossip();
        let newer = self.rings.wait_for_newer_than(used.newest());
        // Boxed because few requests take this path.
        Box::pin(tokio::time::timeout(self.peers.call_timeout(), newer))
            .await
            .ok()?;
        self.rings.active()
    }

    /// Returns true during a ring transition, when gossip runs faster because all members wait for each
    /// other's steps.
    pub(crate) fn is_in_transition(&self) -> bool {
        let rings = self.rings.active();
        rings.is_some_and(|rings| rings.layouts().in_transition())
    }

    /// Returns the number under which this region's conditional writes are stored in a record.
    pub(crate) fn head_region(&self) -> u64 {
        self.membership
            .roster
            .get()
            .map_or(0, |roster| roster.head_region())
    }

    /// Returns true if the cluster is a new region that has not copied all data of its database yet.
    pub(crate) fn is_incomplete_region(&self) -> bool {
        self.membership
            .roster
            .satisfies(|roster| roster.stage.is_incomplete())
            && self.regions.has_links()
    }

    /// Returns true if more than half of the other members are unreachable.
    pub(crate) fn is_isolated(&self) -> bool {
        let unreachable = self
            .peers
            .with_detector(|detector| detector.unreachable().count());
        let members = self
            .rings
            .active()
            .map_or(0, |rings| rings.layouts().members().count());
        2 * unreachable > members.saturating_sub(1)
    }

    /// Returns true if this node has a ring, and [is isolated](Self::is_isolated).
    pub(crate) fn is_isolated_member(&self) -> bool {
        self.rings.active().is_some() && self.is_isolated()
    }

    /// Returns true if a member or a linked region is unreachable.
    pub(crate) fn is_any_absent(&self, rings: &ActiveRings) -> bool {
        let mut others = rings.layouts().members().filter(|member| *member != rings.me());
        let is_down = |name| {
            self.regions
                .link(name)
                .is_none_or(|link| link.profile_if_up().is_none())
        };
        let roster = self.membership.roster.get();
        others.any(|member| !self.peers.is_reachable(member))
            || roster
                .iter()
                .flat_map(|roster| roster.linked())
                .any(|(name, _)| is_down(name))
    }

    /// Returns a member's client address, and the IP address of its host, as far as they are known.
    pub(crate) fn client_address(&self, member: &MemberId) -> Option<(String, Option<IpAddr>)> {
        let entry = self.membership.entry(member)?;
        let generation = entry.incarnation.generation;
        let location = self.peers.locations.get(member, &entry.peer_address, generation);
        Some((entry.client_address, location.map(|(ip, _)| ip)))
    }

    /// Returns a member's IP address for the admin API, or an empty string. The last address of an unreachable
    /// member is withheld, because another member may have it by now.
    pub(crate) fn verified_ip_address(&self, member: &MemberId) -> String {
        let is_me = self.membership.me().is_some_and(|me| me.member == *member);
        let ip = self.client_address(member).and_then(|(_, ip)| ip);
        let ip = ip.filter(|_| is_me || self.peers.is_reachable(member));
        ip.map_or_default(|ip| ip.to_string())
    }

    /// Returns the bucket's policy, or the default policy if it has none.
    pub(crate) fn bucket(&self, name: &str) -> BucketPolicy {
        self.membership.bucket(name)
    }

    /// Returns a predicate that is true for actors whose incarnation has ended, or whose member was removed,
    /// according to this node's view. Such actors issue no more dots. `foreign` are the current incarnation IDs
    /// of other regions' members.
    pub(crate) fn retired_actors(&self, foreign: &[u64]) -> impl Fn(Actor) -> bool + use<> {
        let (mut entries, removed) = (self.membership.entries(), self.membership.removed_members());
        entries.retain(|entry| !removed.contains(&entry.member));
        let own = entries.iter().map(|entry| entry.incarnation.id);
        let alive: BTreeSet<u64> = own.chain(foreign.iter().copied()).collect();
        move |actor: Actor| !alive.contains(&actor.incarnation)
    }

    /// Returns the conditions that `member` reports, or `None` if it does not respond in time.
    pub(crate) async fn conditions_of(&self, member: &MemberId) -> Option<Conditions> {
        let to = self.membership.destination(member)?;
        let status = self.peers.fetch_status(&to, self.peers.call_timeout()).await;
        Some(Conditions::from_names(dynamo_proto::health::names(&status.ok()?)))
    }

    /// Returns true if `member` responds, is not recovering lost writes in `partition`, and has built the
    /// partition's Merkle tree.
    pub(crate) async fn is_replica_intact(&self, member: &MemberId, partition: PartitionId) -> bool {
        let Some(to) = self.membership.destination(member) else {
            return false;
        };
        let root = TreeHashesRequest {
            header: Some(to.header()),
            partition: partition.0,
            level: 0,
            nodes: vec![0],
            ..TreeHashesRequest::default()
        };
        let response = self.peers.tree_hashes(&to, root).await;
        response.is_ok_and(|response| !response.suspect && !response.not_ready)
    }

    /// Returns the other members that serve requests or are joining.
    pub(crate) fn other_members(&self) -> BTreeSet<MemberId> {
        let transition = self.membership.transition();
        transition
            .as_ref()
            .map_or_else(BTreeSet::new, Transition::other_participants)
    }
}
