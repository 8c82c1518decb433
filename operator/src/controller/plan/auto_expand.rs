//! Decides which volumes `storage.autoExpand` expands, and to which size. Performs no I/O.
//!
//! Each volume is decided on its own. The only state is in its PVC: the request, the capacity, and the time
//! of the last expansion.

use dynamo_core::disk::free_bytes_min;
use jiff::{SignedDuration, Timestamp};

use crate::{
    admin::DiskUsage,
    controller::{
        model::{
            cluster::ValidatedCluster,
            members::{MemberState, MemberView},
            objects::PvcInfo,
            observed::Observed,
            volumes::{is_overdue, overdue_remedy},
        },
        names,
    },
    crd::{Quantity, Storage},
};

/// Clouds allocate volumes in whole GiB.
const GIB: u64 = 1 << 30;

/// The decision about one member's volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumePlan {
    /// The name of the PVC.
    pub pvc: String,
    pub capacity_bytes: u64,
    pub decision: Decision,
    /// The remedy if the expansion is stuck without an error.
    pub overdue_remedy: &'static str,
}

/// Whether a volume is to be expanded, and if not, why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The volume's usage is below the threshold.
    BelowThreshold,
    /// The node did not report its disk usage.
    UsageUnknown,
    /// Request this size, in bytes.
    Expand(u64),
    /// An expansion to this size, in bytes, is in progress.
    InProgress(u64),
    /// The expansion has failed with this error, or has not finished in time.
    Stuck(Option<String>),
    /// The volume needs an expansion, but the cooldown after the previous one lasts until this time.
    Cooldown(Timestamp),
    /// The volume's usage has reached the threshold, and its size has reached `maxSize`.
    AtMaximum,
}

/// Returns a decision for each bound volume of the members. Returns no decisions without
/// `storage.autoExpand`.
pub(super) fn plan(
    cluster: &ValidatedCluster,
    observed: &Observed,
    members: &[MemberView<'_>],
) -> Vec<VolumePlan> {
    let storage = &cluster.spec.storage;
    let members = members.iter().filter(|member| member.counts_for_health());
    let plans = members.filter_map(|member| {
        // A scale-out can reuse a retained volume from before the other volumes were expanded. The member is
        // about to receive as much data as they have.
        let awaits_data =
            member.wanted && matches!(member.state, MemberState::Unassigned | MemberState::Joining);
        let minimum = if awaits_data {
            cluster.new_volume_size()
        } else {
            &storage.size
        };
        let disk = member.report.and_then(|report| report.disk);
        plan_volume(storage, observed, &member.id, minimum, disk)
    });
    plans.collect()
}

/// Returns the decisions for the pods of a cluster that failed validation. They are reported, but not
/// executed.
pub fn plan_for_invalid(storage: &Storage, observed: &Observed) -> Vec<VolumePlan> {
    let plans = observed.pods.keys().filter_map(|member| {
        let disk = observed
            .reports
            .get(member)
            .and_then(|report| report.as_ref().ok()?.disk);
        plan_volume(storage, observed, member, &storage.size, disk)
    });
    plans.collect()
}

fn plan_volume(
    storage: &Storage,
    observed: &Observed,
    member: &str,
    minimum: &Quantity,
    disk: Option<DiskUsage>,
) -> Option<VolumePlan> {
    let name = names::pvc(member);
    let pvc = observed
        .pvcs
        .get(&name)
        .filter(|pvc| pvc.bound && !pvc.deleting)?;
    Some(VolumePlan {
        pvc: name,
        capacity_bytes: pvc.capacity.as_ref()?.bytes()?,
        decision: decide(storage, pvc, minimum.bytes()?, disk, observed.at)?,
        overdue_remedy: overdue_remedy(pvc),
    })
}

/// Decides about one bound volume, which needs at least `minimum` bytes. Returns `None` if its size is
/// unknown, or without `storage.autoExpand`.
fn decide(
    storage: &Storage,
    pvc: &PvcInfo,
    minimum: u64,
    disk: Option<DiskUsage>,
    now: Timestamp,
) -> Option<Decision> {
    let settings = storage.auto_expand.as_ref()?;
    let bytes = |size: Option<&Quantity>| size?.bytes();
    let (requested, capacity) = (bytes(pvc.size.as_ref())?, bytes(pvc.capacity.as_ref())?);
    if requested > capacity {
        return Some(if pvc.resize_error.is_some() || is_overdue(pvc, now) {
            Decision::Stuck(pvc.resize_error.clone())
        } else {
            Decision::InProgress(requested)
        });
    }
    if capacity < storage.size.bytes()? {
        // The user has raised `storage.size`, which does not wait for the cooldown.
        return Some(Decision::Expand(minimum));
    }
    let maximum = settings.max_size.bytes()?;
    let target = match disk {
        _ if capacity < minimum => minimum,
        None => return Some(Decision::UsageUnknown),
        Some(disk) if !has_reached(disk, settings.threshold_percent) => {
            return Some(Decision::BelowThreshold);
        }
        Some(_) if capacity >= maximum => return Some(Decision::AtMaximum),
        Some(_) => next_size(capacity, settings.step_percent).min(maximum),
    };
    let cooldown = SignedDuration::from_secs(settings.cooldown_seconds.into());
    let allowed_at = pvc.expanded_at.and_then(|at| at.checked_add(cooldown).ok());
    Some(match allowed_at {
        Some(allowed_at) if now < allowed_at => Decision::Cooldown(allowed_at),
        _ => Decision::Expand(target),
    })
}

/// Returns true if at least `percent` of the file system is in use, or if the free space is close to the
/// reserve at which the node rejects writes. On a small volume, the reserve is reached first.
fn has_reached(disk: DiskUsage, percent: i32) -> bool {
    let used = disk.total_bytes.saturating_sub(disk.free_bytes);
    let is_near_reserve = disk.free_bytes <= free_bytes_min(disk.total_bytes) / 2 * 3;
    used > 0
        && (is_near_reserve || i128::from(used) * 100 >= i128::from(disk.total_bytes) * i128::from(percent))
}

/// Returns `capacity` increased by `step_percent` and rounded up to a whole GiB.
fn next_size(capacity: u64, step_percent: i32) -> u64 {
    let increased = i128::from(capacity) * (100 + i128::from(step_percent)) / 100;
    let increased = u64::try_from(increased).unwrap_or(u64::MAX);
    increased.div_ceil(GIB).saturating_mul(GIB)
}
