//! Compares PVCs with the desired size and with their StatefulSet's template.

use std::cmp::Ordering;

use dynamo_core::mutant;
use jiff::{SignedDuration, Timestamp};

use super::{
    cluster::ValidatedCluster,
    objects::{PvcInfo, StatefulSetInfo},
};
use crate::crd::{Quantity, Storage};

/// The time after which an unfinished expansion is reported as stuck.
const STUCK_AFTER: SignedDuration = SignedDuration::from_mins(15);
/// The bytes by which a lowered request exceeds the volume's size, because Kubernetes rejects an equal
/// request.
const LOWERED_MARGIN_BYTES: u64 = 1 << 20;

/// Returns true if the PVC requests more than its volume has.
pub fn is_expanding(pvc: &PvcInfo) -> bool {
    mutant!("RevertedSizeStaysRequested", return false);
    pvc.size.as_ref().is_some_and(|size| is_smaller(pvc, size))
}

/// Returns true if the operator's last expansion of the PVC should have finished by `now`.
pub fn is_overdue(pvc: &PvcInfo, now: Timestamp) -> bool {
    pvc.expanded_at
        .is_some_and(|at| now.duration_since(at) >= STUCK_AFTER)
}

/// Returns true if the storage driver has permanently refused the requested size.
pub fn is_infeasible(pvc: &PvcInfo) -> bool {
    pvc.resize_error.is_some() && !pvc.is_resize_retried
}

/// Returns true if `storage.autoExpand` is enabled and has set the PVC's request.
pub fn has_automatic_request(pvc: &PvcInfo, storage: &Storage) -> bool {
    storage.auto_expand.is_some()
        && pvc
            .auto_expanded_to
            .as_ref()
            .is_some_and(|size| requests_size(pvc, size))
}

/// Returns the size to which an unfinished expansion must be lowered, because it exceeds the spec. A request
/// that is not automatic may be an administrator's, and is lowered only once it is infeasible.
pub fn lowered_request(pvc: &PvcInfo, storage: &Storage) -> Option<Quantity> {
    let limit = match &storage.auto_expand {
        _ if !is_expanding(pvc) => return None,
        Some(settings) if has_automatic_request(pvc, storage) => &settings.max_size,
        _ if is_infeasible(pvc) => &storage.size,
        _ => return None,
    };
    let lowest = pvc
        .capacity
        .as_ref()?
        .bytes()?
        .saturating_add(LOWERED_MARGIN_BYTES);
    let target = limit.bytes()?.max(lowest);
    (pvc.size.as_ref()?.bytes()? > target).then(|| Quantity::from_bytes(target))
}

/// Returns the remedy for an expansion that does not finish, although the storage driver reports no error.
pub fn overdue_remedy(pvc: &PvcInfo) -> &'static str {
    if pvc.is_file_system_resize_pending {
        "The file system grows when it is next mounted: restart the pods with `kubectl rollout restart`"
    } else {
        "Check the PVC's events. If the storage driver expands only detached volumes, evacuate the pod to a \
         new volume of storage.size (first raise spec.members above replication.factor), or set \
         spec.stopped until the volume has grown"
    }
}

/// Returns true if the PVC's volume is known to be smaller than `size`.
pub fn is_smaller(pvc: &PvcInfo, size: &Quantity) -> bool {
    pvc.capacity.as_ref().and_then(|capacity| capacity.compare(size)) == Some(Ordering::Less)
}

/// Returns true if the PVC's request must be changed to `size`. Kubernetes rejects a change to an unbound
/// PVC, and a size that the volume already has. The request of an unfinished expansion can be lowered.
/// <https://kubernetes.io/docs/concepts/storage/persistent-volumes/#recovering-from-failure-when-expanding-volumes>
pub fn needs_expansion(pvc: &PvcInfo, size: &Quantity) -> bool {
    pvc.bound && is_smaller(pvc, size) && !requests_size(pvc, size) && !is_auto_expanding_beyond(pvc, size)
}

/// Returns true if the PVC's request is from an automatic expansion to more than `size` that has not failed.
fn is_auto_expanding_beyond(pvc: &PvcInfo, size: &Quantity) -> bool {
    let target = pvc
        .auto_expanded_to
        .as_ref()
        .filter(|_| pvc.resize_error.is_none());
    target.is_some_and(|target| requests_size(pvc, target) && target.compare(size) == Some(Ordering::Greater))
}

/// Returns the largest size that automatic expansion has given one of `pvcs`, or `recorded` if that is
/// larger. An unfinished expansion does not count, because the storage backend may not support its size.
pub fn largest_auto_expanded_size<'a>(
    pvcs: impl Iterator<Item = &'a PvcInfo>,
    recorded: Option<&'a Quantity>,
) -> Option<Quantity> {
    let reached = pvcs.filter_map(|pvc| {
        let target = pvc.auto_expanded_to.as_ref()?;
        pvc.capacity.as_ref()?.compare(target)?.is_ge().then_some(target)
    });
    reached.chain(recorded).max_by_key(|size| size.milli()).cloned()
}

/// Returns true if the PVC requests exactly `size`.
pub fn requests_size(pvc: &PvcInfo, size: &Quantity) -> bool {
    pvc.size.as_ref().and_then(|requested| requested.compare(size)) == Some(Ordering::Equal)
}

/// Returns true if the PVC is unbound and differs from its StatefulSet's template in size, storage class or
/// cluster id. If the template has no class, Kubernetes fills in the default, so the PVC counts as outdated
/// if it is older than the StatefulSet.
pub fn is_outdated(pvc: &PvcInfo, set: &StatefulSetInfo) -> bool {
    let class = match &set.pvc_class {
        Some(class) => pvc.class.as_ref() != Some(class),
        None => pvc.created < set.created,
    };
    let size = set
        .pvc_size
        .as_ref()
        .is_some_and(|size| !requests_size(pvc, size));
    pvc.pending && !pvc.deleting && (class || size || pvc.cluster_id != set.cluster_id)
}

/// Returns true if the size or storage class in the StatefulSet's volume claim template is not the one
/// that new volumes need.
pub fn has_outdated_pvc_template(cluster: &ValidatedCluster, existing: &StatefulSetInfo) -> bool {
    let storage = &cluster.spec.storage;
    let size = existing
        .pvc_size
        .as_ref()
        .and_then(|size| size.compare(cluster.new_volume_size()));
    size.is_some_and(Ordering::is_ne) || existing.pvc_class != storage.storage_class_name
}
