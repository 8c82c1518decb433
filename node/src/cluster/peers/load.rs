//! Remembers whether applications have recently been active or delayed, so that background work can yield.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use dynamo_proto::peer::ApplicationLoad;

/// The times for which a report of active and of delayed applications is valid.
const ACTIVE_MS: u64 = 1000;
const DELAYED_MS: u64 = 50;

/// The worst recently reported [`ApplicationLoad`]. Times are monotonic.
#[derive(Default)]
pub(crate) struct RecentLoad {
    active_until_ms: AtomicU64,
    delayed_until_ms: AtomicU64,
}

impl RecentLoad {
    pub(crate) fn report(&self, load: ApplicationLoad, now_ms: u64) {
        if load != ApplicationLoad::Unspecified {
            self.active_until_ms.store(now_ms + ACTIVE_MS, Relaxed);
        }
        if load == ApplicationLoad::Delayed {
            self.delayed_until_ms.store(now_ms + DELAYED_MS, Relaxed);
        }
    }

    pub(crate) fn get(&self, now_ms: u64) -> ApplicationLoad {
        if now_ms < self.delayed_until_ms.load(Relaxed) {
            ApplicationLoad::Delayed
        } else if now_ms < self.active_until_ms.load(Relaxed) {
            ApplicationLoad::Normal
        } else {
            ApplicationLoad::Unspecified
        }
    }
}
