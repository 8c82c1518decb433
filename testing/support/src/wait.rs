//! Waits for a condition. Every helper panics with its `description` after [`deadline`].

use std::{fmt::Debug, sync::LazyLock, time::Duration};

use tokio::time::{sleep, timeout};

/// The pause between checks that send requests.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the timeout of every wait: five minutes, or `DYNAMO_TEST_DEADLINE_S` seconds. The timeout only
/// stops a hung test, so it allows for a machine that is busy with other work.
pub fn deadline() -> Duration {
    static DEADLINE: LazyLock<Duration> = LazyLock::new(|| match std::env::var("DYNAMO_TEST_DEADLINE_S") {
        Ok(seconds) => Duration::from_secs(seconds.parse().expect("DYNAMO_TEST_DEADLINE_S is a number")),
        Err(_) => Duration::from_mins(5),
    });
    *DEADLINE
}

/// Returns the output of `future`.
pub async fn within_deadline<T>(description: &str, future: impl Future<Output = T>) -> T {
    let output = timeout(deadline(), future).await;
    output.unwrap_or_else(|_| panic!("not within {:?}: {description}", deadline()))
}

/// Polls until `condition` is true.
pub async fn until(description: &str, condition: impl AsyncFnMut() -> bool) {
    until_every(POLL_INTERVAL, description, condition).await;
}

/// Like [`until`], with `interval` between the checks.
pub async fn until_every(interval: Duration, description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let poll = async {
        while !condition().await {
            sleep(interval).await;
        }
    };
    within_deadline(description, poll).await;
}

/// Like [`until`], for a condition that is cheap enough to check every millisecond.
pub async fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let check = || std::future::ready(condition());
    until_every(Duration::from_millis(1), description, check).await;
}

/// Repeats `attempt` until it succeeds, and returns its value. The panic includes the last error.
pub async fn until_ok<T, E: Debug>(description: &str, mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    let mut last_error = None;
    let poll = async {
        loop {
            match attempt().await {
                Ok(value) => return value,
                Err(error) => last_error = Some(error),
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let value = timeout(deadline(), poll).await;
    value.unwrap_or_else(|_| {
        panic!(
            "not within {:?}: {description}; last error: {last_error:?}",
            deadline()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "the node is ready")]
    async fn wait_fails_if_its_condition_stays_false() {
        until("the node is ready", async || false).await;
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "the put succeeds; last error: Some(\"overloaded\")")]
    async fn wait_reports_the_last_error_even_if_an_attempt_hangs() {
        let mut errors = ["unavailable", "overloaded"].into_iter();
        until_ok("the put succeeds", async || match errors.next() {
            Some(error) => Err::<(), _>(error),
            None => std::future::pending().await,
        })
        .await;
    }
}
