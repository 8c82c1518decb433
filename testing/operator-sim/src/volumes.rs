//! Simulates the storage backend's side of volume expansion, and records each expansion for invariants.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use dynamo_operator::crd::Quantity;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt as _;
use serde_json::{Value, json};

use crate::world::now;

/// An expansion that the storage backend has performed.
#[derive(Clone, Debug)]
pub struct Expansion {
    /// The UID of the PVC.
    pub pvc_uid: String,
    /// The simulated time of the expansion.
    pub at: Timestamp,
    /// The new size.
    pub bytes: u64,
}

/// The storage backend of a namespace's volumes. Clones share their state.
#[derive(Clone, Default)]
pub struct StorageBackend {
    /// PVCs whose expansions do not finish.
    pub stuck_pvcs: Arc<Mutex<BTreeSet<String>>>,
    expansions: Arc<Mutex<Vec<Expansion>>>,
    size_limit: Arc<Mutex<Option<u64>>>,
    needs_remount: Arc<AtomicBool>,
}

impl StorageBackend {
    /// Makes expansions to more than `bytes` fail as infeasible.
    pub fn set_size_limit(&self, bytes: u64) {
        *self.size_limit.lock().unwrap() = Some(bytes);
    }

    /// Sets whether file systems grow only when a new pod mounts them.
    pub fn set_needs_remount(&self, needs_remount: bool) {
        self.needs_remount.store(needs_remount, Ordering::Relaxed);
    }

    /// Returns the PVC's condition if its expansion is infeasible, or has to wait for the next mount.
    pub(super) fn blocking_condition(&self, pvc: &PersistentVolumeClaim, is_mounting: bool) -> Option<Value> {
        let bytes = requested_bytes(pvc);
        if capacity_bytes(pvc)? >= bytes {
            return None;
        }
        if self.is_too_large(bytes) {
            return Some(json!({"type": "ControllerResizeError", "status": "True", "message": "too large"}));
        }
        let is_pending = !is_mounting && self.needs_remount.load(Ordering::Relaxed);
        is_pending.then(|| json!({"type": "FileSystemResizePending", "status": "True"}))
    }

    fn is_too_large(&self, bytes: u64) -> bool {
        self.size_limit.lock().unwrap().is_some_and(|limit| bytes > limit)
    }

    /// Returns the expansions so far, oldest first.
    pub fn expansions(&self) -> Vec<Expansion> {
        self.expansions.lock().unwrap().clone()
    }

    /// Asserts that no volume was expanded twice within `cooldown`.
    pub fn assert_cooldown(&self, cooldown: Duration) {
        let expansions = self.expansions();
        for (index, later) in expansions.iter().enumerate() {
            for earlier in expansions[..index]
                .iter()
                .filter(|earlier| earlier.pvc_uid == later.pvc_uid)
            {
                assert!(
                    later.at >= earlier.at + cooldown,
                    "{later:?} is too soon after {earlier:?}"
                );
            }
        }
    }

    /// Gives the PVC's volume its requested size. Returns false if the expansion is stuck.
    pub(super) fn resize(&self, pvc: &PersistentVolumeClaim) -> bool {
        let bytes = requested_bytes(pvc);
        if capacity_bytes(pvc).is_none_or(|capacity| capacity >= bytes) {
            return true;
        }
        if self.is_too_large(bytes) || self.stuck_pvcs.lock().unwrap().contains(&pvc.name_any()) {
            return false;
        }
        let (pvc_uid, mut expansions) = (pvc.uid().unwrap(), self.expansions.lock().unwrap());
        // The request stays above the capacity until the PVC's status is updated.
        if !expansions
            .iter()
            .any(|known| known.pvc_uid == pvc_uid && known.bytes == bytes)
        {
            let at = now();
            expansions.push(Expansion { pvc_uid, at, bytes });
        }
        true
    }
}

/// Returns the size that the PVC requests.
pub fn requested_bytes(pvc: &PersistentVolumeClaim) -> u64 {
    let resources = pvc.spec.as_ref().unwrap().resources.as_ref().unwrap();
    let size = &resources.requests.as_ref().unwrap()["storage"];
    Quantity(size.0.clone()).bytes().unwrap()
}

/// Returns the size of the PVC's volume, or `None` if the PVC is not bound.
pub fn capacity_bytes(pvc: &PersistentVolumeClaim) -> Option<u64> {
    let size = pvc.status.as_ref()?.capacity.as_ref()?.get("storage")?;
    Quantity(size.0.clone()).bytes()
}
