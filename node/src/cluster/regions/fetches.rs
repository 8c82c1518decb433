//! Admits the fetches from one region in order, within the link's [`FetchWindow`].

use dynamo_clock as clock;
use dynamo_core::regions::FetchWindow;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

/// A response up to this size is slow because of the round trip, which may have grown since it was measured. A
/// full window of them is no larger than the smallest window of full responses.
const SMALL_RESPONSE_BYTES: usize = 64 << 10;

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
    /// `response_bytes` is `None` after a failure.
    pub(crate) fn on_result(&self, response_bytes: Option<usize>, sent_ms: u64, round_trip_ms: u64) {
        let (mut window, now_ms) = (self.limiter.window.lock(), clock::monotonic_ms());
        match response_bytes {
            None => window.on_failure(),
            Some(..=SMALL_RESPONSE_BYTES) => window.on_response(sent_ms, now_ms, now_ms - sent_ms),
            Some(_) => window.on_response(sent_ms, now_ms, round_trip_ms),
        }
    }
}

impl Drop for FetchSlot<'_> {
    fn drop(&mut self) {
        self.limiter.window.lock().release();
        self.limiter.released.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn small_responses_open_the_window_although_the_round_trip_has_grown() {
        let memory = Semaphore::new(100);
        for (bytes, expected) in [(SMALL_RESPONSE_BYTES, 8), (SMALL_RESPONSE_BYTES + 1, 2)] {
            let limiter = FetchLimiter::default();
            let fill = || std::iter::from_fn(|| limiter.acquire(&memory).now_or_never()).collect::<Vec<_>>();
            let (slots, sent_ms) = (fill(), clock::monotonic_ms());
            // Simulates the latency of the link.
            tokio::time::sleep(std::time::Duration::from_millis(1100)).await;
            for slot in &slots {
                slot.on_result(Some(bytes), sent_ms, 0);
            }
            drop(slots);
            assert_eq!(fill().len(), expected);
        }
    }
}
