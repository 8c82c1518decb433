//! Turns a client's write into a new version of its record.

use dynamo_core::{
    replica::{self, NewVersion},
    version::{KeyState, Receipt, WriteId},
};

use super::{Committer, Epoch, Group, Record, WriteError, overwrite, read_epoch};
use crate::{
    keys::StorageKey,
    writer::{
        offload::{ComputedUpdate, KEY_SHARE_BYTES, OFFLOAD_BYTES, UpdateSnapshot, UpdateStage},
        operation::{AssignedDot, Preparation, PrepareOutcome, WriteIntent},
    },
};

/// The next step of a write that may be expensive. `Queue` and `Compute` are as in [`PrepareOutcome`].
enum OffloadStep {
    /// The writer applies the write now, or the result that another thread has computed for it.
    Apply(Option<Box<ComputedUpdate>>),
    Queue(usize),
    Compute(Box<UpdateSnapshot>),
}

impl Committer {
    /// Adds a client's write to `group`, unless it is a retry or too expensive to apply now.
    pub(super) fn apply_client_write(
        &self,
        key: &StorageKey,
        intent: WriteIntent,
        write_id: Option<WriteId>,
        stage: UpdateStage,
        group: &mut Group,
    ) -> Preparation {
        if let Some(replay) = self.replay(key, write_id, group)? {
            return Ok(replay);
        }
        let record = self.record(key, group)?;
        read_epoch(key, record, |space| self.store.get(space, key.as_bytes()))
            .map_err(|error| self.on_read_error(error))?;
        let computed = match self.plan_offload(&intent, stage, record)? {
            OffloadStep::Apply(computed) => computed,
            OffloadStep::Queue(bytes) => return Ok(PrepareOutcome::Queue(intent, bytes)),
            OffloadStep::Compute(snapshot) => return Ok(PrepareOutcome::Compute(intent, snapshot)),
        };
        let version = self.assign_dot(key, intent, computed, record)?;
        let dot = Some(version.dot);
        let assigned = self.update_record(record, version);
        self.log(key, write_id.map(|id| Receipt { id, dot }).as_slice());
        Ok(PrepareOutcome::Applied(assigned, group.add_waiter()))
    }

    /// Applies the rules of `offload.rs`, and charges a cheap CRDT update to its key's share of the group.
    fn plan_offload(
        &self,
        intent: &WriteIntent,
        stage: UpdateStage,
        record: &mut Record,
    ) -> Result<OffloadStep, WriteError> {
        if !matches!(intent, WriteIntent::Typed { .. }) {
            return Ok(OffloadStep::Apply(None));
        }
        let (state, entry) = (record.state.as_ref(), record.epoch.entry());
        let bytes = state.map_or(0, KeyState::value_bytes);
        let is_large = bytes >= OFFLOAD_BYTES;
        Ok(match stage {
            UpdateStage::Computed(computed) => {
                let incarnation = self.epochs.with(|epochs| epochs.incarnation());
                if entry == computed.entry_before.as_ref() && incarnation == Some(computed.incarnation) {
                    OffloadStep::Apply(Some(computed))
                } else {
                    OffloadStep::Queue(OFFLOAD_BYTES)
                }
            }
            UpdateStage::New if is_large || record.decoded_bytes + bytes > KEY_SHARE_BYTES => {
                OffloadStep::Queue(bytes)
            }
            UpdateStage::Queued if is_large => OffloadStep::Compute(Box::new(UpdateSnapshot {
                state: state.cloned(),
                entry: entry.copied(),
                epochs: self.epochs.reserve().ok_or(WriteError::Stopped)?,
            })),
            UpdateStage::New | UpdateStage::Queued => {
                record.decoded_bytes += bytes;
                OffloadStep::Apply(None)
            }
        })
    }

    /// Creates the write's version, or adopts the `computed` one, and reports its dot to the simulator.
    fn assign_dot(
        &self,
        key: &StorageKey,
        intent: WriteIntent,
        computed: Option<Box<ComputedUpdate>>,
        record: &Record,
    ) -> Result<NewVersion, WriteError> {
        let (state, entry) = (record.state.as_ref(), record.epoch.entry());
        let simulated = self.store.simulation().map(|hooks| (hooks, intent.clone()));
        let version = if let Some(computed) = computed {
            // Peers' writes may have been merged since the snapshot.
            let state = replica::merge(state.cloned(), &computed.write.state).state;
            NewVersion {
                state,
                ..computed.write
            }
        } else {
            let create = |epochs: &mut _| intent.apply(state, entry, epochs, self.options.caps);
            self.epochs.with(create).ok_or(WriteError::Stopped)??
        };
        if let Some((hooks, intent)) = simulated {
            hooks.on_dot_assigned(key, &intent, &version);
        }
        Ok(version)
    }

    /// Stores `version` in the group's working copy of the record, and clears its garbage collection mark.
    fn update_record(&self, record: &mut Record, version: NewVersion) -> AssignedDot {
        record.mark = None;
        let replaced = overwrite::replaced_record(record, &version.state, &version.delta);
        match version.entry {
            Some(entry) => {
                record.set(Some(version.state));
                record.epoch = Epoch::Updated(entry);
            }
            None => self.count_unchanged(),
        }
        self.notify_applied(record.state.as_ref());
        AssignedDot {
            dot: version.dot,
            delta: version.delta,
            replayed: version.replayed,
            replaced,
        }
    }
}
