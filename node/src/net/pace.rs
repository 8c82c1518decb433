//! How much of the processors handshakes may take: a storm of them must not slow down those who are
//! connected.
//!
//! The newest goes first. A client that has waited long has given up, or soon will: to serve them in the
//! order in which they came would serve nobody, as in <https://github.com/memcached/memcached/issues/1139>.

use std::{
    num::NonZero,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep_until},
};

/// The part of all processors' time that handshakes get: a tenth.
const PARTS: u32 = 10;
/// What is not used is saved up for this long, for clients that all come at once.
const SAVED: Duration = Duration::from_secs(1);

/// One step of a handshake takes less. What is beyond it was others' time, while this thread had to wait.
const STEP_MAX: Duration = Duration::from_millis(2);

/// Shared by the handshakes of a port.
pub(super) struct HandshakeLimiter(Mutex<LimiterState>);

struct LimiterState {
    processors: u32,
    /// The next one may begin then.
    free_at: Instant,
    /// Somebody has the turn.
    taken: bool,
    /// The newest last.
    waiting: Vec<oneshot::Sender<HandshakeTurn>>,
}

/// To begin with what costs time. Dropped, the next one has it.
pub(super) struct HandshakeTurn(Arc<HandshakeLimiter>);

/// What is charged for the time that it takes.
pub(super) struct ChargedFuture<F> {
    work: F,
    pace: Arc<HandshakeLimiter>,
    turn: Option<HandshakeTurn>,
}

impl HandshakeLimiter {
    pub(super) fn new() -> Arc<Self> {
        let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
        Arc::new(Self(Mutex::new(LimiterState {
            processors: processors as u32,
            free_at: Instant::now(),
            taken: false,
            waiting: Vec::new(),
        })))
    }

    /// Begins work when it is its turn. Later, when it goes on after a wait of its own, it waits for no other
    /// turn.
    pub(super) async fn run<F: Future + Unpin>(self: &Arc<Self>, begin: impl FnOnce() -> F) -> F::Output {
        let turn = self.turn().await;
        let free_at = self.0.lock().free_at;
        sleep_until(free_at).await;
        let paced = ChargedFuture {
            work: self.step(begin),
            pace: Arc::clone(self),
            turn: Some(turn),
        };
        paced.await
    }

    async fn turn(self: &Arc<Self>) -> HandshakeTurn {
        let waits = {
            let mut state = self.0.lock();
            if !std::mem::replace(&mut state.taken, true) {
                return HandshakeTurn(Arc::clone(self));
            }
            let (sender, waits) = oneshot::channel();
            state.waiting.push(sender);
            waits
        };
        // The sender only goes with a turn in it.
        waits.await.unwrap_or_else(|_| HandshakeTurn(Arc::clone(self)))
    }

    fn step<T>(&self, step: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let done = step();
        self.charge(began.elapsed().min(STEP_MAX));
        done
    }

    fn charge(&self, spent: Duration) {
        let mut state = self.0.lock();
        let now = Instant::now();
        let saved = now.checked_sub(SAVED).unwrap_or(now);
        state.free_at = state.free_at.max(saved) + spent * PARTS / state.processors;
    }
}

impl Drop for HandshakeTurn {
    fn drop(&mut self) {
        let next = {
            let mut state = self.0.0.lock();
            // Those who have given up need none.
            let next = loop {
                match state.waiting.pop() {
                    Some(gone) if gone.is_closed() => {}
                    next => break next,
                }
            };
            state.taken = next.is_some();
            next
        };
        if let Some(next) = next {
            // One who gives up just now passes it on, as it is dropped.
            drop(next.send(HandshakeTurn(Arc::clone(&self.0))));
        }
    }
}

impl<F: Future + Unpin> Future for ChargedFuture<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Self { work, pace, turn } = &mut *self;
        let done = pace.step(|| Pin::new(work).poll(context));
        *turn = None;
        done
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_newest_goes_first_and_who_gives_up_holds_up_nobody() {
        let pace = HandshakeLimiter::new();
        let turn = pace.turn().await;
        let mut waiting: Vec<_> = (0..4).map(|_| Box::pin(pace.turn())).collect();
        for waits in &mut waiting {
            assert!(waits.as_mut().now_or_never().is_none());
        }
        drop(waiting.pop());
        drop(turn);
        let newest = waiting.pop().unwrap();
        assert!(
            waiting
                .iter_mut()
                .all(|waits| waits.as_mut().now_or_never().is_none())
        );
        // It has the turn, and goes without having looked.
        drop(newest);
        let next = waiting.pop().unwrap().now_or_never().unwrap();
        assert!(waiting[0].as_mut().now_or_never().is_none());
        drop(next);
        assert!(waiting[0].as_mut().now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn handshakes_get_their_part_and_what_they_have_saved() {
        let pace = HandshakeLimiter::new();
        let began = Instant::now();
        // Its own wait is no work, and holds the turn no longer.
        let waits = Box::pin(pace.run(pending::<()>));
        assert!(waits.now_or_never().is_none());
        pace.run(|| ready(())).await;
        assert!(began.elapsed() < Duration::from_millis(10));
        let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
        for _ in 0..processors {
            pace.charge(Duration::from_millis(500));
        }
        pace.run(|| ready(())).await;
        let waited = began.elapsed();
        assert!(
            waited > Duration::from_secs(4) && waited < Duration::from_secs(6),
            "{waited:?}"
        );
    }
}
