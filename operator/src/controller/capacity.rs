//! Checks that the members' volumes have space for the partitions that a ring gives them. Performs no I/O.

use std::collections::BTreeMap;

use dynamo_core::ring::Ring;
use dynamo_proto::admin as pb;

use super::{
    message::format_bytes,
    model::{
        cluster::ValidatedCluster,
        members::MemberView,
        observed::{Observed, Preview},
    },
    names, ring_change,
};

/// Maximum percentage of a member's volume that data may fill after other members have left. The rest is reserved
/// for storage engine overhead and for growth.
const FILL_PERCENT_MAX: u128 = 80;

/// Returns the reason and message if the previewed ring removes members, and gives another member more data than
/// its volume can hold.
pub fn shortfall(
    cluster: &ValidatedCluster,
    observed: &Observed,
    members: &[MemberView<'_>],
    preview: &Preview,
) -> Option<(&'static str, String)> {
    let changes = &preview.plan.members;
    let leaving: Vec<&pb::MemberChange> = changes.iter().filter(|change| change.weight_after == 0).collect();
    if leaving.is_empty() || ring_change::is_started_or_reverted(&cluster.rings, &preview.target.members) {
        return None;
    }
    let (mut bytes, mut partitions) = (0, 0);
    for change in changes.iter().filter(|change| change.partitions_before > 0) {
        let member = members.iter().find(|member| member.id == change.member_id);
        // A recovering member has only a part of its data.
        if let Some(report) = member
            .filter(|member| member.is_intact())
            .and_then(|member| member.report)
        {
            bytes += u128::from(report.data_bytes);
            partitions += u128::from(change.partitions_before);
        }
    }
    let volume = |change: &pb::MemberChange| volume_bytes(cluster, observed, &change.member_id);
    let data = |change: &pb::MemberChange| bytes * u128::from(change.partitions_after) / partitions.max(1);
    let usable = |change: &pb::MemberChange| u128::from(volume(change)) * FILL_PERCENT_MAX / 100;
    // A replacement is no fuller than its predecessor, however full that is.
    let is_replacement = |change: &pb::MemberChange| {
        let is_predecessor = |old: &&pb::MemberChange| {
            old.partitions_before >= change.partitions_after && volume(old) <= volume(change)
        };
        change.weight_before == 0 && leaving.iter().any(is_predecessor)
    };
    let growing = changes
        .iter()
        .filter(|change| change.partitions_after > change.partitions_before);
    let mut growing = growing.filter(|change| !is_replacement(change));
    let full = growing.find(|change| data(change) > usable(change))?;
    let format = |bytes: u128| format_bytes(u64::try_from(bytes).unwrap_or(u64::MAX));
    let message = format!(
        "{} of {} members would leave, and {} would then hold about {} of data, in {} partitions instead of {}. Its \
         volume has {}, of which data may fill {}. No data is moved. Keep more members, raise storage.size, or \
         delete data",
        leaving.len(),
        changes.iter().filter(|change| change.weight_before > 0).count(),
        full.member_id,
        format(data(full)),
        full.partitions_after,
        full.partitions_before,
        format_bytes(volume(full)),
        format(usable(full)),
    );
    Some(("ScaleDownBlocked", message))
}

/// Returns the capacity of a member's volume. Falls back to the requested size if the capacity is unknown.
fn volume_bytes(cluster: &ValidatedCluster, observed: &Observed, member: &str) -> u64 {
    let pvc = observed.pvcs.get(&names::pvc(member));
    let size = pvc.and_then(|pvc| pvc.capacity.as_ref().or(pvc.size.as_ref()));
    size.unwrap_or(cluster.new_volume_size()).bytes().unwrap_or(0)
}

/// Explains that some members add no capacity, if each zone holds a full copy of the data and the zones differ in
/// size.
pub fn unequal_zones(ring: &Ring) -> Option<String> {
    let mut sizes = BTreeMap::<&str, usize>::new();
    for member in ring.members() {
        *sizes.entry(member.zone.as_str()).or_default() += 1;
    }
    let (zone, smallest) = sizes.iter().min_by_key(|(_, size)| **size)?;
    let (zones, members) = (sizes.len(), ring.members().len());
    (zones == ring.factor() as usize && smallest * zones < members).then(|| {
        format!(
            "{members} members store no more data than {}, because each zone holds every key and zone {zone} has \
             only {smallest} of them. Set spec.members to a multiple of {zones}",
            smallest * zones
        )
    })
}
