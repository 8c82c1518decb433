//! A store that does not run at its home: what it holds, and how its node comes to speak for a member.
//! [`copy_check`](crate::copy_check) decides when.

use std::sync::atomic::Ordering;

use dynamo_core::{
    membership::View,
    types::{ClusterId, Incarnation, MemberId, Zone},
};

use super::{Membership, unique};
use crate::{
    durable::{self, Identity},
    failure::{Failure, Reason},
    storage::writer::Writer,
};

/// A store that is not at home, and whose node speaks for nobody yet.
pub(super) struct HeldStore {
    pub(super) view: View,
    pub(super) home: String,
    pub(super) copy: bool,
}

/// What such a store holds, for peers that ask; and the members that its node can ask.
#[derive(Debug, Clone)]
pub(crate) struct AwayStore {
    pub(crate) cluster: ClusterId,
    pub(crate) member: MemberId,
    pub(crate) zone: Zone,
    pub(crate) life: Incarnation,
    /// The peer address that the member announced last, and that of this node.
    pub(crate) home: String,
    pub(crate) here: String,
    /// Where the other members were.
    pub(crate) others: Vec<String>,
    pub(crate) seeds: Vec<String>,
    /// The ring lists nobody else.
    pub(crate) alone: bool,
    /// It was found to be a copy, and waits.
    pub(crate) copy: bool,
}

impl AwayStore {
    /// Why the node serves nothing.
    pub(crate) fn why(&self) -> String {
        let Self {
            member,
            cluster,
            home,
            ..
        } = self;
        if self.copy {
            format!(
                "copy: this store is a copy of the data of {member}, which runs elsewhere (its home is {home}), in cluster {cluster}. \
                 `dynamoctl new-cluster` makes the copies a cluster of their own; `dynamoctl moved` gives this node the member's \
                 place, once nobody answers there any more"
            )
        } else {
            format!("moving: the store of {member} was at home at {home}; asking who is there")
        }
    }
}

impl Membership {
    /// What the store holds that is not at home, while this node speaks for nobody.
    pub(crate) fn away(&self) -> Option<AwayStore> {
        let state = self.state.lock();
        let HeldStore { view, home, copy } = state.held.as_ref()?;
        let me = view.me();
        let others = view.members().filter(|entry| entry.member != me.member);
        Some(AwayStore {
            cluster: view.cluster_id(),
            member: me.member.clone(),
            zone: me.zone.clone(),
            life: me.incarnation,
            home: home.clone(),
            here: me.peer_address.clone(),
            others: others.map(|entry| entry.peer_address.clone()).collect(),
            seeds: state.seeds.clone(),
            alone: view.ring().is_some_and(|ring| ring.members().len() == 1),
            copy: *copy,
        })
    }

    /// Completes when an administrator has said what this copy is to be.
    pub(crate) async fn word(&self) {
        self.word.notified().await;
    }

    /// The store is a copy: its node waits, over all restarts.
    ///
    /// # Errors
    /// If that cannot be kept.
    pub(crate) async fn call_copy(&self, writer: &Writer) -> Result<(), Failure> {
        let _change = self.change.lock().await;
        let Some(home) = self.state.lock().held.as_mut().map(|held| {
            held.copy = true;
            held.home.clone()
        }) else {
            return Ok(());
        };
        self.persist(writer, durable::copy(&home)).await
    }

    /// The member lives here now, and this node speaks for it.
    ///
    /// # Errors
    /// If that cannot be kept.
    pub(crate) async fn arrive(&self, writer: &Writer) -> Result<(), Failure> {
        let _change = self.change.lock().await;
        let held = self
            .state
            .lock()
            .held
            .as_ref()
            .map(|held| (held.view.clone(), held.home.clone()));
        let Some((view, home)) = held else {
            return Ok(());
        };
        let mut batch = durable::view(&view.encode());
        batch.append(durable::original(Some(&home)));
        self.persist(writer, batch).await?;
        self.speak(view, Some(home));
        Ok(())
    }

    /// Where this member lived before it moved here.
    pub(crate) fn before(&self) -> Option<String> {
        self.state.lock().before.clone()
    }

    /// Makes the copy a member of a cluster of its own.
    ///
    /// # Errors
    /// If it cannot be kept.
    pub(crate) async fn begin_cluster(
        &self,
        writer: &Writer,
        cluster: Option<ClusterId>,
        seeds: Vec<String>,
    ) -> Result<ClusterId, Failure> {
        let _change = self.change.lock().await;
        let copied = {
            let state = self.state.lock();
            let held = state.held.as_ref().map(|held| &held.view);
            held.or(state.view.as_ref()).cloned()
        };
        let no_ring = || Failure::new(Reason::NoRing, "this node belongs to no cluster yet");
        let copied = copied.ok_or_else(no_ring)?;
        let cluster = cluster.unwrap_or_else(|| copied.cluster_id().of_copies());
        let view = copied.of_new_cluster(cluster);
        let me = view.me();
        let ring = view.ring();
        let listed = ring.and_then(|ring| Some(&ring.members()[ring.index_of(&me.member)?]));
        let mut batch = durable::identity(&Identity {
            cluster,
            member: me.member.clone(),
            zone: me.zone.clone(),
            weight: listed.map_or(1, |member| member.weight),
        });
        batch.append(durable::view(&view.encode()));
        batch.append(durable::seeds(seeds.join(",").as_bytes()));
        // What others remember of the original's lives is not about this one.
        batch.append(durable::confirmed());
        batch.append(durable::original(None));
        self.persist(writer, batch).await?;
        let mut state = self.state.lock();
        state.seeds = unique(
            std::mem::take(&mut state.seeds)
                .into_iter()
                .chain(seeds)
                .collect(),
        );
        let speaks = state.held.is_none();
        drop(state);
        if speaks {
            // It goes on as that until its process ends.
            self.sealed.store(true, Ordering::Relaxed);
        } else {
            self.speak(view, None);
        }
        Ok(cluster)
    }

    /// Adds addresses to gossip with.
    ///
    /// # Errors
    /// If they cannot be kept.
    pub(crate) async fn add_seeds(&self, writer: &Writer, seeds: Vec<String>) -> Result<(), Failure> {
        if seeds.is_empty() {
            return Ok(());
        }
        let _change = self.change.lock().await;
        let all = {
            let mut state = self.state.lock();
            let known = std::mem::take(&mut state.seeds);
            state.seeds = unique(known.into_iter().chain(seeds).collect());
            state.seeds.join(",")
        };
        self.persist(writer, durable::seeds(all.as_bytes())).await
    }

    fn speak(&self, view: View, before: Option<String>) {
        let mut state = self.state.lock();
        state.held = None;
        state.before = before;
        state.view.set(view);
        state.read_policies();
        drop(state);
        self.word.notify_one();
    }

    /// A store that is not at home has an identity, although its node speaks for nobody.
    pub(super) fn must_speak(&self) -> Result<(), Failure> {
        match self.away() {
            Some(away) => Err(Failure::new(Reason::AlreadyAssigned, away.why())),
            None => Ok(()),
        }
    }
}
