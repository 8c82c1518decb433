//! How often a node looks for work. Waking up is most of what an idle node costs.

use std::time::Duration;

use dynamo_core::membership::Detector;

use super::Node;

const TICK: Duration = Duration::from_millis(250);
const IDLE_TICK: Duration = Duration::from_secs(1);
/// An idle node makes the exchanges of this time in a row, which costs less than waking up for each.
const IDLE_EXCHANGE_TICK: Duration = Duration::from_secs(4);
/// A node is idle after this time without a client's request.
const IDLE_AFTER: Duration = Duration::from_secs(10);

impl Node {
    /// Whether no client asks, and nothing is being mended or moved.
    pub(crate) fn is_idle(&self) -> bool {
        let all_answer = |detector: &Detector| detector.unreachable().next().is_none();
        self.upkeep.without_requests() >= IDLE_AFTER
            && self
                .rings
                .in_use()
                .is_some_and(|in_use| !in_use.layouts().in_transition())
            && self.rings.with_strays(|strays| strays.count()) == 0
            && !self.trust.is_suspect_anywhere()
            && self.records.hints.is_empty()
            && self.peers.with_detector(all_answer)
    }

    /// How long a task that had nothing to do waits before it looks again.
    pub(crate) fn tick(&self) -> Duration {
        if self.is_idle() { IDLE_TICK } else { TICK }
    }

    /// The same for exchanges. They wait longer only where that fits into the reserve of their schedule.
    pub(crate) fn exchange_tick(&self) -> Duration {
        let reserve = Duration::from_millis(self.config.background.exchange_interval_ms) / 10;
        match self.tick() {
            IDLE_TICK if IDLE_EXCHANGE_TICK <= reserve => IDLE_EXCHANGE_TICK,
            tick => tick,
        }
    }
}
