//! Replaces the keys that applications write conditionally. A plain put is not ordered with their writes, and could
//! leave siblings, on which a compare-and-swap loop fails.

use dynamo_client::{Context, Error, WriteOptions};

use super::store::{Loader, Put};

/// The number of conflicts after which a key is rejected.
const CONFLICTS_MAX: usize = 100;

/// Returns true if the key that `context` was read from has probably been written conditionally.
pub(super) fn is_conditional(context: &Context) -> bool {
    dynamo_core::version::Context::may_cover_conditional_write(context.as_bytes())
}

impl Loader<'_> {
    /// Makes the value of `put` its key's only value, with retries.
    pub(super) async fn replace_conditionally(&self, put: &Put<'_>) -> Result<(), Error> {
        let replace = async |_| vec![Box::pin(self.compare_and_swap(put)).await];
        let results = self.throttle.retry(&[()], self.on_retry, replace).await;
        results.into_iter().collect()
    }

    async fn compare_and_swap(&self, put: &Put<'_>) -> Result<(), Error> {
        let (options, mut conflicts) = (WriteOptions::default(), 0);
        loop {
            let found = self.client.get_linearizable(put.key).await?;
            let context = if found.is_absent() {
                Context::none()
            } else {
                found.context
            };
            let (value, expires_at_ms) = (put.plain.value.clone(), put.plain.expires_at_ms);
            match self
                .client
                .put_if_until(put.key, value, &context, &options, expires_at_ms)
                .await
            {
                Err(Error::Conflict { .. }) if conflicts < CONFLICTS_MAX => conflicts += 1,
                result => return result.map(drop),
            }
        }
    }
}
