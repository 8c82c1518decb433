//! Admits the fetches from one region in order, within the link's [`FetchWindow`].

use dynamo_clock as clock;
use dynamo_core::regions::FetchWindow;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

#[derive(Default)]
pub(crate) struct FetchLimiter {
    window: Mutex<FetchWindow>,
    /// Held by the first of the waiting tasks. Tokio's mutex is fair.
    queue: tokio::sync::Mutex<()>,
    released: Notify,
}

/// The permission to run one fetch and to hold its records.
pub(crate) struct FetchSlot<'a> {
    limiter: &'a FetchLimiter,
    memory: Option<SemaphorePermit<'a>>,
}

impl FetchLimiter {
    /// Waits for a slot of this link, and then for a permit of `memory`, which all links share.
    pub(crate) async fn acquire<'a>(&'a self, memory: &'a Semaphore) -> FetchSlot<'a> {
        let _first = self.queue.lock().await;
        while !self.window.lock().try_acquire() {
            self.released.notified().await;
        }
        // Created first, so that a cancellation releases the slot.
        let mut slot = FetchSlot {
            limiter: self,
            memory: None,
        };
        slot.memory = memory.acquire().await.ok();
        slot
    }
}

impl FetchSlot<'_> {
    /// Adapts the window to the result of a fetch that was sent at the monotonic time `sent_ms`.
    pub(crate) fn on_result(&self, is_ok: bool, sent_ms: u64, round_trip_ms: u64) {
        let mut window = self.limiter.window.lock();
        if is_ok {
            window.on_response(sent_ms, clock::monotonic_ms(), round_trip_ms);
        } else {
            window.on_failure();
        }
    }
}

impl Drop for FetchSlot<'_> {
    fn drop(&mut self) {
        self.limiter.window.lock().release();
        self.limiter.released.notify_one();
    }
}
