//! Polling intervals of background tasks. An idle node polls less often, because wakeups are most of its CPU
//! cost.

use std::time::Duration;

use dynamo_core::{health::Use, membership::FailureDetector};

use crate::maintenance::Maintenance;

const TICK: Duration = Duration::from_millis(250);
const IDLE_TICK: Duration = Duration::from_secs(1);
/// An idle node batches the anti-entropy exchanges of this interval, which is cheaper than waking up for
/// each.
const IDLE_EXCHANGE_TICK: Duration = Duration::from_secs(4);
/// Time without client requests after which a node can be idle.
const IDLE_AFTER: Duration = Duration::from_secs(10);

impl Maintenance {
    /// Returns true if there are no recent client requests, no unreachable peers, and no repair or data
    /// transfer is pending.
    pub(crate) fn is_idle(&self) -> bool {
        let are_all_reachable = |detector: &FailureDetector| detector.unreachable().next().is_none();
        self.throttle.idle_time() >= IDLE_AFTER
            && self
                .cluster
                .rings
                .active()
                .is_some_and(|rings| !rings.layouts().in_transition())
            && self.cluster.rings.with_unowned(|unowned| unowned.count()) == 0
            && self.replica.permits(Use::Compare)
            && self.replica.records.hints.is_empty()
            && self.cluster.peers.with_detector(are_all_reachable)
    }

    /// Returns how long a task without work sleeps before it polls again.
    pub(crate) fn tick(&self) -> Duration {
        if self.is_idle() { IDLE_TICK } else { TICK }
    }

    /// Returns how long the anti-entropy task sleeps when no exchange is due. An idle node uses a longer
    /// interval only if it is at most a tenth of the configured exchange interval.
    pub(crate) fn exchange_tick(&self) -> Duration {
        let slack = Duration::from_millis(self.config.background.exchange_interval_ms) / 10;
        match self.tick() {
            IDLE_TICK if IDLE_EXCHANGE_TICK <= slack => IDLE_EXCHANGE_TICK,
            tick => tick,
        }
    }
}
