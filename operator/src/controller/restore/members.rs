//! Queries the members for the state of the restore.

use std::net::IpAddr;

use dynamo_proto::admin::{RestoreStatus, restore_status::Phase, restoring_response::Stage};
use futures::future::join_all;

use super::goal::{Members, Progress};
use crate::{
    admin::{Admin, AdminError},
    controller::model::members::MemberView,
};

/// Queries all members of the ring concurrently. `has_job_succeeded` is used only for members of releases
/// that cannot report a finished restore.
pub(super) async fn query(
    admin: &impl Admin,
    members: &[MemberView<'_>],
    has_job_succeeded: bool,
) -> Members {
    let mut calls = Vec::new();
    for member in members.iter().filter(|member| member.in_ring) {
        calls.push(async move {
            let address = member.ring().and(member.pod).and_then(|pod| pod.ip);
            let address = address.ok_or_else(|| format!("{}: {}", member.label(), member.message))?;
            let report = query_member(admin, address, has_job_succeeded).await;
            report.map_err(|error| format!("{}: {error}", member.label()))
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

async fn query_member(
    admin: &impl Admin,
    node: IpAddr,
    has_job_succeeded: bool,
) -> Result<Option<RestoreStatus>, AdminError> {
    let report = admin.brief_status(node).await?.report;
    if report.restore.is_some() {
        return Ok(report.restore);
    }
    // Members of earlier releases omit the restore from their status.
    let (stage, backup) = match admin.restoring(node).await {
        Ok(response) => (response.stage(), response.backup),
        Err(error) if !error.is_unimplemented() => return Err(error),
        Err(_) if report.partitions_suspect > 0 => (Stage::Filling, String::new()),
        Err(_) if has_job_succeeded => (Stage::Over, String::new()),
        Err(_) => return Ok(None),
    };
    let phase = match stage {
        Stage::Unspecified => return Ok(None),
        Stage::Filling | Stage::Filled => Phase::Loading,
        Stage::CalledOff => Phase::Cancelling,
        Stage::Over => Phase::Restored,
    };
    Ok(Some(RestoreStatus {
        phase: phase.into(),
        backup,
        is_latest: true,
        ..RestoreStatus::default()
    }))
}
