//! One node's view of the cluster: the member entries, the ring, the ring history and the policies.
//!
//! Two nodes reconcile their views in three messages. The initiator sends its [`ViewDigest`]. The peer
//! responds with the state that is newer on its side ([`Delta`]) and a request for the state that it lacks
//! ([`DeltaRequest`]). The initiator then sends the requested state. Nodes with equal views need only two
//! messages, with no contents beyond the digest. Merging is idempotent and commutative, so lost, duplicated
//! and reordered messages are harmless. Paper: §4.8.1.
//!
//! For policies, the digest holds a count and a hash. If these differ, each side sends all of its policies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

mod compact;
mod identity;
mod rings;

use super::codec;
use super::entry::{COUNTER_MAX, EntryError, MemberEntry};
use super::history::{CLAIMED_INCARNATIONS_MAX, HistoryClaim, IncarnationProgress, SelfHistory};
use super::log::{LOG_ENTRIES_MAX, LogEntry, MembershipLog};
use super::message::{
    DELTA_ENTRIES_MAX, Delta, DeltaRequest, DigestReply, MemberDigest, RingVersion, ViewDigest,
};
use super::past_incarnations::{PastIncarnations, are_rival_incarnations, is_conflicting_incarnation};
use super::policies::{Policies, PolicyEntry, PolicyEntryError};
use crate::transition::{LocalProgress, NextRings, ProposeRejected, StepMark, Transition, TransitionState};
use crate::types::{ClusterId, Incarnation, MemberId};
use crate::wire::DecodeError;
use crate::{mutant, ring::Ring};

/// Maximum number of members in a node's membership view.
pub const MEMBERS_MAX: usize = crate::ring::MEMBERS_MAX;

/// One node's view of the cluster. Only [`View::update_self`] changes the contents of the node's own entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    cluster: ClusterId,
    me: MemberId,
    entries: BTreeMap<MemberId, MemberEntry>,
    past_incarnations: PastIncarnations,
    /// The current ring with its proposed successors. `None` until the node has a ring.
    transition: Option<Transition>,
    log: MembershipLog,
    policies: Policies,
    /// This member's incarnation history, for detecting a rolled-back volume. Not persisted with the view;
    /// set at every start.
    history: Option<SelfHistory>,
}

/// The fields of a membership view, as decoded from its persisted form.
#[derive(Debug)]
pub(super) struct ViewParts {
    pub(super) cluster: ClusterId,
    pub(super) me: MemberId,
    pub(super) entries: BTreeMap<MemberId, MemberEntry>,
    pub(super) past_incarnations: PastIncarnations,
    pub(super) transition: Option<Transition>,
    pub(super) log: MembershipLog,
    pub(super) policies: Policies,
}

/// The result of merging a gossip message (delta) into a node's membership view.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ViewChanges {
    /// Members whose entries were added or updated, in ascending order.
    pub members: Vec<MemberId>,
    /// True if merging the gossip message changed the current ring or the state of the ring transition.
    pub ring: bool,
    /// True if merging the gossip message added rings to the membership log, the cluster's history of rings.
    pub log: bool,
    /// The names of the policies that were added, changed or removed, ascending.
    pub policies: Vec<String>,
    /// The highest conflicting incarnation of this member. The local volume is a copy or was rolled back, or
    /// another process took over the identity. The node must start a new incarnation and treat its store as
    /// suspect.
    pub self_superseded: Option<Incarnation>,
    /// Parts of the gossip message that were rejected, for the caller to log.
    pub rejected: Vec<DeltaRejection>,
}

/// The reason why part of a gossip message (delta) was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeltaRejection {
    /// The entire gossip message belongs to another cluster.
    #[error("rejected gossip from cluster {0}: this node belongs to a different cluster")]
    ForeignCluster(ClusterId),
    /// The encoded ring is corrupt or invalid.
    #[error("rejected a ring received by gossip: {0}")]
    RingDamaged(DecodeError),
    /// The ring belongs to another cluster.
    #[error("rejected a ring of cluster {0}: this node belongs to a different cluster")]
    RingForeign(ClusterId),
    /// A member entry exceeds a limit.
    #[error("rejected a member entry received by gossip: {0}")]
    Entry(#[from] EntryError),
    /// The view already holds the maximum number of members.
    #[error("rejected the entry of member {0}: the limit of {MEMBERS_MAX} members is reached")]
    Full(MemberId),
    /// The member list of a ring in the log is empty, too long or unsorted.
    #[error(
        "rejected ring {0} of the gossiped membership log: its member list is empty, too long or unsorted"
    )]
    Log(u64),
    /// A policy exceeds a limit.
    #[error("rejected a policy received by gossip: {0}")]
    Policy(#[from] PolicyEntryError),
}

/// The number of gossip entry versions reserved per process start, so that entries from a later start always
/// sort higher. A node that runs on an old copy of the volume therefore receives those later entries by
/// gossip, however often it has updated its own entry (typically once in ten seconds).
const VERSIONS_PER_START: u64 = 1 << 20;

impl View {
    /// Creates the membership view of a node that has just been assigned its identity. `me` must pass
    /// [`MemberEntry::check`].
    pub fn new(cluster: ClusterId, me: MemberEntry, ring: Option<Arc<Ring>>) -> Self {
        let mut view = Self {
            cluster,
            me: me.member.clone(),
            entries: BTreeMap::from([(me.member.clone(), me)]),
            past_incarnations: PastIncarnations::default(),
            transition: None,
            log: MembershipLog::default(),
            policies: Policies::default(),
            history: None,
        };
        if let Some(ring) = ring {
            view.adopt(ring);
        }
        view
    }

    /// Enables rollback detection: a gossiped entry of the `previous` or current incarnation with a higher
    /// `synced` than the local store has is then reported as [`ViewChanges::self_superseded`].
    ///
    /// Call this at every start, after [`View::update_self`] has set the incarnation and `synced`.
    #[must_use]
    pub fn with_history(mut self, history: SelfHistory) -> Self {
        self.history = Some(history);
        self
    }

    pub fn cluster_id(&self) -> ClusterId {
        self.cluster
    }

    /// Returns this node's own gossip entry: its member ID, incarnation, addresses and zone.
    pub fn me(&self) -> &MemberEntry {
        &self.entries[&self.me]
    }

    /// Returns the gossip entries of all known members, including this node, in ascending order of ID.
    pub fn members(&self) -> impl ExactSizeIterator<Item = &MemberEntry> {
        self.entries.values()
    }

    /// Returns the latest known gossip entry of a member.
    pub fn get(&self, member: &MemberId) -> Option<&MemberEntry> {
        self.entries.get(member)
    }

    /// Returns the base ring, which stays in effect until all members read from the next ring.
    pub fn ring(&self) -> Option<&Arc<Ring>> {
        self.transition.as_ref().map(Transition::base)
    }

    /// Returns the base ring with its proposed successors, or `None` before the first ring.
    pub fn transition(&self) -> Option<&Transition> {
        self.transition.as_ref()
    }

    /// Proposes the next ring. The caller must persist the view before gossiping the proposal.
    ///
    /// # Errors
    /// If the plan is stale or this member may not propose. Before the first ring, returns
    /// [`ProposeRejected::NotAMember`].
    pub fn propose(&mut self, ring: Arc<Ring>, dead: BTreeSet<MemberId>) -> Result<(), ProposeRejected> {
        let transition = self.transition.as_mut().ok_or(ProposeRejected::NotAMember)?;
        transition.propose(ring, dead)
    }

    /// Records that an administrator has declared members dead; see [`Transition::declare_dead`].
    pub fn declare_dead(&mut self, dead: &BTreeSet<MemberId>) -> bool {
        let transition = self.transition.as_mut();
        let changed = transition.is_some_and(|transition| transition.declare_dead(dead));
        self.log_base_ring();
        changed
    }

    /// Returns the ring transition step that this member can confirm next; see
    /// [`Transition::next_step_mark`].
    pub fn next_step_mark(&self, local: LocalProgress) -> Option<StepMark> {
        self.transition.as_ref()?.next_step_mark(local)
    }

    /// Records that this member has completed a step of the ring transition. The caller must persist the mark
    /// before gossiping it.
    pub fn record_step_mark(&mut self, mark: StepMark) {
        if let Some(transition) = &mut self.transition {
            transition.record_step_mark(mark);
        }
        self.log_base_ring();
    }

    /// Records a merged gossip response from `member`, which must not be awaiting confirmation of its own
    /// store. Returns true if the transition state is now [complete](Transition::is_state_complete) again.
    pub fn on_response_from(&mut self, member: &MemberId) -> bool {
        let Some(transition) = &mut self.transition else {
            return false;
        };
        let before = transition.is_state_complete();
        transition.on_response_from(member);
        !before && transition.is_state_complete()
    }

    /// Returns true if this node's membership state is complete, so that it remembers its peers'
    /// announcements and can confirm that their stores were not wiped or rolled back.
    pub fn can_confirm_peers(&self) -> bool {
        self.transition
            .as_ref()
            .is_some_and(Transition::is_state_complete)
    }

    /// Records that the volume may lack ring transition state that the previous incarnation had, so that the
    /// node must receive a response from every member before it relies on its own; see
    /// [`Transition::mark_state_incomplete`].
    pub fn mark_state_incomplete(&mut self) {
        if let Some(transition) = &mut self.transition {
            transition.mark_state_incomplete();
        }
    }

    /// Returns the last [`LOG_ENTRIES_MAX`](super::log::LOG_ENTRIES_MAX) accepted rings, oldest first.
    pub fn log(&self) -> impl ExactSizeIterator<Item = &LogEntry> {
        self.log.entries()
    }

    /// Returns all gossiped bucket policies and cluster settings with their names, in ascending order of
    /// name.
    pub fn policies(&self) -> impl ExactSizeIterator<Item = (&str, &PolicyEntry)> {
        self.policies.iter()
    }

    /// Returns the encoded bucket policy or cluster setting with the given name.
    pub fn policy(&self, name: &str) -> Option<&PolicyEntry> {
        self.policies.get(name)
    }

    /// Stores a policy that was set on this node. Returns false if the known entry is equal or newer.
    ///
    /// # Errors
    /// If the policy exceeds a size limit or the maximum number of policies is reached.
    pub fn put_policy(&mut self, name: &str, policy: PolicyEntry) -> Result<bool, PolicyEntryError> {
        self.policies.put(name, policy)
    }

    /// Applies `change` to this node's own gossip entry and increments the entry's version.
    ///
    /// The member ID cannot be changed. Changing the incarnation ends rollback detection for earlier
    /// incarnations, because any data that they lost is known by then.
    pub fn update_self(&mut self, change: impl FnOnce(&mut MemberEntry)) {
        if let Some(entry) = self.entries.get_mut(&self.me) {
            let (before, starts) = (entry.incarnation, entry.starts);
            change(entry);
            entry.member = self.me.clone();
            if entry.starts > starts {
                let first = entry.starts.saturating_mul(VERSIONS_PER_START);
                entry.version = entry.version.max(first.min(COUNTER_MAX / 2));
            }
            entry.version += 1;
            let incarnation = entry.incarnation;
            if incarnation != before
                && let Some(history) = &mut self.history
            {
                history.previous = None;
            }
            if let Some(transition) = &mut self.transition {
                transition.incarnations(&self.me, incarnation);
            }
        }
    }

    /// Returns the digest of this membership view that starts a gossip exchange, with versions and hashes in
    /// place of the contents.
    pub fn digest(&self) -> ViewDigest {
        ViewDigest {
            cluster: self.cluster,
            members: self.entries.values().map(MemberDigest::from).collect(),
            ring: self.ring().map(|ring| RingVersion::from(ring.as_ref())),
            next_rings: self.next_rings_hash(),
            log: self.log.versions(),
            policies: Some(self.policies.digest()),
            claim: self.history_claim(),
        }
    }

    /// Returns the membership state that the sender of a gossip digest lacks, and a request for the state
    /// that this node lacks. A digest from another cluster gets an empty delta.
    ///
    /// If a member has two incarnations of one generation, the local entry is sent even if it sorts lower:
    /// one of the two runs on a wiped or copied volume and must find out. If the peer knows a conflicting
    /// incarnation of this member, the reply requests it and omits this node's entry, which would replace it.
    pub fn reply_to_digest(&self, digest: &ViewDigest) -> DigestReply {
        self.reply_to_compact_digest(digest)
            .unwrap_or_else(|| self.reply_to_full_digest(digest))
    }

    fn reply_to_full_digest(&self, digest: &ViewDigest) -> DigestReply {
        let mut delta = self.empty_delta();
        let mut wanted = DeltaRequest::default();
        if digest.cluster != self.cluster {
            return DigestReply { delta, wanted };
        }
        let remote: BTreeMap<&MemberId, (Incarnation, u64)> = digest
            .members
            .iter()
            .take(MEMBERS_MAX)
            .map(|entry| (&entry.member, (entry.incarnation, entry.version)))
            .collect();
        let has_conflict = self.has_conflict_in(digest);
        let is_newer = |entry: &&MemberEntry| {
            let is_newer = remote.get(&entry.member).is_none_or(|order| {
                *order < entry.order() || are_rival_incarnations(order.0, entry.incarnation)
            });
            is_newer && !(has_conflict && entry.member == self.me)
        };
        delta.members = self
            .entries
            .values()
            .filter(is_newer)
            .take(DELTA_ENTRIES_MAX)
            .cloned()
            .collect();
        let is_older = |id: &MemberId, order| {
            let known = self.entries.get(id);
            known.is_none_or(|entry| entry.order() < order) || (has_conflict && *id == self.me)
        };
        wanted.members = remote
            .into_iter()
            .filter(|(id, order)| is_older(id, *order))
            .take(DELTA_ENTRIES_MAX)
            .map(|(id, _)| id.clone())
            .collect();
        let local_ring = self.ring().map(|ring| RingVersion::from(ring.as_ref()));
        let next_rings_differ = local_ring == digest.ring && self.next_rings_hash() != digest.next_rings;
        wanted.ring = local_ring < digest.ring || next_rings_differ;
        if local_ring > digest.ring || next_rings_differ {
            self.add_ring(&mut delta);
        }
        wanted.log = self.log.missing_versions(&digest.log);
        delta.log = self.log.entries_missing_from(&digest.log);
        wanted.policies = digest
            .policies
            .is_some_and(|remote| remote != self.policies.digest());
        if wanted.policies {
            delta.policies = self.all_policies();
        }
        if let Some(claim) = &digest.claim {
            // Insert these first so that they survive truncation. Truncated entries are sent in the next
            // round.
            delta
                .members
                .splice(0..0, self.contradicting_entries(claim).cloned());
            delta.members.truncate(DELTA_ENTRIES_MAX);
        }
        DigestReply { delta, wanted }
    }

    /// Returns the parts of the membership view that a peer has requested in a gossip exchange.
    pub fn delta_for(&self, wanted: &DeltaRequest) -> Delta {
        let mut delta = self.empty_delta();
        let known = wanted
            .members
            .iter()
            .take(DELTA_ENTRIES_MAX)
            .filter_map(|id| self.entries.get(id));
        delta.members = known.cloned().collect();
        if wanted.ring {
            self.add_ring(&mut delta);
        }
        delta.log = self.log.select(&wanted.log);
        if wanted.policies {
            delta.policies = self.all_policies();
        }
        delta
    }

    /// Merges the newer parts of a gossip message (delta) into the membership view, and returns the changes.
    /// A delta never changes this node's own entry, except to raise its version above one that is already in
    /// circulation, so that peers accept the next update.
    pub fn merge(&mut self, delta: Delta) -> ViewChanges {
        let mut changes = ViewChanges::default();
        if delta.cluster != self.cluster {
            changes
                .rejected
                .push(DeltaRejection::ForeignCluster(delta.cluster));
            return changes;
        }
        // Merge the ring first, because its members have priority when the view is full.
        if let Some(bytes) = delta.ring {
            match self.check_ring(bytes) {
                Ok(ring) => {
                    // The sender has accepted this ring, so it belongs in the log even if it is already
                    // outdated.
                    changes.log |= self.log.insert(LogEntry::from(&ring));
                    changes.ring |= self.merge_base_ring(Arc::new(ring));
                }
                Err(rejection) => changes.rejected.push(rejection),
            }
        }
        self.merge_log_entries(delta.log, &mut changes);
        self.merge_policies(delta.policies, &mut changes);
        for entry in delta.members.into_iter().take(DELTA_ENTRIES_MAX) {
            if let Err(error) = entry.check() {
                changes.rejected.push(error.into());
            } else if entry.member == self.me {
                self.merge_own_entry(&entry, &mut changes);
            } else {
                self.merge_member_entry(entry, &mut changes);
            }
        }
        // Merge step marks last, because their validity depends on the incarnations in the entries.
        if let Some(bytes) = delta.next_rings {
            match NextRings::decode(bytes, self.cluster) {
                Ok(next_rings) => changes.ring |= self.merge_next_rings(next_rings),
                Err(error) => changes.rejected.push(DeltaRejection::RingDamaged(error)),
            }
        }
        changes.members.sort();
        changes.members.dedup();
        changes
    }

    /// Encodes the view for storage, with a format version and a checksum.
    pub fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    /// Decodes the output of [`View::encode`]. The caller then refreshes its entry with
    /// [`View::update_self`].
    ///
    /// # Errors
    /// If the bytes are corrupt or have an unknown format version.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        codec::decode(bytes)
    }

    pub(super) fn from_parts(mut parts: ViewParts) -> Self {
        if let Some(transition) = &mut parts.transition {
            for entry in parts.entries.values() {
                transition.incarnations(&entry.member, entry.incarnation);
            }
        }
        Self {
            cluster: parts.cluster,
            me: parts.me,
            entries: parts.entries,
            past_incarnations: parts.past_incarnations,
            transition: parts.transition,
            log: parts.log,
            policies: parts.policies,
            history: None,
        }
    }

    pub(super) fn past_incarnations(&self) -> &PastIncarnations {
        &self.past_incarnations
    }

    pub(super) fn policy_set(&self) -> &Policies {
        &self.policies
    }

    pub(super) fn policy_set_mut(&mut self) -> &mut Policies {
        &mut self.policies
    }

    fn all_policies(&self) -> Vec<(String, PolicyEntry)> {
        let all = self.policies.iter();
        all.map(|(name, policy)| (name.to_owned(), policy.clone()))
            .collect()
    }

    /// Returns the store's synced sequence numbers by incarnation, or `None` before the history is set.
    fn history_claim(&self) -> Option<HistoryClaim> {
        let history = self.history.as_ref()?;
        let me = self.me();
        let current = IncarnationProgress {
            incarnation: me.incarnation,
            synced: history.recovered.max(me.synced),
        };
        let before = history.previous.map(|incarnation| IncarnationProgress {
            incarnation,
            synced: history.recovered,
        });
        Some(HistoryClaim {
            member: self.me.clone(),
            incarnations: std::iter::once(current).chain(before).collect(),
        })
    }

    /// Returns the known gossip entries of a peer that prove that its volume was rolled back or wiped,
    /// because they contradict its `claim`: those with a higher `synced` than claimed, and those of an
    /// incarnation that the sender should know but does not list.
    fn contradicting_entries<'a>(&'a self, claim: &'a HistoryClaim) -> impl Iterator<Item = &'a MemberEntry> {
        let current = self.entries.get(&claim.member).into_iter();
        let known = current.chain(self.past_incarnations.for_member(&claim.member));
        known.filter(|entry| {
            let claimed = || claim.incarnations.iter().take(CLAIMED_INCARNATIONS_MAX);
            let has_less_synced = claimed()
                .any(|progress| progress.incarnation == entry.incarnation && progress.synced < entry.synced);
            // An unlisted incarnation that is no older than a listed one means that the sender's volume was
            // wiped. Random IDs do not order the incarnations of one generation, so an entry that sorts
            // higher proves nothing.
            let unknown = claimed().all(|progress| progress.incarnation.id != entry.incarnation.id)
                && claimed().any(|progress| progress.incarnation.generation <= entry.incarnation.generation);
            mutant!("LargerIdHidesLoss", let unknown = false);
            has_less_synced || unknown
        })
    }

    fn empty_delta(&self) -> Delta {
        Delta {
            cluster: self.cluster,
            members: Vec::new(),
            ring: None,
            next_rings: None,
            log: Vec::new(),
            policies: Vec::new(),
        }
    }

    fn next_rings_hash(&self) -> u64 {
        self.transition
            .as_ref()
            .map_or(0, |transition| transition.next_rings().hash())
    }

    /// Adds the current ring and the ring transition state to a gossip message, and prepends the entries of
    /// past incarnations that conflict with a current incarnation. A node starts serving as soon as it
    /// receives a ring, even indirectly, so it must first learn of any conflicting incarnation of itself.
    fn add_ring(&self, delta: &mut Delta) {
        delta.ring = self.ring().map(|ring| ring.encode());
        let next_rings = self.transition.as_ref().map(Transition::next_rings);
        delta.next_rings = next_rings
            .filter(|next_rings| !next_rings.is_empty())
            .map(NextRings::encode);
        let past_incarnations = self.past_incarnations.iter().filter(|entry| {
            let current = self.entries.get(&entry.member);
            mutant!("RingComesWithoutRivals", return false);
            current.is_some_and(|current| are_rival_incarnations(current.incarnation, entry.incarnation))
        });
        delta.members.splice(0..0, past_incarnations.cloned());
        delta.members.truncate(DELTA_ENTRIES_MAX);
    }

    fn merge_log_entries(&mut self, rings: Vec<LogEntry>, changes: &mut ViewChanges) {
        for entry in rings.into_iter().take(LOG_ENTRIES_MAX) {
            if entry.is_valid() {
                changes.log |= self.log.insert(entry);
            } else {
                changes.rejected.push(DeltaRejection::Log(entry.epoch));
            }
        }
    }

    fn merge_policies(&mut self, policies: Vec<(String, PolicyEntry)>, changes: &mut ViewChanges) {
        changes.policies = self.merge_gossiped_edits(&policies);
        let (changed, errors) = self.policies.merge(policies);
        changes.policies.extend(changed);
        changes.policies.sort_unstable();
        changes.policies.dedup();
        changes.rejected.extend(errors.into_iter().map(Into::into));
    }

    fn check_ring(&self, bytes: Bytes) -> Result<Ring, DeltaRejection> {
        let ring = Ring::decode(bytes).map_err(DeltaRejection::RingDamaged)?;
        if ring.cluster_id() == self.cluster {
            Ok(ring)
        } else {
            Err(DeltaRejection::RingForeign(ring.cluster_id()))
        }
    }

    fn merge_member_entry(&mut self, entry: MemberEntry, changes: &mut ViewChanges) {
        let known = self.entries.get(&entry.member).map(MemberEntry::order);
        if let Some(known) = known.filter(|known| *known >= entry.order()) {
            mutant!("RivalIncarnationForgotten", return);
            // Of two incarnations of the same generation, the one that sorts lower may be the genuine one.
            // Keep its entry, so that the member can learn of the conflict even from peers that saw the other
            // incarnation first.
            if are_rival_incarnations(known.0, entry.incarnation) {
                self.past_incarnations.insert(entry);
            }
            return;
        }
        if known.is_none() && !self.ensure_capacity_for(&entry.member) {
            changes.rejected.push(DeltaRejection::Full(entry.member));
            return;
        }
        changes.members.push(entry.member.clone());
        let (incarnation, synced) = (entry.incarnation, entry.synced);
        if known.is_none_or(|known| known.0 != incarnation)
            && let Some(transition) = &mut self.transition
        {
            // Marks of the new incarnation now count instead, which may unblock the transition.
            changes.ring |= transition.next().is_some();
            transition.incarnations(&entry.member, incarnation);
        }
        if let Some(before) = self.entries.insert(entry.member.clone(), entry)
            && (before.incarnation != incarnation || before.synced > synced)
        {
            self.past_incarnations.insert(before);
        }
    }

    fn merge_own_entry(&mut self, entry: &MemberEntry, changes: &mut ViewChanges) {
        let Some(me) = self.entries.get_mut(&self.me) else {
            return;
        };
        let (local, remote) = (me.incarnation, entry.incarnation);
        let is_conflicting = is_conflicting_incarnation(local, remote);
        // The incarnation was started more often than the volume records, so the volume is an old copy.
        let later_start = remote.id == local.id && entry.starts > me.starts;
        // An incarnation that this volume knows has announced more synced data than the store has.
        let rolled_back = self.history.as_ref().is_some_and(|history| {
            let before = history.previous == Some(remote) && entry.synced > history.recovered;
            before
                || history.is_missing(local, remote)
                || (remote == local && entry.synced > history.recovered.max(me.synced))
        });
        if is_conflicting || later_start || rolled_back {
            changes.self_superseded = changes.self_superseded.max(Some(remote));
        } else if remote == local && entry.version > me.version {
            me.version = entry.version + 1;
            changes.members.push(entry.member.clone());
        }
    }

    /// Returns true if the membership view has capacity for a new entry of `member`. If the view is full and
    /// a ring lists `member`, evicts the entry of a node that no ring lists.
    fn ensure_capacity_for(&mut self, member: &MemberId) -> bool {
        if self.entries.len() < MEMBERS_MAX {
            return true;
        }
        let Some(transition) = &self.transition else {
            return false;
        };
        if !transition.lists(member) {
            return false;
        }
        let non_member = self
            .entries
            .keys()
            .find(|id| **id != self.me && !transition.lists(id))
            .cloned();
        non_member.is_some_and(|id| {
            self.past_incarnations.remove(&id);
            self.entries.remove(&id).is_some()
        })
    }
}
