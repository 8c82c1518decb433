//! Polls conditions with a deadline. Tests use these helpers instead of sleeping. A timeout is an error and
//! not a panic, so that a scenario can still heal its faults and save diagnostics.

use std::time::Duration;

use anyhow::bail;
use tokio::time::Instant;

/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between the checks of [`assert_holds`].
const HOLD_INTERVAL: Duration = Duration::from_secs(2);

/// Returns a duration of `count` seconds.
pub const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// The result of one poll.
pub enum PollResult<T> {
    /// The condition holds.
    Done(T),
    /// The condition does not hold yet. The text describes the current state, for the timeout error.
    NotYet(String),
}

/// Polls until the condition holds, and returns its value. Errors are retried, because API servers and nodes
/// may be temporarily unavailable.
///
/// # Errors
/// With the last observed state, if the condition does not hold within `timeout`.
pub async fn until<T, F>(
    description: &str,
    timeout: Duration,
    mut check: impl FnMut() -> F,
) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<PollResult<T>>>,
{
    let deadline = Instant::now() + timeout;
    let mut last = "no check has completed".to_owned();
    while Instant::now() < deadline {
        last = match tokio::time::timeout_at(deadline, check()).await {
            Ok(Ok(PollResult::Done(value))) => return Ok(value),
            Ok(Ok(PollResult::NotYet(state))) => state,
            Ok(Err(error)) => format!("{error:#}"),
            Err(_) => break,
        };
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    bail!(
        "timed out after {} s waiting until {description}; last: {last}",
        timeout.as_secs()
    )
}

/// Checks repeatedly that a condition holds until `end`.
///
/// # Errors
/// With the first failed check.
pub async fn assert_holds<F>(
    description: &str,
    end: Instant,
    mut check: impl FnMut() -> F,
) -> anyhow::Result<()>
where
    F: Future<Output = anyhow::Result<()>>,
{
    while Instant::now() < end {
        if let Err(error) = check().await {
            return Err(error.context(format!("condition stopped holding: {description}")));
        }
        tokio::time::sleep_until(end.min(Instant::now() + HOLD_INTERVAL)).await;
    }
    Ok(())
}
