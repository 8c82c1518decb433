//! The node's memory budget: how the memory limit is split, and the accounting that enforces the split.
//!
//! `docs/sizing.md` documents the split.

mod budget;

mod charge;

mod limit;

pub(crate) mod metrics;

mod send_pool;

use std::sync::Arc;

use crate::{
    failure::{Failure, Reason},
    memory::metrics::UsageMetrics,
};

pub(crate) use budget::MemoryBudget;
pub(crate) use charge::{ByteCharge, ByteCounter};
pub(crate) use limit::{MemoryLimit, cgroup_limit};
pub(crate) use send_pool::{SendBuffer, SendChunks, SendPool};

/// Responses below this size do not count against the memory budget for unsent responses, and are never
/// rejected for lack of memory.
pub(crate) const SMALL_RESPONSE_BYTES: usize = 4 << 10;

/// The memory budget of a running node, and the accounting of responses that clients have not read yet.
pub(crate) struct NodeMemory {
    pub(crate) budget: MemoryBudget,
    pub(crate) responses: Arc<SendPool>,
    pub(crate) metrics: UsageMetrics,
}

impl NodeMemory {
    /// # Errors
    /// If the metrics cannot be registered.
    pub(crate) fn new(budget: MemoryBudget) -> anyhow::Result<Self> {
        let metrics = UsageMetrics::new(&budget)?;
        Ok(Self {
            responses: SendPool::new(budget.responses, metrics.evictions.clone()),
            budget,
            metrics,
        })
    }

    /// Checks that a response to a read fits into the budget.
    ///
    /// # Errors
    /// `OVERLOADED` while unsent responses fill the budget.
    pub(crate) fn admit_response(&self, bytes: usize) -> Result<(), Failure> {
        if bytes < SMALL_RESPONSE_BYTES || self.responses.admit(bytes) {
            return Ok(());
        }
        self.metrics.responses_rejected.inc();
        let message = format!(
            "cannot buffer a response of {bytes} bytes: responses that clients have not read yet fill this \
             node's budget of {} MiB; retry later or at another node",
            self.budget.responses >> 20
        );
        Err(Failure::new(Reason::Overloaded, message))
    }
}
