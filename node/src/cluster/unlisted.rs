//! Hides the nodes that no ring lists from administrators, once those nodes have stopped.
//!
//! The view keeps their entries. An entry identifies the stale incarnations of a member ID that is used again.

use std::{collections::BTreeSet, time::Duration};

use dynamo_core::{membership::MemberEntry, types::MemberId};
use futures::future::join_all;

use super::Cluster;

/// The time within which a removed member must respond to be reported as running.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);

impl Cluster {
    /// Returns the entries of the members, and of the other nodes that are running according to the failure
    /// detector. Includes a new node that gossips but is unreachable, so that its error can be displayed.
    pub(crate) fn visible_entries(&self) -> Vec<MemberEntry> {
        let (unlisted, removed) = (
            self.membership.unlisted_nodes(),
            self.membership.removed_members(),
        );
        let now_ms = dynamo_clock::monotonic_ms();
        let has_stopped = |node: &MemberId| {
            !self.peers.is_reachable(node)
                && (removed.contains(node)
                    || self
                        .peers
                        .with_detector(|detector| detector.is_silent(node, now_ms)))
        };
        let mut entries = self.membership.entries();
        entries.retain(|entry| !(unlisted.contains(&entry.member) && has_stopped(&entry.member)));
        entries
    }

    /// Like [`visible_entries`](Self::visible_entries), but includes a removed member only if it responds now.
    /// Such a node receives few requests, so the failure detector notices late that it has stopped.
    pub(crate) async fn verify_visible_entries(&self) -> Vec<MemberEntry> {
        let mut entries = self.visible_entries();
        let mut removed = self.membership.removed_members();
        removed.retain(|member| self.peers.is_reachable(member));
        let checks = removed.into_iter().map(|member| async move {
            let is_running = self.is_responding(&member).await;
            (!is_running).then_some(member)
        });
        let results = join_all(checks).await;
        let stopped: BTreeSet<MemberId> = results.into_iter().flatten().collect();
        entries.retain(|entry| !stopped.contains(&entry.member));
        entries
    }

    async fn is_responding(&self, member: &MemberId) -> bool {
        let Some(to) = self.membership.destination(member) else {
            return false;
        };
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, self.peers.handshake(&to)).await;
        matches!(response, Ok(Ok(_)))
    }
}
