//! Runs the steps of a barrier between the writer's shards. `shards.rs` describes the protocol.

use tokio::sync::oneshot;

use super::{Committer, Group};
use crate::{StoreError, writer::shards::BarrierStep};

/// The signals from other shards that complete a barrier step.
#[must_use]
pub(in crate::writer) struct BarrierSignals(Vec<oneshot::Receiver<()>>);

impl BarrierSignals {
    /// Blocks the thread until all signals have arrived.
    pub(super) fn block(self) -> Result<(), StoreError> {
        let mut signals = self.0.into_iter();
        signals.try_for_each(|signal| signal.blocking_recv().map_err(|_| shard_failed()))
    }

    /// Like [`block`](Self::block), for the task that serves a non-blocking store.
    pub(in crate::writer) async fn wait(self) -> Result<(), StoreError> {
        for signal in self.0 {
            signal.await.map_err(|_| shard_failed())?;
        }
        Ok(())
    }
}

impl Committer {
    /// Does this shard's part of `step`. The shard must prepare nothing else until the returned signals arrive.
    pub(super) fn start_barrier_step(
        &mut self,
        step: BarrierStep,
        group: &mut Group,
    ) -> Result<BarrierSignals, StoreError> {
        Ok(BarrierSignals(match step {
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
                vec![release]
            }
            BarrierStep::Gather(arrivals) => arrivals,
            BarrierStep::Release(paused) => {
                self.commit(std::mem::take(group))?;
                for release in paused {
                    let _ = release.send(());
                }
                Vec::new()
            }
        }))
    }

    /// Starts `step` after the operations of the open group, without blocking.
    pub(in crate::writer) fn start_async_barrier_step(
        &mut self,
        step: BarrierStep,
    ) -> Result<BarrierSignals, StoreError> {
        self.complete_pending()?;
        let mut group = std::mem::take(&mut self.open);
        let signals = self.start_barrier_step(step, &mut group);
        self.open = group;
        signals
    }
}

fn shard_failed() -> StoreError {
    StoreError::Io {
        operation: "writing".to_owned(),
        reason: "another shard of the writer has failed".to_owned(),
    }
}
