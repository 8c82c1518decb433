//! Controls loaders through a key in the Dynamo cluster itself. A loader runs until the test, which knows
//! when its faults are over, sets the stop signal.

use std::time::Duration;

use dynamo_client::{Client, Context};
use tokio::time::MissedTickBehavior;

/// The key that holds the signal.
const KEY: &str = "signal";
/// Signal to keep running.
pub const GO: &str = "go";
/// Signal to stop the load.
pub const STOP: &str = "stop";
/// Signal to verify the acknowledged writes once, while the load continues.
pub const VERIFY: &str = "verify";
/// Signal to check the history.
pub const CHECK: &str = "judge";
/// Polling interval.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until the signal in the client's bucket is one of `signals`.
pub async fn wait_for(client: &Client, signals: &[&str]) {
    let mut tick = tokio::time::interval(POLL_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        if let Ok(found) = client.get(KEY).await {
            let is_expected = |value: &[u8]| signals.iter().any(|signal| signal.as_bytes() == value);
            if found.values().any(|value| is_expected(value)) {
                return;
            }
        }
    }
}

/// Sets the signal for all loaders that use the client's bucket.
///
/// # Errors
/// If the key cannot be read or written.
pub async fn send(client: &Client, signal: &'static str) -> anyhow::Result<()> {
    let context = match client.get(KEY).await {
        Ok(found) => found.context,
        Err(error) if error.is_not_found() => Context::none(),
        Err(error) => return Err(error.into()),
    };
    client.put(KEY, signal, &context).await?;
    Ok(())
}
