//! Membership of a store that was started at an address other than its home (the peer address that its member
//! announced last).
//!
//! The node stays inactive: it does not act as the member until [`copy_check`](crate::gossip::copy_check) or
//! an administrator decides that the member has moved or that the copy forms a new cluster.

use std::sync::atomic::Ordering;

use dynamo_core::{
    membership::View,
    types::{ClusterId, Incarnation, MemberId, Zone},
};
use dynamo_storage::{
    metadata::{self, Identity},
    writer::Writer,
};

use super::{Membership, deduplicate};
use crate::failure::{Failure, Reason};

/// The gossip view of a store that was started at an address other than the one its member announced last.
/// The view stays unused until the store is known to be the moved member rather than a copy.
pub(super) struct InactiveView {
    pub(super) view: View,
    pub(super) home: String,
    pub(super) is_copy: bool,
}

/// A store that was started at a new address and may be a copy of a running member's volume: the identity to
/// report to peers, and the addresses to probe for the original.
#[derive(Debug, Clone)]
pub(crate) struct InactiveStore {
    pub(crate) cluster_id: ClusterId,
    pub(crate) member: MemberId,
    pub(crate) zone: Zone,
    pub(crate) incarnation: Incarnation,
    /// The peer address that the member announced last.
    pub(crate) home: String,
    /// This node's peer address.
    pub(crate) address: String,
    /// The other members' last known peer addresses.
    pub(crate) peer_addresses: Vec<String>,
    pub(crate) seeds: Vec<String>,
    /// True if the ring lists no other member.
    pub(crate) is_sole_member: bool,
    /// True if the member still runs elsewhere, so this store is a copy and waits for an administrator.
    pub(crate) is_copy: bool,
}

impl InactiveStore {
    /// Returns the not-ready reason of a node whose store is a copy of another node's, or may have moved.
    pub(crate) fn not_ready_reason(&self) -> String {
        let Self {
            member,
            cluster_id,
            home,
            ..
        } = self;
        if self.is_copy {
            format!(
                "copy: this store is a copy of the data of {member}, which runs elsewhere (last address: \
                 {home}) in cluster {cluster_id}. Run `dynamoctl new-cluster` to form a separate cluster from \
                 the copies, or stop the original and run `dynamoctl confirm-move` to replace it with this node"
            )
        } else {
            format!("moving: checking whether {member} is still running at its previous address {home}")
        }
    }
}

impl Membership {
    /// Returns a summary of the store while the node does not act as its member, because it was started at a
    /// new address and may be a copy. Returns `None` otherwise.
    pub(crate) fn inactive_store(&self) -> Option<InactiveStore> {
        let state = self.state.lock();
        let InactiveView { view, home, is_copy } = state.inactive.as_ref()?;
        let me = view.me();
        let others = view.members().filter(|entry| entry.member != me.member);
        Some(InactiveStore {
            cluster_id: view.cluster_id(),
            member: me.member.clone(),
            zone: me.zone.clone(),
            incarnation: me.incarnation,
            home: home.clone(),
            address: me.peer_address.clone(),
            peer_addresses: others.map(|entry| entry.peer_address.clone()).collect(),
            seeds: state.seeds.clone(),
            is_sole_member: view.ring().is_some_and(|ring| ring.members().len() == 1),
            is_copy: *is_copy,
        })
    }

    /// Waits until this inactive node starts to act as a member: either its member is confirmed to have moved
    /// here, or its copied store has joined a new cluster.
    pub(crate) async fn activated(&self) {
        self.activated.notified().await;
    }

    /// Durably marks the store as a copy, so that the node stays inactive across restarts.
    ///
    /// # Errors
    /// If the mark cannot be persisted.
    pub(crate) async fn mark_as_copy(&self, writer: &Writer) -> Result<(), Failure> {
        let _guard = self.change_lock.lock().await;
        let Some(home) = self.state.lock().inactive.as_mut().map(|inactive| {
            inactive.is_copy = true;
            inactive.home.clone()
        }) else {
            return Ok(());
        };
        self.persist(writer, metadata::copy_batch(&home)).await
    }

    /// Durably records that the member has moved to this node's address, and starts to act as the member.
    ///
    /// # Errors
    /// If the change cannot be persisted.
    pub(crate) async fn accept_move(&self, writer: &Writer) -> Result<(), Failure> {
        let _guard = self.change_lock.lock().await;
        let inactive = self
            .state
            .lock()
            .inactive
            .as_ref()
            .map(|inactive| (inactive.view.clone(), inactive.home.clone()));
        let Some((view, home)) = inactive else {
            return Ok(());
        };
        let mut batch = metadata::view_batch(&view);
        batch.append(metadata::clear_copy_batch(Some(&home)));
        self.persist(writer, batch).await?;
        self.activate(view, Some(home));
        Ok(())
    }

    /// Returns the member's previous peer address, if it has moved.
    pub(crate) fn previous_address(&self) -> Option<String> {
        self.state.lock().previous_address.clone()
    }

    /// Makes this node, which runs on a copy of another node's volume, a member of a new, separate cluster.
    /// Returns the cluster ID: `cluster_id`, or by default an ID that is the same on all copies.
    ///
    /// # Errors
    /// If the change cannot be persisted.
    pub(crate) async fn form_new_cluster(
        &self,
        writer: &Writer,
        cluster_id: Option<ClusterId>,
        seeds: Vec<String>,
    ) -> Result<ClusterId, Failure> {
        let _guard = self.change_lock.lock().await;
        let copied_view = {
            let state = self.state.lock();
            let inactive = state.inactive.as_ref().map(|inactive| &inactive.view);
            inactive.or(state.view.as_ref()).cloned()
        };
        let no_ring = || Failure::new(Reason::NoRing, "this node does not belong to a cluster yet");
        let copied_view = copied_view.ok_or_else(no_ring)?;
        let cluster_id = cluster_id.unwrap_or_else(|| copied_view.cluster_id().of_copies());
        let view = copied_view.for_new_cluster(cluster_id);
        let me = view.me();
        let ring = view.ring();
        let ring_member = ring.and_then(|ring| Some(&ring.members()[ring.index_of(&me.member)?]));
        let mut batch = metadata::identity_batch(&Identity {
            cluster: cluster_id,
            member: me.member.clone(),
            zone: me.zone.clone(),
            weight: ring_member.map_or(1, |member| member.weight),
        });
        batch.append(metadata::view_batch(&view));
        batch.append(metadata::seeds_batch(seeds.join(",").as_bytes()));
        // The incarnations that peers recorded for the original member do not apply to the new cluster.
        batch.append(metadata::confirmed_batch());
        batch.append(metadata::clear_copy_batch(None));
        self.persist(writer, batch).await?;
        let mut state = self.state.lock();
        state.seeds = deduplicate(
            std::mem::take(&mut state.seeds)
                .into_iter()
                .chain(seeds)
                .collect(),
        );
        let is_active = state.inactive.is_none();
        drop(state);
        if is_active {
            // The node keeps its old identity until the process exits.
            self.sealed.store(true, Ordering::Relaxed);
        } else {
            self.activate(view, None);
        }
        Ok(cluster_id)
    }

    /// Adds gossip seed addresses.
    ///
    /// # Errors
    /// If the seeds cannot be persisted.
    pub(crate) async fn add_seeds(&self, writer: &Writer, seeds: Vec<String>) -> Result<(), Failure> {
        if seeds.is_empty() {
            return Ok(());
        }
        let _guard = self.change_lock.lock().await;
        let all_seeds = {
            let mut state = self.state.lock();
            let known_seeds = std::mem::take(&mut state.seeds);
            state.seeds = deduplicate(known_seeds.into_iter().chain(seeds).collect());
            state.seeds.join(",")
        };
        self.persist(writer, metadata::seeds_batch(all_seeds.as_bytes()))
            .await
    }

    fn activate(&self, view: View, previous_address: Option<String>) {
        let mut state = self.state.lock();
        state.inactive = None;
        state.previous_address = previous_address;
        state.view.set(view);
        self.reload_settings(&mut state);
        drop(state);
        self.activated.notify_one();
    }

    /// Rejects a bootstrap or join while the node is inactive because its store may be a copy of another
    /// node's. Such a store already has an identity.
    pub(super) fn reject_if_inactive(&self) -> Result<(), Failure> {
        match self.inactive_store() {
            Some(inactive) => Err(Failure::new(Reason::AlreadyAssigned, inactive.not_ready_reason())),
            None => Ok(()),
        }
    }
}
