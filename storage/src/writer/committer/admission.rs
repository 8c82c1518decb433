//! Admits writes according to the free disk space and the store's size limit.

use std::sync::atomic::Ordering::Relaxed;

use dynamo_core::{
    replica,
    version::{Dot, KeyState, Sibling},
};

use super::{Committer, Group, WriteError, WriteIntent};
use crate::{keys::StorageKey, writer::disk_space::SpaceNeed};

impl Committer {
    /// Checks that the disk and the observer's size limit allow `bytes` more. `need` classifies the write,
    /// and is called only if the disk is nearly full.
    pub(super) fn admit(
        &mut self,
        bytes: u64,
        group: &mut Group,
        need: impl FnOnce(&Self, &mut Group) -> Result<SpaceNeed, WriteError>,
    ) -> Result<(), WriteError> {
        if self.disk_space.check(&*self.store).is_err() {
            self.request_compaction();
            let need = need(self, group)?;
            self.disk_space.admit(need).inspect_err(|_| {
                self.shared.counters.disk_full.fetch_add(1, Relaxed);
            })?;
        }
        let counters = &self.shared.counters;
        let growth = group.growth + bytes;
        if self
            .observer
            .as_ref()
            .is_some_and(|observer| !observer.can_grow_by(self.pending_growth() + growth))
        {
            counters.size_limit_reached.fetch_add(1, Relaxed);
            return Err(WriteError::SizeLimitReached);
        }
        group.growth = growth;
        Ok(())
    }

    /// Classifies a client's write for a nearly full disk. A delete is a `Removal` if it covers a local
    /// value, and a `Tombstone` if it may only cover values on other replicas. A delete that covers nothing
    /// is useless and counts as `Data`.
    pub(super) fn classify_write(
        &self,
        key: &StorageKey,
        intent: &WriteIntent,
        group: &mut Group,
    ) -> Result<SpaceNeed, WriteError> {
        let (update, covers_all) = match intent {
            WriteIntent::Siblings(update) => (update, false),
            WriteIntent::Lww { update, .. } => (update, true),
            WriteIntent::Typed { .. } => return Ok(SpaceNeed::Data),
        };
        if !update.is_delete() {
            return Ok(SpaceNeed::Data);
        }
        let state = self.record(key, group)?.state.as_ref();
        let mut siblings = state.into_iter().flat_map(KeyState::siblings);
        let removes = siblings
            .any(|(dot, sibling)| sibling.value().is_some() && (covers_all || update.context.contains(dot)));
        Ok(if removes {
            SpaceNeed::Removal
        } else if update.context.is_empty() {
            SpaceNeed::Data
        } else {
            SpaceNeed::Tombstone
        })
    }

    /// Classifies a peer's state for a nearly full disk: it may add values, delete local values, or do
    /// neither.
    pub(super) fn classify_merge(
        &self,
        key: &StorageKey,
        delta: &KeyState,
        group: &mut Group,
    ) -> Result<SpaceNeed, WriteError> {
        let before = self.record(key, group)?.state.clone().unwrap_or_default();
        let is_new_value =
            |(dot, sibling): (&Dot, &Sibling)| sibling.value().is_some() && !before.seen().contains(dot);
        if delta.siblings().iter().any(is_new_value) {
            return Ok(SpaceNeed::Data);
        }
        let values = |state: &KeyState| state.siblings().values().filter_map(Sibling::value).count();
        let count = values(&before);
        let merged = replica::merge(Some(before), delta);
        Ok(if !merged.changed || values(&merged.state) < count {
            SpaceNeed::Removal
        } else {
            SpaceNeed::Tombstone
        })
    }
}
