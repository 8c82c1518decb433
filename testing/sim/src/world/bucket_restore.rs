//! Restores one bucket into the running cluster, with the requests of `dynamoctl backup restore --only`. The
//! restored values are new writes, so they join the histories of their keys.

use std::{rc::Rc, time::Duration};

use dynamo_backup::restore::Restorer;

use super::{RunPhase, World};
use crate::{
    clients::{conditional::ConditionalClient, mixed::MixedClient},
    host,
    keys::{KeyIx, KeyModel},
    rng::Rng,
};

/// The mean time between two steps of the administrator.
const THINK_MS: u64 = 1000;

impl World {
    /// Takes a backup, and then restores random buckets from it until the quiet phase begins.
    pub(super) async fn restore_buckets(self: Rc<Self>) {
        let mut rng = Rng::new(self.knobs.seed ^ host::now_ms(), "bucket restores");
        let mut keys = Vec::new();
        loop {
            host::sleep(1 + rng.exponential(THINK_MS)).await;
            if self.phase.get() == RunPhase::Quiet {
                return;
            } else if keys.is_empty() {
                keys = self.back_up_keys().await.unwrap_or_default();
            } else {
                Box::pin(self.restore_bucket(&keys, &mut rng)).await;
            }
        }
    }

    /// Takes a backup, and returns the register and mixed keys that have a value in it.
    async fn back_up_keys(&self) -> Option<Vec<KeyIx>> {
        let mut records = self.back_up(0).await?;
        records.retain(|key, state| {
            self.oracle().keys.get(*key).model != KeyModel::Ledger && state.value_bytes() > 0
        });
        Some(records.into_keys().collect())
    }

    async fn restore_bucket(self: &Rc<Self>, keys: &[KeyIx], rng: &mut Rng) {
        // The backup may come from another cluster, whose ballots were ahead.
        if let Some(layout) = self.fetch_holders().await.filter(|_| rng.coin()) {
            let restorer = Restorer {
                members: &**self,
                layout: &layout,
                retry_timeout: Duration::ZERO,
                notify: &|note| tracing::info!("RESTORE: {note}"),
            };
            let highest_round = layout.highest_round + rng.below(1000) as u32;
            // `dynamoctl` continues with a warning if this fails.
            let raised = restorer.raise_tokens(highest_round, host::wall_ms()).await;
            tracing::info!("RESTORE raised the tokens: {raised:?}");
        }
        let info = |key: KeyIx| self.oracle().keys.get(key).clone();
        let (conflict, replaces) = (info(keys[rng.index(keys.len())]).conflict, rng.coin());
        for &key in keys.iter().filter(|key| info(**key).conflict == conflict) {
            if self.phase.get() == RunPhase::Quiet {
                return;
            }
            let client_index = rng.index(1 << 16);
            let result = if info(key).model == KeyModel::Register {
                Box::pin(ConditionalClient::new(Rc::clone(self), client_index).create(key)).await
            } else {
                Box::pin(MixedClient::new(Rc::clone(self), client_index).restore(key, replaces)).await
            };
            self.oracle().stats.bucket_keys_restored += u64::from(result.is_some());
        }
    }
}
