//! Computes the `DiskSpaceSufficient` condition, which reports on `storage.autoExpand`. Performs no I/O.
//!
//! The messages omit the disk usage, which would change the status on every pass.

use std::collections::BTreeMap;

use jiff::Timestamp;

use super::{ClusterEvent, set_condition, warning};
use crate::{
    controller::{
        message::{format_bytes, format_list},
        plan::{
            auto_expand::{Decision, VolumePlan},
            combine_problems,
        },
    },
    crd::{
        AutoExpand, DynamoCluster, DynamoClusterStatus,
        conditions::{self, ConditionStatus, ConditionUpdate, DISK_SPACE_SUFFICIENT, truncate_to_second},
    },
};

const REJECTED: &str = "ExpansionRejected";
const STUCK: &str = "ExpansionStuck";
const AT_MAXIMUM: &str = "MaxSizeReached";
const PAUSED: &str = "ExpansionPaused";
const COOLDOWN: &str = "ExpansionCooldown";
/// The reasons for which a volume is not expanded although it needs to be, most urgent first.
const BLOCKED_REASONS: [&str; 5] = [REJECTED, STUCK, AT_MAXIMUM, PAUSED, COOLDOWN];

/// Adds the condition to `status` if the cluster has `storage.autoExpand`. `rejections` has the API server's
/// message for each expansion that it rejected in this pass, by PVC name. `is_paused` is true if the operator
/// does not execute the decisions in `volumes`.
///
/// Returns the number of volumes that are blocked for each reason, including zeros.
pub fn add_disk_space_status(
    source: &DynamoCluster,
    volumes: &[VolumePlan],
    is_paused: bool,
    rejections: &BTreeMap<String, String>,
    now: Timestamp,
    status: &mut DynamoClusterStatus,
) -> [(&'static str, usize); BLOCKED_REASONS.len()] {
    let Some(settings) = &source.spec.storage.auto_expand else {
        return BLOCKED_REASONS.map(|reason| (reason, 0));
    };
    let mut problems: Vec<_> = volumes
        .iter()
        .filter_map(|volume| problem(settings, volume, rejections.get(&volume.pvc), is_paused))
        .collect();
    problems.sort_by_key(|(reason, _)| BLOCKED_REASONS.iter().position(|known| known == reason));
    let counts = BLOCKED_REASONS.map(|known| {
        let blocked = problems.iter().filter(|(reason, _)| *reason == known);
        (known, blocked.count())
    });
    let (truth, reason, message) = match combine_problems(problems.into_iter()) {
        Some((reason, message)) => (ConditionStatus::False, reason, message),
        None => progress(settings, volumes),
    };
    let update = ConditionUpdate::new(DISK_SPACE_SUFFICIENT, truth, reason, message);
    set_condition(source, status, update, now);
    counts
}

/// Returns the reason and message if the volume needs an expansion that does not happen.
fn problem(
    settings: &AutoExpand,
    volume: &VolumePlan,
    rejection: Option<&String>,
    is_paused: bool,
) -> Option<(&'static str, String)> {
    let (reason, text) = match (&volume.decision, rejection) {
        (_, Some(cause)) => (
            REJECTED,
            format!(
                "cannot be expanded: {cause}. Check allowVolumeExpansion of its StorageClass, and the \
                 namespace's ResourceQuota and LimitRange"
            ),
        ),
        (Decision::Stuck(Some(cause)), _) => (
            STUCK,
            format!(
                "failed to expand: {cause}. Add capacity to the storage backend, or lower \
                 storage.autoExpand.maxSize to a size that it can provide"
            ),
        ),
        (Decision::Stuck(None), _) => (
            STUCK,
            format!("has not finished expanding. {}", volume.overdue_remedy),
        ),
        (Decision::AtMaximum, _) => (
            AT_MAXIMUM,
            format!(
                "is nearly full and has reached storage.autoExpand.maxSize, {}. Raise maxSize, add \
                 members or delete data",
                settings.max_size.0
            ),
        ),
        (Decision::Expand(_), _) if is_paused => (
            PAUSED,
            "needs more space, but is not expanded while the cluster is paused or stalled".into(),
        ),
        (Decision::Cooldown(until), _) => (
            COOLDOWN,
            format!(
                "needs more space, but the cooldown after its last expansion ends at {}. Raise storage.size \
                 above {} to expand it sooner, and storage.autoExpand.stepPercent for larger steps",
                truncate_to_second(*until),
                format_bytes(volume.capacity_bytes)
            ),
        ),
        _ => return None,
    };
    Some((reason, format!("PVC {} {text}", volume.pvc)))
}

/// Returns the status, reason and message of the condition while no volume is blocked.
fn progress(settings: &AutoExpand, volumes: &[VolumePlan]) -> (ConditionStatus, &'static str, String) {
    let unknown = volumes
        .iter()
        .filter(|volume| volume.decision == Decision::UsageUnknown);
    let unknown = format_list(unknown.map(|volume| volume.pvc.as_str()));
    let expanding = volumes.iter().filter_map(|volume| match volume.decision {
        Decision::Expand(bytes) | Decision::InProgress(bytes) => {
            Some(format!("{} to {}", volume.pvc, format_bytes(bytes)))
        }
        _ => None,
    });
    let expanding: Vec<String> = expanding.collect();
    if volumes.is_empty() {
        let message = "no member has a volume yet".into();
        (ConditionStatus::Unknown, "NotObserved", message)
    } else if !unknown.is_empty() {
        let message = format!("no node reports the disk usage of these PVCs: {unknown}");
        (ConditionStatus::Unknown, "NotObserved", message)
    } else if expanding.is_empty() {
        let message = format!("all volumes are less than {}% full", settings.threshold_percent);
        (ConditionStatus::True, "BelowThreshold", message)
    } else {
        let pvcs = format_list(expanding.iter().map(String::as_str));
        (
            ConditionStatus::True,
            "Expanding",
            format!("PVCs are being expanded: {pvcs}"),
        )
    }
}

/// Returns a warning when the condition becomes false, or stays false for a different reason.
pub(super) fn warning_event(old: &DynamoClusterStatus, new: &DynamoClusterStatus) -> Option<ClusterEvent> {
    let [before, now] = [old, new].map(|status| conditions::find(&status.conditions, DISK_SPACE_SUFFICIENT));
    let now = now.filter(|now| before.is_none_or(|before| before.reason != now.reason))?;
    let reason = BLOCKED_REASONS.into_iter().find(|reason| *reason == now.reason)?;
    Some(warning(reason, &now.message))
}
