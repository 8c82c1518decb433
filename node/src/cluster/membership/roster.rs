//! The cluster's region state, which is carried in the gossip view.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use dynamo_core::{
    membership::{PolicyEntry, View},
    regions::Roster,
    types::ClusterId,
    version::ContextScope,
};
use dynamo_proto::peer::{Policy, RegionHandshakeResponse};
use dynamo_storage::writer::Writer;
use tokio::sync::Notify;

use super::Membership;
use crate::failure::Failure;

/// The view's roster, decoded, for readers that must not lock the view.
#[derive(Default)]
pub(crate) struct SharedRoster {
    current: ArcSwapOption<Roster>,
    /// Notified when the roster of a cluster that is or was a region changes.
    pub(crate) changed: Notify,
}

impl SharedRoster {
    /// Returns the roster, or `None` if the cluster has never been a region.
    pub(crate) fn get(&self) -> Option<Arc<Roster>> {
        self.current.load_full()
    }

    /// Returns true if `predicate` holds for the roster of a cluster that is or was a region.
    pub(crate) fn satisfies(&self, predicate: impl FnOnce(&Roster) -> bool) -> bool {
        self.current.load().as_deref().is_some_and(predicate)
    }

    /// Returns the IDs that the contexts of `cluster` are bound to.
    pub(crate) fn context_scope(&self, cluster: ClusterId) -> ContextScope {
        let database = self
            .current
            .load()
            .as_ref()
            .and_then(|roster| roster.stage.database());
        let database = database.unwrap_or(cluster);
        ContextScope { database, cluster }
    }

    pub(super) fn reload(&self, view: &View) {
        let roster = Some(view.roster()).filter(|roster| *roster != Roster::new(view.cluster_id()));
        if self.current.load().as_deref() != roster.as_ref() {
            self.current.store(roster.map(Arc::new));
            self.changed.notify_one();
        }
    }
}

impl Membership {
    /// Durably applies `change` to the roster, and returns true if that changed anything. `change` is called
    /// several times, on copies.
    ///
    /// # Errors
    /// If the node belongs to no cluster or cannot persist its view.
    pub(crate) async fn update_roster(
        &self,
        writer: &Writer,
        change: impl Fn(&mut Roster),
    ) -> Result<bool, Failure> {
        let Some(old) = self.state.lock().view.as_ref().map(View::roster) else {
            return Ok(false);
        };
        let mut new = old.clone();
        change(&mut new);
        if new == old {
            return Ok(false);
        }
        self.change_policies(writer, |view| view.update_roster(&change))
            .await?;
        Ok(true)
    }

    /// Returns a digest of the bucket policies.
    pub(crate) fn buckets_digest(&self) -> u64 {
        self.state.lock().buckets_digest
    }

    /// Returns the bucket, the setting and the end of the report of each conflict between regions' policy
    /// changes.
    pub(crate) fn policy_conflicts(&self) -> Vec<(String, &'static str, u64)> {
        self.state
            .lock()
            .view
            .as_ref()
            .map_or_default(View::policy_conflicts)
    }

    /// Returns a handshake response that has only the bucket policies.
    pub(crate) fn export_policies(&self) -> RegionHandshakeResponse {
        let to_proto = |(name, entry): (&str, &PolicyEntry)| Policy {
            name: name.to_owned(),
            version: entry.version,
            contents: entry.bytes.clone(),
        };
        let export = |view: &View| RegionHandshakeResponse {
            has_policies: true,
            policies: view.bucket_entries().map(to_proto).collect(),
            policy_edits: view.policy_edit_entries().map(to_proto).collect(),
            policy_floor: view.policy_floor(),
            ..RegionHandshakeResponse::default()
        };
        self.state.lock().view.as_ref().map_or_default(export)
    }

    /// Durably applies `change` to the roster, and merges the bucket policies in another region's handshake.
    /// If `change` returns true, the cluster has just joined that region's database, and its policies win.
    ///
    /// # Errors
    /// If the node belongs to no cluster or cannot persist its view.
    pub(crate) async fn import_policies(
        &self,
        writer: &Writer,
        response: &RegionHandshakeResponse,
        change: impl Fn(&mut Roster) -> bool,
    ) -> Result<(), Failure> {
        let from_proto = |policy: &Policy| {
            let (version, bytes) = (policy.version, policy.contents.clone());
            (policy.name.clone(), PolicyEntry { version, bytes })
        };
        let policies: Vec<_> = response.policies.iter().map(from_proto).collect();
        let edits: Vec<_> = response.policy_edits.iter().map(from_proto).collect();
        let import = |view: &mut View| {
            let has_joined = view.update_roster(&change);
            view.merge_region_policies(&policies, &edits, response.policy_floor, has_joined);
        };
        self.change_policies(writer, import).await
    }
}
