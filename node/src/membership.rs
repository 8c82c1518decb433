//! The identity of this node and the members that it knows: the core's gossip view, stored on disk. Paper:
//! §4.8.1.
//!
//! An assignment (bootstrap, join) is on disk before the call is answered. News from gossip is used at once
//! and stored later; after a crash the node hears it again.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use dynamo_core::{
    bucket::Buckets,
    membership::{
        Announcer, Changes, Delta, DeltaRefusal, DeltaRequest, Detector, DigestReply, Gossip, GossipPartner,
        LogEntry, MemberEntry, PolicyEntryError, RingVersion, SelfHistory, View, ViewDigest,
    },
    ring::{Member, Ring, WEIGHT_MAX},
    transition::{LocalProgress, ProposeRefused, StepMark, Transition},
    types::{ClusterId, Incarnation, MemberId, Zone},
};
use dynamo_proto::peer::Header;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    clock,
    durable::{self, Identity, Started},
    failure::{Failure, Reason, not_ready},
    limit::Limit,
    peers::Destination,
    rollback::kept,
    storage::{Batch, writer::Writer},
};

mod assign;

mod away;

pub(crate) use away::AwayStore;
use away::HeldStore;

mod settings;

/// Where this node can be reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Addresses {
    pub(crate) peer: String,
    pub(crate) client: String,
    pub(crate) admin: String,
    /// Known to this node alone: gossip does not tell it.
    pub(crate) http: String,
}

/// The node's identity and view.
pub(crate) struct Membership {
    addresses: Addresses,
    starts: u64,
    state: Mutex<MembershipState>,
    /// Held over a change and its way to the disk, so that the disk never goes back.
    change: tokio::sync::Mutex<()>,
    /// An administrator has said what a copy is to be.
    word: Notify,
    /// What is kept is for the next start, as a member of another cluster.
    sealed: AtomicBool,
}

struct MembershipState {
    incarnation: Incarnation,
    view: ViewSnapshot,
    /// In place of the view, while this node speaks for nobody.
    held: Option<HeldStore>,
    /// Where this member lived before it moved here.
    before: Option<String>,
    /// The view's policies, read.
    buckets: Buckets,
    seeds: Vec<String>,
    formats_read: u32,
}

/// The view, and what is worked out of it.
#[derive(Default)]
struct ViewSnapshot {
    view: Option<View>,
    /// Asked for by every request to a peer.
    destinations: HashMap<MemberId, Destination>,
}

impl ViewSnapshot {
    fn as_ref(&self) -> Option<&View> {
        self.view.as_ref()
    }

    fn as_mut(&mut self) -> Option<&mut View> {
        self.destinations.clear();
        self.view.as_mut()
    }

    fn set(&mut self, view: View) {
        self.destinations.clear();
        self.view = Some(view);
    }
}

impl MembershipState {
    fn header(&self, recipient: &str) -> Option<Header> {
        let view = self.view.as_ref()?;
        Some(Header {
            cluster_id: Bytes::copy_from_slice(&view.cluster_id().0),
            member_id: view.me().member.as_str().to_owned(),
            incarnation: Some(dynamo_proto::peer::Incarnation {
                generation: self.incarnation.generation,
                id: self.incarnation.id,
            }),
            ring_epoch: view.ring().map_or(0, |ring| ring.epoch()),
            recipient: recipient.to_owned(),
            reads_epoch: view
                .transition()
                .and_then(Transition::read)
                .map_or(0, |ring| ring.epoch()),
            newest: view.transition().map(|transition| {
                let newest = transition.newest();
                dynamo_proto::peer::RingVersion {
                    epoch: newest.epoch,
                    hash: newest.hash,
                }
            }),
            formats_read: self.formats_read,
            formats_written: view.formats().generation(),
        })
    }

    /// Decodes the view's bucket policies again. A policy that cannot be decoded is logged and left out.
    fn read_policies(&mut self) {
        let (buckets, unreadable) = self.view.as_ref().map(View::buckets).unwrap_or_default();
        for (name, error) in unreadable {
            tracing::warn!(bucket = name, %error, "the policy of a bucket cannot be read");
        }
        self.buckets = buckets;
    }
}

/// What came of a message of gossip.
#[derive(Debug, Default)]
pub(crate) struct GossipOutcome {
    /// The base ring is another one, or there is news of what follows it.
    pub(crate) ring: bool,
    /// Peers remember this life of the member, which the disk does not, or more of it.
    pub(crate) exposed: Option<Incarnation>,
    /// Of whom there are news.
    pub(crate) members: Vec<MemberId>,
}

pub(crate) struct Bootstrapped {
    pub(crate) ring: Arc<Ring>,
    pub(crate) created: bool,
}

impl Membership {
    /// Takes up what the disk holds.
    ///
    /// # Errors
    /// If the kept view cannot be read.
    pub(crate) fn new(
        started: &Started,
        addresses: Addresses,
        configured: &[String],
        formats_read: u32,
    ) -> anyhow::Result<Self> {
        let mut seeds = configured.to_vec();
        if let Some(bytes) = &started.seeds {
            let kept = std::str::from_utf8(bytes)?
                .split(',')
                .filter(|seed| !seed.is_empty());
            seeds.extend(kept.map(ToOwned::to_owned));
        }
        let membership = Self {
            starts: started.starts,
            state: Mutex::new(MembershipState {
                incarnation: started.incarnation,
                view: ViewSnapshot::default(),
                held: None,
                before: started
                    .moved
                    .as_ref()
                    .map(|home| String::from_utf8_lossy(home).into_owned()),
                buckets: Buckets::new(),
                seeds: unique(seeds),
                formats_read,
            }),
            change: tokio::sync::Mutex::default(),
            word: Notify::new(),
            sealed: AtomicBool::new(false),
            addresses,
        };
        if let Some(identity) = &started.identity {
            let mut view = match &started.view {
                Some(bytes) => View::decode(bytes.clone())?,
                None => View::new(identity.cluster, membership.entry_of(identity), None),
            };
            anyhow::ensure!(
                view.formats().admits(formats_read),
                "this release ({}) is older than the one to which the upgrade of cluster {} was finished; start that one or a newer one",
                env!("CARGO_PKG_VERSION"),
                identity.cluster
            );
            if let Some(excess) = started.excess_policies.clone() {
                view.merge_excess_policies(excess)?;
            }
            let entry = membership.entry_of(identity);
            view.update_self(|me| {
                *me = MemberEntry {
                    version: me.version,
                    // Of this store, which is another one than the last statement was about if that was set aside.
                    synced: started.found,
                    ..entry
                }
            });
            if started.since.len() >= dynamo_core::membership::history::LIVES_SINCE_MAX {
                Limit::UnconfirmedRestarts.record();
            }
            let view = view.with_history(SelfHistory {
                previous: started
                    .previous
                    .filter(|previous| *previous != started.incarnation),
                since: started.since.clone(),
                recovered: started.recovered,
            });
            let mut view = view;
            if started.suspect.is_some() {
                // The store was set aside, or emptied: what was kept of the view may be older than what others were told.
                view.forget();
            }
            let mut state = membership.state.lock();
            if let Some(home) = started.home.clone() {
                let copy = started.copy.is_some();
                state.held = Some(HeldStore { view, home, copy });
            } else {
                state.view.set(view);
                state.read_policies();
            }
            drop(state);
        }
        Ok(membership)
    }

    /// See [`View::doubts`].
    pub(crate) fn doubts(&self, member: &MemberId, life: Incarnation) -> Option<MemberEntry> {
        self.state.lock().view.as_ref()?.doubts(member, life).cloned()
    }

    /// See [`View::said_to_live`].
    pub(crate) fn said_to_live(&self, delta: &Delta) -> Option<String> {
        let state = self.state.lock();
        Some(state.view.as_ref()?.said_to_live(delta)?.to_owned())
    }

    fn entry_of(&self, identity: &Identity) -> MemberEntry {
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

    /// The base ring and this node's name, once it has both.
    pub(crate) fn ring(&self) -> Option<(MemberId, Arc<Ring>)> {
        let state = self.state.lock();
        let view = state.view.as_ref()?;
        Some((view.me().member.clone(), Arc::clone(view.ring()?)))
    }

    /// The base ring and what follows it.
    pub(crate) fn transition(&self) -> Option<Transition> {
        self.state.lock().view.as_ref()?.transition().cloned()
    }

    /// Proposes that a ring follows the base; on disk before it is told to anybody.
    ///
    /// # Errors
    /// As [`Transition::propose`]; FAILED_PRECONDITION.
    pub(crate) async fn propose(
        &self,
        writer: &Writer,
        ring: Arc<Ring>,
        dead: BTreeSet<MemberId>,
    ) -> Result<(), Failure> {
        let refused = |error: ProposeRefused| {
            if matches!(error, ProposeRefused::TooMany) {
                Limit::RingChanges.record();
            }
            Failure::new(Reason::StalePlan, error.to_string())
        };
        self.change_view(writer, |view| {
            view.propose(Arc::clone(&ring), dead.clone()).map_err(refused)
        })
        .await
    }

    /// Takes an administrator's word that members are gone for good, as [`Transition::declare_dead`] has it. True if that is news.
    ///
    /// # Errors
    /// If it cannot be kept.
    pub(crate) async fn declare_dead(
        &self,
        writer: &Writer,
        dead: &BTreeSet<MemberId>,
    ) -> Result<bool, Failure> {
        self.change_view(writer, |view| Ok(view.declare_dead(dead))).await
    }

    /// Gives the mark that is due, if one is; on disk before it is told to anybody.
    pub(crate) async fn give_mark(&self, writer: &Writer, local: LocalProgress) -> Option<StepMark> {
        let due = self.state.lock().view.as_ref()?.due(local)?;
        let given = self
            .change_view(writer, |view| {
                // News may have come in between.
                if view.due(local).as_ref() == Some(&due) {
                    view.give(due.clone());
                    Ok(true)
                } else {
                    Ok(false)
                }
            })
            .await;
        match given {
            Ok(given) => given.then_some(due),
            Err(error) => {
                tracing::warn!(step = ?due.step, error = error.message, "cannot keep a step of a change of the ring");
                None
            }
        }
    }

    /// False while a ring is to follow and this node, which lost its memory, has not heard from all members since.
    pub(crate) fn remembers(&self) -> bool {
        let state = self.state.lock();
        let transition = state.view.as_ref().and_then(View::transition);
        transition.is_none_or(|transition| transition.next().is_none() || transition.remembers())
    }

    /// See [`Transition::may_be_trusted`].
    pub(crate) fn may_be_trusted(&self, pulled: Option<RingVersion>) -> bool {
        let state = self.state.lock();
        let transition = state.view.as_ref().and_then(View::transition);
        transition.is_some_and(|transition| transition.may_be_trusted(pulled))
    }

    /// Whether this node's word counts that another one has lost nothing.
    pub(crate) fn vouches(&self) -> bool {
        self.state.lock().view.as_ref().is_some_and(View::vouches)
    }

    fn in_transition(&self) -> bool {
        let state = self.state.lock();
        let transition = state.view.as_ref().and_then(View::transition);
        transition.is_some_and(|transition| transition.next().is_some())
    }

    /// Whether what the next ring makes this node hold may be pulled now.
    pub(crate) fn may_sync(&self) -> bool {
        let state = self.state.lock();
        let transition = state.view.as_ref().and_then(View::transition);
        transition.is_some_and(Transition::may_sync)
    }

    /// A member has answered by gossip. True if this node, which had lost its memory, has now heard from everybody.
    pub(crate) fn heard_from(&self, member: &MemberId) -> bool {
        let mut state = self.state.lock();
        state.view.as_mut().is_some_and(|view| view.heard_from(member))
    }

    /// Makes a change of the view durable, then makes it. What gossip brings meanwhile stays.
    async fn change_view<T>(
        &self,
        writer: &Writer,
        change: impl Fn(&mut View) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let _change = self.change.lock().await;
        let no_ring = || Failure::new(Reason::NoRing, "this node belongs to no cluster yet");
        let mut kept = self.state.lock().view.as_ref().cloned().ok_or_else(no_ring)?;
        change(&mut kept)?;
        self.persist(writer, durable::whole_view(&kept)).await?;
        let mut state = self.state.lock();
        change(state.view.as_mut().ok_or_else(no_ring)?)
    }

    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.state.lock().view.as_ref().map(View::cluster_id)
    }

    /// host:port of this node's probes, metrics and page.
    pub(crate) fn http_address(&self) -> &str {
        &self.addresses.http
    }

    pub(crate) fn incarnation(&self) -> Incarnation {
        self.state.lock().incarnation
    }

    /// What this node says about itself; none while it is unassigned.
    pub(crate) fn me(&self) -> Option<MemberEntry> {
        self.state.lock().view.as_ref().map(|view| view.me().clone())
    }

    pub(crate) fn entry(&self, member: &MemberId) -> Option<MemberEntry> {
        self.state.lock().view.as_ref()?.get(member).cloned()
    }

    pub(crate) fn entries(&self) -> Vec<MemberEntry> {
        self.state
            .lock()
            .view
            .as_ref()
            .map(|view| view.members().cloned().collect())
            .unwrap_or_default()
    }

    pub(crate) fn log(&self) -> Vec<LogEntry> {
        self.state
            .lock()
            .view
            .as_ref()
            .map(|view| view.log().cloned().collect())
            .unwrap_or_default()
    }

    /// Why this node serves nothing yet.
    pub(crate) fn not_ready_reason(&self) -> String {
        if let Some(away) = self.away() {
            return away.why();
        }
        let reason = match self.state.lock().view.as_ref() {
            None => "unassigned: waits for Bootstrap or Join",
            Some(view) if view.ring().is_none() => {
                "joining: waits for a ring, which gossip with a seed brings"
            }
            Some(_) => "joining: the ring does not list this member, or its quorums do not fit",
        };
        reason.to_owned()
    }

    /// What goes into a message to `recipient`.
    pub(crate) fn header(&self, recipient: &str) -> Option<Header> {
        self.state.lock().header(recipient)
    }

    /// A member as a destination; none while its address is not known.
    pub(crate) fn to(&self, member: &MemberId) -> Option<Destination> {
        let mut state = self.state.lock();
        if let Some(to) = state.view.destinations.get(member) {
            return Some(to.clone());
        }
        let to = Destination {
            member: member.clone(),
            address: state.view.as_ref()?.get(member)?.peer_address.as_str().into(),
            header: Arc::new(state.header(member.as_str())?),
        };
        state.view.destinations.insert(member.clone(), to.clone());
        Some(to)
    }

    async fn persist(&self, writer: &Writer, batch: Batch) -> Result<(), Failure> {
        if self.sealed.load(Ordering::Relaxed) {
            return Err(not_ready("it is about to begin anew"));
        }
        let written = writer.meta(batch, true).await;
        written
            .map(drop)
            .map_err(|error| Failure::new(Reason::Storage, format!("cannot store the membership: {error}")))
    }

    /// With whom to gossip now.
    pub(crate) fn gossip_target(&self, detector: &Detector) -> Option<GossipTarget> {
        let state = self.state.lock();
        let view = state.view.as_ref()?;
        match Gossip::new(state.seeds.len()).next_target(view, detector, clock::random_u64())? {
            GossipPartner::Member(member) => Some(GossipTarget::Member(member)),
            GossipPartner::Seed(index) => state.seeds.get(index).cloned().map(GossipTarget::Seed),
        }
    }

    pub(crate) fn digest(&self) -> Option<ViewDigest> {
        self.state.lock().view.as_ref().map(View::digest)
    }

    pub(crate) fn answer(&self, digest: &ViewDigest) -> Option<DigestReply> {
        self.state.lock().view.as_ref().map(|view| view.answer(digest))
    }

    pub(crate) fn delta_for(&self, wanted: &DeltaRequest) -> Option<Delta> {
        self.state.lock().view.as_ref().map(|view| view.delta_for(wanted))
    }

    /// Takes what gossip brought and keeps it.
    pub(crate) async fn merge(&self, writer: &Writer, delta: Delta) -> GossipOutcome {
        let changes = {
            let mut state = self.state.lock();
            let Some(view) = state.view.as_mut() else {
                return GossipOutcome::default();
            };
            let changes = view.merge(delta);
            if !changes.policies.is_empty() {
                state.read_policies();
            }
            changes
        };
        for refusal in &changes.refused {
            tracing::warn!(%refusal, "a part of a gossip message was refused");
            match refusal {
                DeltaRefusal::Policy(PolicyEntryError::Full(_)) => Limit::BucketPolicies.record(),
                DeltaRefusal::Full(_) => Limit::Members.record(),
                _ => {}
            }
        }
        if changes == Changes::default() {
            return GossipOutcome::default();
        }
        let _change = self.change.lock().await;
        // The sender of a policy relies on its being in effect here.
        let told = changes.ring || !changes.policies.is_empty();
        self.keep(writer, told || self.in_transition()).await;
        GossipOutcome {
            ring: changes.ring,
            exposed: changes.self_superseded,
            members: changes.members,
        }
    }

    /// Says how far this node's store is on its disk, now and then.
    pub(crate) async fn announce_synced(&self, writer: &Writer, announcer: &mut Announcer) {
        let announced = match self.state.lock().view.as_mut() {
            Some(view) => announcer.announce(view, writer.synced(), clock::monotonic_ms()),
            None => false,
        };
        if !announced {
            return;
        }
        let _change = self.change.lock().await;
        self.keep(writer, false).await;
        if !self.sealed.load(Ordering::Relaxed)
            && let Err(error) = writer.meta(kept::as_of(clock::wall_ms()), false).await
        {
            tracing::warn!(%error, "cannot keep of which moment the data are");
        }
    }

    /// While the ring changes, what was heard is synced before it is answered: of whose life this node knows, that member counts on.
    async fn keep(&self, writer: &Writer, sync: bool) {
        let batch = self.state.lock().view.as_ref().map(durable::whole_view);
        if let Some(batch) = batch.filter(|_| !self.sealed.load(Ordering::Relaxed))
            && let Err(error) = writer.meta(batch, sync).await
        {
            tracing::warn!(%error, "cannot keep the membership that gossip brought");
        }
    }

    /// Peers remember a later life of this member than the disk does: the volume was emptied. Its counters may have been
    /// given before, so it goes on as another incarnation.
    pub(crate) async fn supersede(&self, writer: &Writer, remembered: Incarnation) {
        self.begin_life(writer, remembered, false).await;
    }

    /// As [`supersede`](Self::supersede). `always`: also if this life is a later one already, as on a volume that was put back in time.
    /// Only of another life is what others remember of those before no proof any more.
    pub(crate) async fn begin_life(&self, writer: &Writer, remembered: Incarnation, always: bool) {
        let _change = self.change.lock().await;
        let current = self.incarnation();
        if !always && current.generation > remembered.generation {
            // Another peer was faster.
            return;
        }
        let renewal = durable::supersede(current, remembered.generation, clock::random_u64());
        tracing::warn!(%current, %remembered, renewed = %renewal.incarnation, "peers remember another life of this member");
        if let Err(error) = writer.renew(&renewal).await {
            tracing::error!(%error, "cannot store the new incarnation");
            return;
        }
        if let Err(error) = writer.meta(kept::no_past(), true).await {
            tracing::error!(%error, "cannot forget what was found of the life before");
        }
        let mut state = self.state.lock();
        state.incarnation = renewal.incarnation;
        if let Some(view) = state.view.as_mut() {
            view.update_self(|me| me.incarnation = renewal.incarnation);
            view.forget();
        }
    }
}

/// With whom to gossip.
#[derive(Debug, Clone)]
pub(crate) enum GossipTarget {
    /// A member whose address is known.
    Member(MemberId),
    /// An address, whichever node answers there.
    Seed(String),
}

/// A zone's name from a request.
///
/// # Errors
/// INVALID_ARGUMENT with the rule.
pub(crate) fn member(id: &str, zone: &str, weight: u32) -> Result<Member, Failure> {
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

fn unique(seeds: Vec<String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    seeds
        .into_iter()
        .filter(|seed| seen.insert(seed.clone()))
        .collect()
}
