//! This node's identity and its view of the cluster: the core's gossip view, persisted on disk. Paper:
//! §4.8.1.
//!
//! An identity assignment (bootstrap, join) is persisted before the call returns. Gossip updates take effect
//! immediately and are persisted afterwards; after a crash, the node receives them again.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use dynamo_clock as clock;
use dynamo_core::{
    bucket::{BucketPolicy, Buckets},
    formats::FormatRange,
    membership::{
        Announcer, Delta, DeltaRejection, DeltaRequest, DigestReply, LogEntry, MemberEntry, PolicyEntryError,
        RingVersion, SelfHistory, View, ViewChanges, ViewDigest, history,
    },
    mutant,
    ring::{Member, Ring, WEIGHT_MAX},
    transition::{LocalProgress, ProposeRejected, StepMark, Transition},
    types::{ClusterId, Incarnation, MemberId, Zone},
};
use dynamo_proto::peer::Header;
use dynamo_storage::{
    Batch,
    metadata::{self, Identity, StartupState},
    writer::Writer,
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    cluster::{peers::Destination, releases::ReleaseTooOld},
    failure::{Failure, Reason, not_ready},
    limit::Limit,
};
use inactive::InactiveView;
use snapshot::ViewSnapshot;

mod assign;
mod header;

pub(crate) use assign::InitialSettings;

mod inactive;

pub(crate) use inactive::InactiveStore;

mod limits;
mod partners;

mod roster;

pub(crate) use roster::SharedRoster;

mod settings;

pub(crate) use settings::PolicyCondition;

mod snapshot;

/// This node's advertised addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Addresses {
    pub(crate) peer: String,
    pub(crate) client: String,
    pub(crate) admin: String,
    /// The host:port of the health probes, metrics and web UI. It is not gossiped to peers.
    pub(crate) http: String,
}

/// This node's member identity and its persisted gossip view: the members, rings and bucket policies.
pub(crate) struct Membership {
    addresses: Addresses,
    starts: u64,
    /// The format generations of this node's release.
    pub(crate) release: FormatRange,
    pub(crate) roster: Arc<SharedRoster>,
    pub(crate) limits: limits::SharedLimits,
    state: Mutex<MembershipState>,
    /// Held while a change is applied and persisted, so that an older view never overwrites a newer one on
    /// disk.
    change_lock: tokio::sync::Mutex<()>,
    /// Notified when the node starts to act as its member, as when an administrator resolves a copy.
    activated: Notify,
    /// Set once the persisted state belongs to the next start, as a member of another cluster. Blocks further
    /// membership writes.
    sealed: AtomicBool,
}

struct MembershipState {
    incarnation: Incarnation,
    view: ViewSnapshot,
    /// Set while this node does not act as its member. `view` is empty during that time.
    inactive: Option<InactiveView>,
    /// The member's previous peer address, if it has moved.
    previous_address: Option<String>,
    /// The view's bucket policies, decoded, and the staged policies of the other buckets.
    buckets: Buckets,
    staged_buckets: Vec<BucketPolicy>,
    buckets_digest: u64,
    seeds: Vec<String>,
    formats_read: u32,
}

impl MembershipState {
    fn header(&self, recipient: &str) -> Option<Header> {
        let view = self.view.as_ref()?;
        Some(header::from_view(
            view,
            self.incarnation,
            self.formats_read,
            recipient,
        ))
    }
}

/// The result of merging a gossip message.
#[derive(Debug, Default)]
pub(crate) struct GossipOutcome {
    /// True if the base ring or the state of the ring transition changed.
    pub(crate) ring: bool,
    /// An incarnation of this member that peers know and the local disk lacks, entirely or in part.
    pub(crate) conflicting_incarnation: Option<Incarnation>,
    /// The members whose entries in the gossip view were changed by the message.
    pub(crate) members: Vec<MemberId>,
}

/// The result of a bootstrap request. `created` is false if the cluster already had a ring.
pub(crate) struct Bootstrapped {
    pub(crate) ring: Arc<Ring>,
    pub(crate) created: bool,
}

impl Membership {
    /// Restores the membership from the persisted state, and raises its view to the release's oldest generation.
    ///
    /// # Errors
    /// If the stored view cannot be decoded, or the cluster has finished an upgrade to a newer release.
    pub(crate) fn new(
        startup: &StartupState,
        addresses: Addresses,
        configured_seeds: &[String],
        release: FormatRange,
    ) -> anyhow::Result<Self> {
        let mut seeds = configured_seeds.to_vec();
        if let Some(bytes) = &startup.seeds {
            let stored_seeds = std::str::from_utf8(bytes)?
                .split(',')
                .filter(|seed| !seed.is_empty());
            seeds.extend(stored_seeds.map(ToOwned::to_owned));
        }
        let membership = Self {
            starts: startup.starts,
            release,
            roster: Arc::default(),
            limits: limits::SharedLimits::default(),
            state: Mutex::new(MembershipState {
                incarnation: startup.incarnation,
                view: ViewSnapshot::default(),
                inactive: None,
                previous_address: startup
                    .moved
                    .as_ref()
                    .map(|home| String::from_utf8_lossy(home).into_owned()),
                buckets: Buckets::new(),
                staged_buckets: Vec::new(),
                buckets_digest: 0,
                seeds: deduplicate(seeds),
                formats_read: release.newest,
            }),
            change_lock: tokio::sync::Mutex::default(),
            activated: Notify::new(),
            sealed: AtomicBool::new(false),
            addresses,
        };
        if let Some(identity) = &startup.identity {
            let mut view = match &startup.view {
                Some(bytes) => View::decode(bytes.clone())?,
                None => View::new(identity.cluster, membership.new_entry(identity), None),
            };
            let is_readable = view.formats().admits(release.newest);
            mutant!("OlderReleaseStarts", let is_readable = true);
            if !is_readable {
                return Err(ReleaseTooOld(identity.cluster).into());
            }
            if let Some(excess) = startup.excess_policies.clone() {
                view.merge_excess_policies(excess)?;
            }
            view.finish_upgrade(release.oldest);
            let entry = membership.new_entry(identity);
            view.update_self(|me| {
                *me = MemberEntry {
                    version: me.version,
                    // Use the current store's position. The last announcement may describe a store that has
                    // since been quarantined.
                    synced: startup.start_sequence,
                    ..entry
                }
            });
            if startup.later_incarnations.len() >= history::UNCONFIRMED_INCARNATIONS_MAX {
                Limit::UnconfirmedRestarts.record();
            }
            let mut view = view.with_history(SelfHistory {
                previous: startup
                    .previous
                    .filter(|previous| *previous != startup.incarnation),
                unconfirmed: startup.later_incarnations.clone(),
                recovered: startup.recovered_sequence,
            });
            if startup.suspect.is_some() {
                // The store was quarantined or emptied, so the stored view may be older than the one that
                // this member gossiped.
                view.mark_state_incomplete();
            }
            let mut state = membership.state.lock();
            if let Some(home) = startup.home.clone() {
                let is_copy = startup.copy.is_some();
                state.inactive = Some(InactiveView { view, home, is_copy });
            } else {
                state.view.set(view);
                membership.reload_settings(&mut state);
            }
            drop(state);
        }
        Ok(membership)
    }

    /// Returns the known entry of `member` if a sender with `incarnation` and the base ring `ring_epoch` may be a
    /// second node with that ID. The flag is true if the sender was removed from the ring.
    pub(crate) fn conflicting_entry(
        &self,
        member: &MemberId,
        incarnation: Incarnation,
        ring_epoch: u64,
    ) -> Option<(MemberEntry, bool)> {
        let state = self.state.lock();
        let view = state.view.as_ref()?;
        let replacing = view.replacing_entry(member, incarnation, ring_epoch);
        let entry = replacing.or_else(|| view.conflicting_entry(member, incarnation))?;
        Some((entry.clone(), replacing.is_some()))
    }

    /// Returns the address of another node that the sender of `delta` treats as this member, if any.
    pub(crate) fn conflicting_address(&self, delta: &Delta) -> Option<String> {
        let state = self.state.lock();
        Some(state.view.as_ref()?.conflicting_address(delta)?.to_owned())
    }

    fn new_entry(&self, identity: &Identity) -> MemberEntry {
        MemberEntry {
            member: identity.member.clone(),
            incarnation: self.state.lock().incarnation,
            version: 1,
            peer_address: self.addresses.peer.clone(),
            client_address: self.addresses.client.clone(),
            admin_address: self.addresses.admin.clone(),
            zone: identity.zone.clone(),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            starts: self.starts,
            synced: 0,
        }
    }

    /// Returns this node's member ID and the base ring, once it has both.
    pub(crate) fn ring(&self) -> Option<(MemberId, Arc<Ring>)> {
        let state = self.state.lock();
        let view = state.view.as_ref()?;
        Some((view.me().member.clone(), Arc::clone(view.ring()?)))
    }

    /// Returns the base ring and the rings proposed to follow it.
    pub(crate) fn transition(&self) -> Option<Transition> {
        self.state.lock().view.as_ref()?.transition().cloned()
    }

    /// Durably proposes `ring` as the base ring's successor, with the members in `dead` declared dead.
    ///
    /// # Errors
    /// FAILED_PRECONDITION if [`Transition::propose`] rejects the proposal.
    pub(crate) async fn propose(
        &self,
        writer: &Writer,
        ring: Arc<Ring>,
        dead: BTreeSet<MemberId>,
    ) -> Result<(), Failure> {
        let to_failure = |error: ProposeRejected| {
            if matches!(error, ProposeRejected::TooMany) {
                Limit::RingChanges.record();
            }
            Failure::new(Reason::StalePlan, error.to_string())
        };
        self.change_view(writer, |view| {
            view.propose(Arc::clone(&ring), dead.clone()).map_err(to_failure)
        })
        .await
    }

    /// Declares members permanently dead on an administrator's request; see [`Transition::declare_dead`].
    /// Returns true if the view changed.
    ///
    /// # Errors
    /// If the change cannot be persisted.
    pub(crate) async fn declare_dead(
        &self,
        writer: &Writer,
        dead: &BTreeSet<MemberId>,
    ) -> Result<bool, Failure> {
        self.change_view(writer, |view| Ok(view.declare_dead(dead))).await
    }

    /// Confirms this node's next ring transition step, given its `local` progress. Returns the persisted
    /// confirmation (mark) for gossip, or `None` if no step is due or it cannot be persisted.
    pub(crate) async fn confirm_next_step(&self, writer: &Writer, local: LocalProgress) -> Option<StepMark> {
        let mark = self.state.lock().view.as_ref()?.next_step_mark(local)?;
        let recorded = self
            .change_view(writer, |view| {
                // Gossip may have changed the view since the mark was computed.
                if view.next_step_mark(local).as_ref() == Some(&mark) {
                    view.record_step_mark(mark.clone());
                    Ok(true)
                } else {
                    Ok(false)
                }
            })
            .await;
        match recorded {
            Ok(recorded) => recorded.then_some(mark),
            Err(error) => {
                tracing::warn!(step = ?mark.step, error = error.message, "failed to persist a ring transition step");
                None
            }
        }
    }

    /// Returns true if this node knows every ring for which its earlier incarnations may have confirmed
    /// transition steps, or if no ring transition is in progress. A node that lost its transition state knows
    /// these rings again once every member has responded to its gossip. While the result is false, a
    /// recovering store does not count towards read quorums.
    pub(crate) fn knows_all_rings(&self) -> bool {
        let state = self.state.lock();
        let transition = state.view.as_ref().and_then(View::transition);
        transition.is_none_or(|transition| transition.next().is_none() || transition.is_state_complete())
    }

    /// Returns true if no ring transition prevents a recovered store from counting towards read quorums
    /// again. `pulled` is the newest ring for which this node has pulled all its data.
    pub(crate) fn can_be_trusted(&self, pulled: Option<RingVersion>) -> bool {
        let state = self.state.lock();
        let transition = state.view.as_ref().and_then(View::transition);
        transition.is_some_and(|transition| transition.can_be_trusted(pulled))
    }

    /// Returns true if this node's view is complete enough to confirm that another member has lost no data.
    pub(crate) fn can_confirm_peers(&self) -> bool {
        self.state
            .lock()
            .view
            .as_ref()
            .is_some_and(View::can_confirm_peers)
    }

    fn in_transition(&self) -> bool {
        let state = self.state.lock();
        let transition = state.view.as_ref().and_then(View::transition);
        transition.is_some_and(|transition| transition.next().is_some())
    }

    /// Returns true if this node may start to pull the partitions that it gains in the next ring.
    pub(crate) fn can_sync(&self) -> bool {
        let state = self.state.lock();
        let transition = state.view.as_ref().and_then(View::transition);
        transition.is_some_and(Transition::can_sync)
    }

    /// Records a gossip response from `member`. Returns true if this node had lost its state and has now
    /// received a response from every member.
    pub(crate) fn on_response_from(&self, member: &MemberId) -> bool {
        let mut state = self.state.lock();
        state
            .view
            .as_mut()
            .is_some_and(|view| view.on_response_from(member))
    }

    /// Applies `change` to a copy of the view, persists the copy, then applies `change` to the live view.
    /// Concurrent gossip updates are preserved.
    async fn change_view<T>(
        &self,
        writer: &Writer,
        change: impl Fn(&mut View) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let _guard = self.change_lock.lock().await;
        let no_ring = || Failure::new(Reason::NoRing, "this node does not belong to a cluster yet");
        let mut updated = self.state.lock().view.as_ref().cloned().ok_or_else(no_ring)?;
        change(&mut updated)?;
        self.persist(writer, metadata::view_batch(&updated)).await?;
        let mut state = self.state.lock();
        change(state.view.as_mut().ok_or_else(no_ring)?)
    }

    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.state.lock().view.as_ref().map(View::cluster_id)
    }

    /// Returns the host:port of this node's health probes, metrics and web UI.
    pub(crate) fn http_address(&self) -> &str {
        &self.addresses.http
    }

    pub(crate) fn client_address(&self) -> &str {
        &self.addresses.client
    }

    pub(crate) fn incarnation(&self) -> Incarnation {
        self.state.lock().incarnation
    }

    /// Returns this node's own member entry, or `None` while the node is unassigned.
    pub(crate) fn me(&self) -> Option<MemberEntry> {
        self.state.lock().view.as_ref().map(|view| view.me().clone())
    }

    pub(crate) fn entry(&self, member: &MemberId) -> Option<MemberEntry> {
        self.state.lock().view.as_ref()?.get(member).cloned()
    }

    /// Returns the newest known incarnation of `member`, without copying its entry.
    pub(crate) fn incarnation_of(&self, member: &MemberId) -> Option<Incarnation> {
        Some(self.state.lock().view.as_ref()?.get(member)?.incarnation)
    }

    pub(crate) fn entries(&self) -> Vec<MemberEntry> {
        self.state
            .lock()
            .view
            .as_ref()
            .map_or_default(|view| view.members().cloned().collect())
    }

    pub(crate) fn log(&self) -> Vec<LogEntry> {
        self.state
            .lock()
            .view
            .as_ref()
            .map_or_default(|view| view.log().cloned().collect())
    }

    /// Returns the reason why this node has no ring to serve yet.
    pub(crate) fn not_ready_reason(&self) -> String {
        if let Some(inactive) = self.inactive_store() {
            return inactive.not_ready_reason();
        }
        let reason = match self.state.lock().view.as_ref() {
            None => "unassigned: waiting for Bootstrap or Join",
            Some(view) if view.ring().is_none() => "joining: waiting for a ring from a seed",
            Some(_) => {
                "joining: the ring does not list this member, or the configured quorums are invalid for it"
            }
        };
        reason.to_owned()
    }

    /// Returns the header for a peer message to member `recipient`, or `None` while this node has no
    /// identity.
    pub(crate) fn header(&self, recipient: &str) -> Option<Header> {
        self.state.lock().header(recipient)
    }

    /// Like [`Self::header`] without a recipient, but cached until the view changes.
    pub(super) fn own_header(&self) -> Option<Arc<Header>> {
        let mut state = self.state.lock();
        if state.view.own_header.is_none() {
            state.view.own_header = state.header("").map(Arc::new);
        }
        state.view.own_header.clone()
    }

    /// Returns the destination for calls to `member`, or `None` while its address is unknown.
    pub(crate) fn destination(&self, member: &MemberId) -> Option<Destination> {
        let mut state = self.state.lock();
        if let Some(destination) = state.view.destinations.get(member) {
            return Some(destination.clone());
        }
        let entry = state.view.as_ref()?.get(member)?;
        let destination = Destination {
            member: member.clone(),
            address: entry.peer_address.as_str().into(),
            generation: entry.incarnation.generation,
            header: Arc::new(state.header(member.as_str())?),
        };
        state
            .view
            .destinations
            .insert(member.clone(), destination.clone());
        Some(destination)
    }

    async fn persist(&self, writer: &Writer, batch: Batch) -> Result<(), Failure> {
        if self.sealed.load(Ordering::Relaxed) {
            return Err(not_ready("restarting as a member of a new cluster"));
        }
        let result = writer.write_meta(batch, true).await;
        result.map(drop).map_err(|error| {
            Failure::new(
                Reason::Storage,
                format!("failed to persist the membership: {error}"),
            )
        })
    }

    pub(crate) fn digest(&self) -> Option<ViewDigest> {
        self.state.lock().view.as_ref().map(View::digest)
    }

    pub(crate) fn compact_digest(&self) -> Option<ViewDigest> {
        self.state.lock().view.as_ref().map(View::compact_digest)
    }

    pub(crate) fn reply_to_digest(&self, digest: &ViewDigest) -> Option<DigestReply> {
        self.state
            .lock()
            .view
            .as_ref()
            .map(|view| view.reply_to_digest(digest))
    }

    pub(crate) fn delta_for(&self, request: &DeltaRequest) -> Option<Delta> {
        self.state
            .lock()
            .view
            .as_ref()
            .map(|view| view.delta_for(request))
    }

    /// Merges a gossip delta into the view and persists the result.
    pub(crate) async fn merge(&self, writer: &Writer, delta: Delta) -> GossipOutcome {
        let changes = {
            let mut state = self.state.lock();
            let Some(view) = state.view.as_mut() else {
                return GossipOutcome::default();
            };
            let changes = view.merge(delta);
            if !changes.policies.is_empty() {
                self.reload_settings(&mut state);
            }
            changes
        };
        for rejection in &changes.rejected {
            tracing::warn!(refusal = %rejection, "rejected part of a gossip message");
            match rejection {
                DeltaRejection::Policy(PolicyEntryError::Full(_)) => Limit::BucketPolicies.record(),
                DeltaRejection::Full(_) => Limit::Members.record(),
                _ => {}
            }
        }
        if changes == ViewChanges::default() {
            return GossipOutcome::default();
        }
        let _guard = self.change_lock.lock().await;
        // Sync ring and policy changes: the sender of a policy relies on it being in effect here.
        let must_sync = changes.ring || !changes.policies.is_empty();
        self.persist_view(writer, must_sync || self.in_transition()).await;
        GossipOutcome {
            ring: changes.ring,
            conflicting_incarnation: changes.self_superseded,
            members: changes.members,
        }
    }

    /// When `announcer` is due, gossips the sequence number of the store's last synced write, so that peers
    /// can detect a later disk rollback. Also persists `time`, if given, as the store's snapshot timestamp.
    pub(crate) async fn announce_synced(
        &self,
        writer: &Writer,
        announcer: &mut Announcer,
        time: Option<metadata::SnapshotTime>,
    ) {
        let announced = match self.state.lock().view.as_mut() {
            Some(view) => announcer.announce(view, writer.synced_sequence(), clock::monotonic_ms()),
            None => false,
        };
        if !announced {
            return;
        }
        let _guard = self.change_lock.lock().await;
        self.persist_view(writer, false).await;
        if !self.sealed.load(Ordering::Relaxed)
            && let Some(time) = time
            && let Err(error) = writer
                .write_meta(metadata::snapshot_time_batch(time), false)
                .await
        {
            tracing::warn!(%error, "failed to persist the store's snapshot timestamp");
        }
    }

    /// Persists the view. During a ring transition, callers must pass `sync` before they respond to gossip,
    /// because a peer relies on this node not forgetting its incarnation.
    async fn persist_view(&self, writer: &Writer, sync: bool) {
        let batch = self.state.lock().view.as_ref().map(metadata::view_batch);
        if let Some(batch) = batch.filter(|_| !self.sealed.load(Ordering::Relaxed))
            && let Err(error) = writer.write_meta(batch, sync).await
        {
            tracing::warn!(%error, "failed to persist membership updates from gossip");
        }
    }

    /// Starts a new incarnation because peers know a later one than the disk does, which means that the
    /// volume was emptied. The current incarnation's counters may already have been used.
    pub(crate) async fn supersede(&self, writer: &Writer, peer_known: Incarnation) {
        self.begin_incarnation(writer, peer_known, false).await;
    }

    /// Like [`supersede`](Self::supersede). With `force`, starts a new incarnation even if the current one
    /// is already later than `peer_known`. A rolled-back volume needs this: only under a new incarnation do
    /// the peers' records of earlier ones stop indicating a rollback.
    pub(crate) async fn begin_incarnation(&self, writer: &Writer, peer_known: Incarnation, force: bool) {
        let _guard = self.change_lock.lock().await;
        let current = self.incarnation();
        if !force && current.generation > peer_known.generation {
            // Another peer's message has already triggered the new incarnation.
            return;
        }
        let renewal = metadata::supersede(current, peer_known.generation, clock::random_u64());
        tracing::warn!(%current, remembered = %peer_known, renewed = %renewal.incarnation,
            "peers know another incarnation of this member, so its disk lost data; starting a new one");
        if let Err(error) = writer.renew(&renewal).await {
            tracing::error!(%error, "failed to persist the new incarnation");
            return;
        }
        if let Err(error) = writer
            .write_meta(metadata::clear_previous_incarnation_batch(), true)
            .await
        {
            tracing::error!(%error, "failed to delete the record of the previous incarnation");
        }
        let mut state = self.state.lock();
        state.incarnation = renewal.incarnation;
        if let Some(view) = state.view.as_mut() {
            view.update_self(|me| me.incarnation = renewal.incarnation);
            view.mark_state_incomplete();
        }
    }
}

/// The partner of a gossip exchange.
#[derive(Debug, Clone)]
pub(crate) enum GossipTarget {
    /// A member whose address is known.
    Member(MemberId),
    /// A seed address. The member at that address is not known in advance.
    Seed(String),
}

/// Builds a ring member from the fields of an admin request. A weight of 0 means 1.
///
/// # Errors
/// INVALID_ARGUMENT if the ID, zone or weight is invalid.
pub(crate) fn parse_member(id: &str, zone: &str, weight: u32) -> Result<Member, Failure> {
    let invalid = |error: dynamo_core::types::NameError| Failure::invalid(error.to_string());
    if weight > WEIGHT_MAX {
        Limit::AdminArgument.record();
        return Err(Failure::invalid(format!(
            "the weight of {id:?} is {weight} but must be 1..={WEIGHT_MAX}"
        )));
    }
    Ok(Member {
        id: MemberId::new(id).map_err(invalid)?,
        zone: Zone::new(zone).map_err(invalid)?,
        weight: weight.max(1),
    })
}

fn deduplicate(seeds: Vec<String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    seeds
        .into_iter()
        .filter(|seed| seen.insert(seed.clone()))
        .collect()
}
