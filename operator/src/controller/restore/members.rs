//! Queries the members for the state of the restore.

use futures::future::join_all;

use super::goal::{Members, Progress};
use crate::{admin::Admin, controller::model::members::MemberView};

/// Queries all members of the ring concurrently.
pub(super) async fn query(admin: &impl Admin, members: &[MemberView<'_>]) -> Members {
    let mut calls = Vec::new();
    for member in members.iter().filter(|member| member.in_ring) {
        calls.push(async move {
            let address = member.ring().and(member.pod).and_then(|pod| pod.ip);
            let address = address.ok_or_else(|| format!("{}: {}", member.label(), member.message))?;
            let restore = admin
                .brief_status(address)
                .await
                .map(|brief| brief.report.restore);
            restore.map_err(|error| format!("{}: {error}", member.label()))
        });
    }
    let no_ring = calls
        .is_empty()
        .then(|| "no member has reported the ring".to_owned());
    let responses = join_all(calls).await;
    Members {
        unknown: no_ring.or_else(|| responses.iter().find_map(|response| response.clone().err())),
        progress: Progress::of(responses.into_iter().flatten().flatten()),
    }
}
