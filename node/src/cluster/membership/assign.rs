//! Identity assignment: an administrator bootstraps a cluster on this node, or joins the node to an existing
//! cluster.

use std::sync::Arc;

use dynamo_core::{
    membership::View,
    ring::{Member, Ring},
    types::ClusterId,
};
use dynamo_storage::{
    metadata::{self, Identity},
    writer::Writer,
};

use super::{Bootstrapped, Membership, deduplicate};
use crate::failure::{Failure, Reason};

/// The initial settings of a cluster that is being bootstrapped.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct InitialSettings {
    /// The cluster writes this release's newest formats from the start.
    pub(crate) upgrade_finished: bool,
    /// The cluster is a new region, and rejects reads until it has joined or founded a database.
    pub(crate) is_region: bool,
}

impl Membership {
    /// Returns the configured and the stored seed addresses.
    pub(crate) fn seeds(&self) -> Vec<String> {
        self.state.lock().seeds.clone()
    }

    /// Installs a cluster's initial ring and makes this node its member `me`. Idempotent.
    ///
    /// # Errors
    /// ALREADY_EXISTS if the node belongs to another cluster, or to this cluster with a different initial
    /// ring; INVALID_ARGUMENT if the members do not form a valid ring.
    pub(crate) async fn bootstrap(
        &self,
        writer: &Writer,
        ring: Ring,
        me: &Member,
        seeds: Vec<String>,
        settings: InitialSettings,
    ) -> Result<Bootstrapped, Failure> {
        let _guard = self.change_lock.lock().await;
        self.reject_if_inactive()?;
        if let Some((known_id, current)) = self.cluster_id().map(|known_id| (known_id, self.ring())) {
            return match current {
                // A retry, possibly after a lost response. The cluster may have a later ring by now.
                Some((member_id, current)) if known_id == ring.cluster_id() && member_id == me.id => {
                    if current.epoch() == ring.epoch() && current.hash() != ring.hash() {
                        return Err(Failure::new(
                            Reason::AlreadyBootstrapped,
                            format!(
                                "cluster {known_id} was bootstrapped with other members or partitions than \
                                 this request specifies"
                            ),
                        ));
                    }
                    Ok(Bootstrapped {
                        ring: current,
                        created: false,
                    })
                }
                None if known_id == ring.cluster_id() => {
                    let ring = Arc::new(ring);
                    self.assign_identity(
                        writer,
                        me,
                        ring.cluster_id(),
                        Some(Arc::clone(&ring)),
                        seeds,
                        settings,
                    )
                    .await?;
                    Ok(Bootstrapped { ring, created: true })
                }
                _ => Err(Failure::new(
                    Reason::AlreadyBootstrapped,
                    format!(
                        "this node belongs to cluster {known_id}; give it an empty data directory first to \
                         bootstrap a cluster on it"
                    ),
                )),
            };
        }
        let ring = Arc::new(ring);
        self.assign_identity(
            writer,
            me,
            ring.cluster_id(),
            Some(Arc::clone(&ring)),
            seeds,
            settings,
        )
        .await?;
        Ok(Bootstrapped { ring, created: true })
    }

    /// Assigns an identity to an unassigned node. Returns false if the node already has this identity.
    ///
    /// # Errors
    /// FAILED_PRECONDITION if the node has a different identity.
    pub(crate) async fn join(
        &self,
        writer: &Writer,
        cluster_id: ClusterId,
        me: &Member,
        seeds: Vec<String>,
    ) -> Result<bool, Failure> {
        let _guard = self.change_lock.lock().await;
        if let Some(inactive) = self.inactive_store()
            && (inactive.cluster_id, &inactive.member, &inactive.zone) == (cluster_id, &me.id, &me.zone)
        {
            return Ok(false);
        }
        self.reject_if_inactive()?;
        if let Some(entry) = self.me() {
            let known_id = self.cluster_id();
            if known_id == Some(cluster_id) && entry.member == me.id && entry.zone == me.zone {
                return Ok(false);
            }
            let known_id = known_id.map_or_default(|known_id| known_id.to_string());
            return Err(Failure::new(
                Reason::AlreadyAssigned,
                format!(
                    "another identity is already assigned: this node is member {} in zone {:?} of cluster \
                     {known_id}",
                    entry.member,
                    entry.zone.as_str()
                ),
            ));
        }
        self.assign_identity(writer, me, cluster_id, None, seeds, InitialSettings::default())
            .await?;
        Ok(true)
    }

    async fn assign_identity(
        &self,
        writer: &Writer,
        me: &Member,
        cluster_id: ClusterId,
        ring: Option<Arc<Ring>>,
        seeds: Vec<String>,
        settings: InitialSettings,
    ) -> Result<(), Failure> {
        let identity = Identity {
            cluster: cluster_id,
            member: me.id.clone(),
            zone: me.zone.clone(),
            weight: me.weight,
        };
        let mut view = View::new(cluster_id, self.new_entry(&identity), ring);
        view.finish_upgrade(self.release.oldest);
        if settings.upgrade_finished {
            view.finish_upgrade(self.release.newest);
        }
        if settings.is_region {
            view.update_roster(|roster| roster.decide(false));
        }
        let mut batch = metadata::identity_batch(&identity);
        batch.append(metadata::view_batch(&view));
        batch.append(metadata::seeds_batch(seeds.join(",").as_bytes()));
        self.persist(writer, batch).await?;
        let mut state = self.state.lock();
        state.view.set(view);
        self.reload_settings(&mut state);
        let mut all_seeds = std::mem::take(&mut state.seeds);
        all_seeds.extend(seeds);
        state.seeds = deduplicate(all_seeds);
        Ok(())
    }
}
