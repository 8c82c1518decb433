//! Limits the rate of each log statement, so that a repeated message cannot flood the log.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tracing::{Event, Level, Metadata, Subscriber, callsite::Identifier};
use tracing_subscriber::{Layer, layer::Context};

/// The limit of a statement that logs warnings or errors.
const PROBLEMS: Rate = Rate {
    burst: 50,
    interval: Duration::from_secs(1),
};
/// The limit of a statement at level info. Such statements record actions, often one per partition or object.
const ACTIONS: Rate = Rate {
    burst: 1000,
    interval: Duration::from_millis(100),
};

/// A token bucket's size, and the time in which it gains one token.
struct Rate {
    burst: u32,
    interval: Duration,
}

/// A layer that suppresses the events of a statement that exceeds its rate. The levels debug and trace are
/// not limited. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct RateLimiter(Arc<Mutex<HashMap<Identifier, Statement>>>);

#[derive(Debug)]
struct Statement {
    metadata: &'static Metadata<'static>,
    /// The time at which the statement's token bucket is full again.
    full_at: Instant,
    suppressed: u64,
    reported: u64,
}

impl RateLimiter {
    /// Returns true if the statement may log an event at `now`. Counts the event as suppressed otherwise.
    pub fn admit(&self, metadata: &'static Metadata<'static>, now: Instant) -> bool {
        let rate = match *metadata.level() {
            Level::ERROR | Level::WARN => PROBLEMS,
            Level::INFO => ACTIONS,
            _ => return true,
        };
        let mut statements = self.0.lock();
        let statement = statements.entry(metadata.callsite()).or_insert(Statement {
            metadata,
            full_at: now,
            suppressed: 0,
            reported: 0,
        });
        let full_at = statement.full_at.max(now) + rate.interval;
        let is_admitted = full_at <= now + rate.interval * rate.burst;
        if is_admitted {
            statement.full_at = full_at;
        } else {
            statement.suppressed += 1;
        }
        is_admitted
    }

    /// Returns the total number of suppressed events.
    pub fn suppressed(&self) -> u64 {
        self.0.lock().values().map(|statement| statement.suppressed).sum()
    }

    /// Returns each statement that was suppressed since the last call, with its number of suppressed events.
    pub fn take_unreported(&self) -> Vec<(&'static Metadata<'static>, u64)> {
        let take = |statement: &mut Statement| {
            let count = statement.suppressed - statement.reported;
            statement.reported = statement.suppressed;
            (count > 0).then_some((statement.metadata, count))
        };
        self.0.lock().values_mut().filter_map(take).collect()
    }
}

impl<S: Subscriber> Layer<S> for RateLimiter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        self.admit(event.metadata(), Instant::now())
    }
}
