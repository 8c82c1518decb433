//! Runs the steps of a barrier between the writer's shards. `shards.rs` describes the protocol.

use super::{Committer, Group};
use crate::{StoreError, writer::shards::BarrierStep};

impl Committer {
    /// Blocks until the other shards have done their part.
    pub(super) fn run_barrier_step(
        &mut self,
        step: BarrierStep,
        group: &mut Group,
    ) -> Result<(), StoreError> {
        match step {
            BarrierStep::Pause {
                sync,
                arrived,
                release,
                ..
            } => {
                // Even an otherwise empty group saves the receipts that were imported from a peer.
                group.operations += 1;
                group.sync |= sync;
                self.commit(std::mem::take(group))?;
                let _ = arrived.send(());
                drop(arrived);
                let _ = release.recv();
                self.shared.failure().map_or(Ok(()), Err)?;
            }
            BarrierStep::Gather(arrivals) => {
                let others = self.shared.shard.count - 1;
                if arrivals.iter().take(others).count() < others {
                    return Err(StoreError::Io {
                        operation: "writing".to_owned(),
                        reason: "another shard of the writer has failed".to_owned(),
                    });
                }
            }
            BarrierStep::Release(paused) => {
                self.commit(std::mem::take(group))?;
                drop(paused);
            }
        }
        Ok(())
    }
}
