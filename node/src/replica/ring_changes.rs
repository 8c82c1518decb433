//! Applies ring changes to the local replica: activates the rings of the membership view, and updates the
//! Merkle trees, the anti-entropy schedule and the recovery plan to match. A node that no ring lists any more
//! restarts with an empty store, after it has handed off its records.

use std::{ops::Bound, sync::Arc};

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::{
    health::{Condition, Use},
    membership::RingVersion,
    mutant,
    quorum::Quorum,
    ring::Ring,
    transition::{Layouts, LocalProgress, Step},
    types::{MemberId, PartitionId},
};
use dynamo_storage::{
    Batch, KeySpace, ScanLimit, Store, StoreError,
    quarantine::{self, Disposal},
};

use crate::{cluster::ActiveRings, replica::LocalReplica};

/// The lowest write quorum (W) that a request may specify.
const LOWEST_W: u32 = 1;

impl LocalReplica {
    /// Installs the rings once a node that was started at a new address may act as its member, because the
    /// member has moved here or has formed a new cluster.
    pub(crate) fn on_activated(&self) {
        self.trust
            .update(|trust| trust.on_activated(clock::monotonic_ms()));
        self.activate_rings(true);
    }

    /// Installs the rings of the membership view after that view has changed.
    pub(crate) fn on_ring_changed(&self) {
        self.activate_rings(false);
    }

    /// Installs the rings of the current membership view for routing requests. `is_startup` is true if the
    /// node has served no requests yet, so that any stored records predate this start. A node that was
    /// removed from the ring restarts with an empty store instead.
    pub(super) fn activate_rings(&self, is_startup: bool) {
        let _guard = self.cluster.rings.update_lock();
        if self.dead.is_handing_off() {
            return;
        }
        let Some((me, transition)) = self
            .cluster
            .membership
            .me()
            .zip(self.cluster.membership.transition())
        else {
            return;
        };
        let (me, previous) = (me.member, self.cluster.rings.active());
        let layouts = Layouts::from_transition(&transition, previous.as_deref().map(ActiveRings::layouts));
        let ring = layouts.base().ring();
        let was_removed = layouts.has_left(previous.as_deref().map(ActiveRings::layouts), &me, &transition);
        let has_early_writes = self
            .cluster
            .rings
            .has_caught_up_with_early_writes(transition.newest());
        if was_removed && (previous.is_some() || has_early_writes || (is_startup && self.records.has_any())) {
            let handed_over = previous.is_some_and(|previous| self.has_handed_over(&previous));
            mutant!("LeaverKeepsItsStore", let handed_over = false);
            return self.on_removed(handed_over);
        }
        if !layouts.lists(&me) {
            return;
        }
        let Some(quorum) = self.quorum(ring) else { return };
        let is_new_base = previous
            .as_ref()
            .is_none_or(|previous| previous.placement().ring().version() != ring.version());
        if is_new_base {
            let members = ring.members().iter().map(|member| member.id.clone());
            self.cluster
                .clock
                .set_peers(members.filter(|member| *member != me).collect());
            self.on_base_changed(&layouts, &me, quorum);
            if let Some(previous) = &previous {
                self.cluster.rings.schedule_unowned(previous, &layouts);
            }
        }
        self.await_dead_members(previous.as_deref().map(ActiveRings::layouts), &layouts);
        self.retain_trees(&layouts, &me);
        self.plan_recovery(&layouts, &me);
        let have_sources_changed =
            |previous: &Arc<ActiveRings>| layouts.have_sources_changed(previous.layouts());
        if previous.as_ref().is_some_and(have_sources_changed) {
            self.cluster.rings.restart_sync(&layouts, &me);
        } else {
            self.cluster.rings.plan_sync(&layouts, &me);
        }
        self.cluster.rings.set_active(Some(ActiveRings::new(
            layouts,
            me,
            quorum,
            Arc::clone(&self.cluster.membership.roster),
        )));
        self.cluster.wakeups.trigger_transition();
    }

    /// Handles a peer's report that this member was removed, and that another node now has its ID. The rings
    /// cannot show that, because they list the ID again.
    pub(crate) async fn on_replaced(&self) {
        if let Err(error) = self.persist_replacement().await {
            return tracing::warn!(%error, "failed to persist that another node has replaced this member");
        }
        let _guard = self.cluster.rings.update_lock();
        if !self.dead.is_handing_off() {
            tracing::warn!("this member was removed, and another node has its ID");
            self.on_removed(false);
        }
    }

    /// Stops serving. The caller must hold the rings' update lock.
    fn on_removed(&self, handed_over: bool) {
        self.cluster.rings.set_active(None);
        // A rolled-back store may have values whose tombstones were collected before its member was declared
        // dead.
        if handed_over || self.trust.read(|trust| trust.recovery().is_some()) {
            self.leave(handed_over);
        } else {
            self.dead.start_handoff();
        }
    }

    fn on_base_changed(&self, layouts: &Layouts, me: &MemberId, quorum: Quorum) {
        let ring = layouts.base().ring();
        tracing::info!(
            epoch = ring.epoch(),
            hash = format!("{:016x}", ring.hash()),
            members = ring.members().len(),
            partitions = ring.partitions(),
            factor = quorum.n,
            r = quorum.r,
            w = quorum.w,
            "ring in use"
        );
        let (now_ms, random) = (clock::monotonic_ms(), clock::random_u64());
        self.former_policies.on_base_changed(now_ms);
        self.with_schedule(|schedule| schedule.apply_placement(layouts.base(), me, now_ms, random));
        self.trust
            .update(|trust| trust.on_base_ring(ring.members().len()));
    }

    /// Returns the default quorum, or `None` if the configured quorum is invalid for `ring`.
    fn quorum(&self, ring: &Ring) -> Option<Quorum> {
        let replication = &self.config.replication;
        let majority = ring.factor() / 2 + 1;
        let r = replication.read_quorum.unwrap_or(majority);
        let w = replication.write_quorum.unwrap_or(majority);
        Quorum::new(ring.factor(), r, w)
            .inspect_err(|error| {
                tracing::error!(
                    %error,
                    "the configured quorums do not fit the ring; not serving until replication.readQuorum \
                     and replication.writeQuorum are valid for its replication factor"
                );
            })
            .ok()
    }

    /// Retains Merkle trees only for the partitions that this node holds in any ring or may have to hand off.
    fn retain_trees(&self, layouts: &Layouts, me: &MemberId) {
        let q = layouts.base().ring().partitions();
        let is_needed = |partition: &PartitionId| {
            layouts.is_pull_source(*partition, me)
                || self
                    .cluster
                    .rings
                    .with_unowned(|unowned| unowned.contains(*partition))
        };
        self.records
            .trees
            .set_partitions(q, &(0..q).map(PartitionId).filter(is_needed).collect());
    }

    /// Updates the set of partitions that a suspect store has to recover.
    pub(crate) fn plan_recovery(&self, layouts: &Layouts, me: &MemberId) {
        let now_ms = clock::monotonic_ms();
        self.trust.with_recovery(|recovery| {
            recovery.apply_placement(layouts.base(), me, LOWEST_W, layouts.dead(), now_ms);
        });
    }

    /// Schedules `partitions`, which this node stores but no longer owns, for handoff to their owners. Does
    /// nothing if the base ring differs from `scanned_under`, the rings of the scan that found them; the scan
    /// will run again.
    pub(crate) fn schedule_unowned(
        &self,
        scanned_under: &ActiveRings,
        partitions: impl IntoIterator<Item = PartitionId>,
    ) {
        let _guard = self.cluster.rings.update_lock();
        let has_same_base = |rings: &Arc<ActiveRings>| {
            rings.placement().ring().version() == scanned_under.placement().ring().version()
        };
        if let Some(rings) = self.cluster.rings.active().filter(has_same_base) {
            self.cluster
                .rings
                .with_unowned(|unowned| unowned.reset(rings.layouts(), rings.me(), partitions));
            self.retain_trees(rings.layouts(), rings.me());
        }
    }

    /// Records that a partition that this node no longer owns has been erased after its handoff.
    pub(crate) fn on_unowned_erased(&self, partition: PartitionId) {
        let _guard = self.cluster.rings.update_lock();
        self.cluster
            .rings
            .with_unowned(|unowned| unowned.on_erased(partition));
        if let Some(rings) = self.cluster.rings.active() {
            self.retain_trees(rings.layouts(), rings.me());
        }
    }

    /// Returns the local progress that the next ring transition step depends on.
    pub(crate) fn local_progress(&self, rings: &ActiveRings) -> LocalProgress {
        let progress = LocalProgress {
            oldest: self.cluster.rings.oldest_operation_ring(),
            synced: self.synced_ring(rings),
            unmarked: self.cluster.rings.marks_cleared_ring(),
        };
        let transition = self.cluster.membership.transition();
        let next_mark = transition.and_then(|transition| transition.next_step_mark(progress));
        if let Some(mark) = next_mark.filter(|mark| mark.step == Step::Reading) {
            *self.cluster.rings.synced_by_all.lock() = Some(mark.ring);
        }
        progress
    }

    /// Returns true if the new owners had pulled all of this node's data before it left the ring. Returns
    /// false if this node was declared dead first, or if a later ring replaced the one for which they had
    /// pulled.
    pub(crate) fn has_handed_over(&self, previous: &ActiveRings) -> bool {
        let newest = previous.newest();
        let layouts = previous.layouts();
        // A member that reads from the new ring has confirmed its last step, possibly before this start.
        let read_ring = layouts
            .reading()
            .map(|reading| RingVersion::from(reading.ring().as_ref()));
        // No member pulls from a member that was declared dead, even if it has returned and takes part in the
        // steps.
        let is_dead = layouts.dead().contains(previous.me());
        let synced = read_ring == Some(newest) || *self.cluster.rings.synced_by_all.lock() == Some(newest);
        // The successors of a member with unreadable blocks may have pulled from the other replicas.
        previous.is_leaving() && !is_dead && synced && !self.has(Condition::DiskUnreadable)
    }

    /// Returns the proposed ring for which this node may confirm the `synced` transition step: it has pulled
    /// all its partitions in that ring, is not recovering and, if it is leaving, has delivered all its hints. If
    /// it is joining, its connections must also be [verified](Self::verify_connections).
    fn synced_ring(&self, rings: &ActiveRings) -> Option<RingVersion> {
        let next = rings.layouts().next()?.ring();
        let newest = RingVersion::from(next.as_ref());
        let done = self
            .cluster
            .rings
            .with_sync(|sync| sync.ring() == newest && sync.is_done())?;
        let has_no_hints = || self.records.hints.owners().is_empty();
        let is_synced = done && self.permits(Use::ConfirmSync) && (!rings.is_leaving() || has_no_hints());
        (is_synced && (rings.is_in_base_ring() || self.verify_connections(rings, next))).then_some(newest)
    }

    /// Returns true if a current member has connected to this node, and this node to all others that join `next`.
    /// Pulls and gossip need only connections to current members, so nodes behind a firewall could otherwise take
    /// over partitions that they cannot serve.
    fn verify_connections(&self, rings: &ActiveRings, next: &Ring) -> bool {
        let (base, peers) = (rings.placement().ring(), &self.cluster.peers);
        let is_live_peer = |id: &&MemberId| *id != rings.me() && !rings.layouts().dead().contains(*id);
        let joining = next
            .members()
            .iter()
            .map(|member| &member.id)
            .filter(is_live_peer);
        let unverified = joining.filter(|id| base.index_of(id).is_none() && !peers.verify(id));
        let mut current = base
            .members()
            .iter()
            .map(|member| &member.id)
            .filter(is_live_peer)
            .peekable();
        // `count`, unlike `any`, starts the probes of all of them.
        unverified.count() == 0
            && (current.peek().is_none()
                || peers.with_detector(|detector| current.any(|id| detector.has_connected(id))))
    }

    /// Handles this node's removal from the ring. The remaining members may now garbage-collect keys that the
    /// node still holds, so it restarts with an empty store in case it rejoins. The old store is deleted if
    /// its data was handed over. Otherwise it is quarantined, because it may hold the only copy.
    pub(crate) fn leave(&self, handed_over: bool) {
        let Some((me, transition)) = self
            .cluster
            .membership
            .me()
            .zip(self.cluster.membership.transition())
        else {
            return;
        };
        // Hinted handoff discards the hints only of a node that no ring lists after the restart.
        if transition.lists(&me.member)
            && let Err(error) = erase_hints(self.records.hints.store().as_ref())
        {
            tracing::error!(%error, "failed to erase the hints of a removed member; deleted keys may return");
        }
        let epoch = transition.base().epoch();
        let (reason, disposal) = if handed_over {
            (format!("the member was removed in ring {epoch}"), Disposal::Erase)
        } else {
            let detail = "while it was down or declared dead; other members may lack some of its data";
            (
                format!("the member was removed in ring {epoch} {detail}"),
                Disposal::Quarantine,
            )
        };
        tracing::warn!(
            reason,
            handed_over,
            "no ring lists this node any more; restarting with an empty store"
        );
        self.restart_with_empty_store(&reason, disposal);
    }

    /// Ends the process. The next start quarantines the store and recovers the data from other members.
    pub(crate) fn quarantine_store(&self, reason: &str) {
        tracing::error!(reason, "quarantining the store");
        self.restart_with_empty_store(reason, Disposal::Quarantine);
    }

    /// Ends the process. The next start uses an empty store.
    fn restart_with_empty_store(&self, reason: &str, disposal: Disposal) {
        match quarantine::request(&self.config.data_dir, reason, disposal) {
            Ok(()) => self
                .cluster
                .process
                .request_restart("restarting with an empty store"),
            Err(error) => tracing::error!(%error, "failed to schedule a restart with an empty store"),
        }
    }
}

/// Durably deletes all hints. Blocks, and bypasses the hint store's writer, so the process must exit afterwards.
fn erase_hints(store: &dyn Store) -> Result<(), StoreError> {
    const PAGE: ScanLimit = ScanLimit {
        entries: 1024,
        bytes: 4 << 20,
    };
    let mut lower = Bound::Unbounded;
    loop {
        let range = (lower.as_ref().map(|key: &Bytes| &key[..]), Bound::Unbounded);
        let page = store.scan(KeySpace::Data, range, PAGE)?;
        if page.entries.is_empty() {
            return store.sync();
        }
        let mut batch = Batch::new();
        for (key, _) in page.entries {
            batch.delete(KeySpace::Data, key.clone());
            lower = Bound::Excluded(key);
        }
        store.write(batch, false)?;
    }
}
