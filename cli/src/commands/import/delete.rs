//! Deletes the keys whose last record is a deletion, or has expired where the last record wins.

use bytes::Bytes;
use dynamo_client::{Context, Error, WriteOptions};

use super::{
    existing::has_only,
    store::{Loader, Mode, Outcome, concurrently, failed_to},
};
use crate::formats::Content;

/// A key to delete, with the index of its outcome.
pub(super) struct Deletion<'a> {
    pub(super) index: usize,
    pub(super) key: &'a Bytes,
    /// The values that may be deleted without `--overwrite`.
    pub(super) expected: &'a [Content],
}

impl Loader<'_> {
    /// Deletes the keys that have only the expected values. A value that is written concurrently survives.
    pub(super) async fn delete(&self, deletions: &[Deletion<'_>], outcomes: &mut [Outcome]) {
        let keys: Vec<&Bytes> = deletions.iter().map(|deletion| deletion.key).collect();
        let mut deletes: Vec<(usize, &Bytes, Context)> = Vec::new();
        for (deletion, found) in deletions.iter().zip(self.read(&keys).await) {
            outcomes[deletion.index] = match found {
                Ok(found) if self.mode == Mode::Overwrite || has_only(&found, deletion.expected) => {
                    deletes.push((deletion.index, deletion.key, found.context));
                    Outcome::Deleted
                }
                Ok(_) => Outcome::NotDeleted,
                Err(Error::NotFound { .. }) => Outcome::Absent,
                Err(error) => failed_to("delete", deletion.key, &error),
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
