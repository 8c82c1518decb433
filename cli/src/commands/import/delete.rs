//! Applies the deletions of an incremental export.

use bytes::Bytes;
use dynamo_client::{Context, Error, WriteOptions};

use super::store::{Loader, Mode, Outcome, concurrently, failed_to};

impl Loader<'_> {
    /// Deletes keys, each given with the index of its outcome. Without `--overwrite`, deletes only keys whose
    /// values this import has written or adopted. A value that is written concurrently survives.
    pub(super) async fn delete(&self, keys: &[(usize, &Bytes)], outcomes: &mut [Outcome]) {
        let found = self
            .read_until(&keys.iter().map(|(_, key)| *key).collect::<Vec<_>>())
            .await;
        let mut deletes: Vec<(usize, &Bytes, Context)> = Vec::new();
        for (&(index, key), found) in keys.iter().zip(found) {
            outcomes[index] = match found {
                Ok((found, expiry_ms))
                    if self.mode == Mode::Overwrite
                        || self
                            .provenance
                            .has_all(&self.existing_values(key, &found, expiry_ms)) =>
                {
                    deletes.push((index, key, found.context));
                    Outcome::Deleted
                }
                Ok(_) => Outcome::NotDeleted,
                Err(Error::NotFound { .. }) => Outcome::AlreadyAbsent,
                Err(error) => failed_to("delete", key, &error),
            };
        }
        let options = &WriteOptions::default();
        let send = async |deletes: Vec<(usize, &Bytes, Context)>| {
            let requests = deletes
                .iter()
                .map(|(_, key, context)| self.client.delete_with(key, Some(context), options));
            concurrently(requests.collect()).await
        };
        let results = self.throttle.retry(&deletes, self.on_retry, send).await;
        for ((index, key, _), result) in deletes.iter().zip(results) {
            if let Err(error) = result {
                outcomes[*index] = failed_to("delete", key, &error);
            }
        }
    }
}
