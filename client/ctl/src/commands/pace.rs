//! How fast a load goes, and how long it waits: slower where the cluster does not keep up, again and again
//! where it does not answer, until nothing has moved for too long.

use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use dynamo_client::Error;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::sleep,
};

/// Between two tries; it doubles up to the longest.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Within so much time the client reads the new token of one that has ended.
const RENEWED: Duration = Duration::from_secs(15);

/// What all batches of a load share.
#[derive(Debug)]
pub(crate) struct Pace {
    /// A permit for each batch that may be under way.
    room: Semaphore,
    allowed: AtomicU32,
    most: u32,
    /// Batches that went well since there was room for one more.
    good: AtomicU32,
    /// When something was done last.
    moved: Mutex<Instant>,
    /// Since when the client's token is refused.
    token_ended: Mutex<Option<Instant>>,
    patience: Duration,
    given_up: AtomicBool,
    /// The person knows that the load waits.
    told: AtomicBool,
}

impl Pace {
    pub(crate) fn new(most: u32, patience: Duration) -> Self {
        Self {
            room: Semaphore::new(most as usize),
            allowed: AtomicU32::new(most),
            most,
            good: AtomicU32::new(0),
            moved: Mutex::new(Instant::now()),
            token_ended: Mutex::default(),
            patience,
            given_up: AtomicBool::new(false),
            told: AtomicBool::new(false),
        }
    }

    /// Asks for all items, and again for those that fail for a reason that may pass. `ask` answers each, in
    /// their order.
    pub(crate) async fn persist<T: Clone, R>(
        &self,
        items: &[T],
        tell: impl Fn(&Error, Duration),
        ask: impl AsyncFn(Vec<T>) -> Vec<Result<R, Error>>,
    ) -> Vec<Result<R, Error>> {
        let mut results: Vec<Option<Result<R, Error>>> = items.iter().map(|_| None).collect();
        let mut left: Vec<usize> = (0..items.len()).collect();
        let mut pause = PAUSE_MIN;
        while !left.is_empty() {
            let room = self.room.acquire().await.ok();
            let answers = ask(left.iter().map(|index| items[*index].clone()).collect()).await;
            let mut again = Vec::new();
            let mut moved = false;
            for (index, answer) in left.into_iter().zip(answers) {
                match &answer {
                    _ if self.awaits_token(answer.as_ref().err()) => again.push(index),
                    Err(error) if passes(error) => again.push(index),
                    _ => moved = true,
                }
                results[index] = Some(answer);
            }
            self.learn(room, moved, again.is_empty());
            left = again;
            let Some(Some(Err(error))) = left.first().map(|index| &results[*index]) else {
                break;
            };
            if self.is_over() {
                break;
            }
            if !self.told.swap(true, Ordering::Relaxed) {
                tell(error, self.patience);
            }
            sleep(
                pause
                    .mul_f64(0.5 + rand::random::<f64>() / 2.0)
                    .min(self.patience),
            )
            .await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
        results.into_iter().flatten().collect()
    }

    /// Nothing has moved for too long. Once that was so, what fails is not waited for any more.
    pub(crate) fn has_given_up(&self) -> bool {
        self.given_up.load(Ordering::Relaxed)
    }

    /// As [`has_given_up`](Self::has_given_up), and nothing has moved since either.
    pub(crate) fn is_stuck(&self) -> bool {
        self.has_given_up() && self.still_for() >= self.patience
    }

    /// Whether an answer refuses a token that has just ended. It was good when the client connected, so its file will have a new
    /// one, or has already.
    fn awaits_token(&self, error: Option<&Error>) -> bool {
        let mut ended = self.token_ended.lock().unwrap_or_else(PoisonError::into_inner);
        let refused = error.is_some_and(|error| error.reason() == "INVALID_TOKEN");
        *ended = refused.then(|| ended.unwrap_or_else(Instant::now));
        ended.is_some_and(|since| since.elapsed() < RENEWED)
    }

    fn is_over(&self) -> bool {
        if self.still_for() >= self.patience {
            self.given_up.store(true, Ordering::Relaxed);
        }
        self.has_given_up()
    }

    fn still_for(&self) -> Duration {
        self.moved
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .elapsed()
    }

    /// One batch less at a time after a failure, one more after as many good ones as there may be.
    fn learn(&self, room: Option<SemaphorePermit<'_>>, moved: bool, good: bool) {
        if moved {
            *self.moved.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        }
        let change = |by: fn(u32) -> Option<u32>| {
            self.allowed
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, by)
                .is_ok()
        };
        if !good {
            self.good.store(0, Ordering::Relaxed);
            if change(|allowed| (allowed > 1).then(|| allowed - 1))
                && let Some(room) = room
            {
                room.forget();
            }
            return;
        }
        self.told.store(false, Ordering::Relaxed);
        let allowed = self.allowed.load(Ordering::Relaxed);
        if allowed < self.most && self.good.fetch_add(1, Ordering::Relaxed) >= allowed {
            self.good.store(0, Ordering::Relaxed);
            change(|allowed| Some(allowed + 1));
            self.room.add_permits(1);
        }
    }
}

/// Whether the same request may succeed later.
pub(crate) fn passes(error: &Error) -> bool {
    match error {
        Error::Unavailable { .. } | Error::DeadlineExceeded { .. } => true,
        Error::ResourceExhausted { .. } => matches!(error.reason(), "OVERLOADED" | "HINT_DECLINED"),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use dynamo_client::{Detail, Outcome};

    use super::*;

    #[tokio::test]
    async fn a_token_that_has_ended_is_waited_for_once() {
        let pace = Pace::new(1, Duration::from_mins(1));
        let refusals = AtomicU32::new(1);
        let ask = async |_: Vec<()>| {
            if refusals.swap(0, Ordering::Relaxed) == 0 {
                return vec![Ok(())];
            }
            let detail = Box::new(Detail {
                code: tonic::Code::Unauthenticated,
                reason: "INVALID_TOKEN".to_owned(),
                message: String::new(),
                node: String::new(),
                attempts: 1,
            });
            let outcome = Outcome::NotApplied;
            vec![Err(Error::Refused { outcome, detail })]
        };
        assert!(pace.persist(&[()], |_, _| {}, &ask).await[0].is_ok());
        // No new one has come: the batches that follow fail at once.
        *pace.token_ended.lock().unwrap() = Instant::now().checked_sub(RENEWED);
        refusals.store(1, Ordering::Relaxed);
        assert!(pace.persist(&[()], |_, _| {}, &ask).await[0].is_err());
    }
}
