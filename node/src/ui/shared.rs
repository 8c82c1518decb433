//! One answer for all who look: however many browsers are open, the members are asked once a second at most.

use std::{sync::Arc, time::Duration};

use tokio::{sync::Mutex, time::Instant};

/// How long an answer holds.
const HOLDS: Duration = Duration::from_secs(1);

pub(super) struct AnswerCache<T>(Mutex<CachedAnswer<T>>);

struct CachedAnswer<T> {
    /// When the members were asked, or had answered if they have.
    at: Option<Instant>,
    /// None while they are asked, and if nobody waited for the end of it.
    answer: Option<Arc<T>>,
}

impl<T> Default for AnswerCache<T> {
    fn default() -> Self {
        Self(Mutex::new(CachedAnswer {
            at: None,
            answer: None,
        }))
    }
}

impl<T> AnswerCache<T> {
    /// The last answer if it still holds, or a new one.
    pub(super) async fn get(&self, ask: impl Future<Output = T>) -> Arc<T> {
        // A request that arrives while the members are asked waits here for the same answer.
        let mut last = self.0.lock().await;
        if let Some(until) = last
            .at
            .map(|at| at + HOLDS)
            .filter(|until| Instant::now() < *until)
        {
            if let Some(answer) = &last.answer {
                return Arc::clone(answer);
            }
            tokio::time::sleep_until(until).await;
        }
        last.at = Some(Instant::now());
        last.answer = None;
        let answer = Arc::new(ask.await);
        last.at = Some(Instant::now());
        last.answer = Some(Arc::clone(&answer));
        answer
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

    use futures::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_members_are_asked_once_a_second_at_most() {
        let (shared, asked) = (AnswerCache::default(), AtomicU32::new(0));
        let ask = || async {
            let number = asked.fetch_add(1, Relaxed);
            tokio::time::sleep(HOLDS / 2).await;
            number
        };
        let all = join_all((0..5).map(|_| shared.get(ask()))).await;
        assert!(all.iter().all(|answer| **answer == 0), "{all:?}");
        assert_eq!(*shared.get(ask()).await, 0);
        tokio::time::sleep(HOLDS).await;
        assert_eq!(*shared.get(ask()).await, 1);

        // Somebody who asks again and again, and never waits for the answer.
        tokio::time::sleep(HOLDS).await;
        let begun = Instant::now();
        for _ in 0..3 {
            let gone = tokio::time::timeout(HOLDS / 4, shared.get(ask())).await;
            assert!(gone.is_err());
        }
        assert_eq!(asked.load(Relaxed), 3);
        assert_eq!(*shared.get(ask()).await, 3);
        assert!(begun.elapsed() >= HOLDS);
    }
}
