//! Applies the deletions of an incremental export, and the expired records that supersede earlier records.

use std::collections::HashMap;

use bytes::Bytes;
use dynamo_client::{Context, Error, WriteOptions};

use super::{
    provenance::{Deferral, ExpiredEffect},
    store::{Loader, Mode, Outcome, concurrently, failed_to, is_denied, is_invalid},
};
use crate::formats::{Content, Record};

/// Returns the keys whose last record in a batch has expired, each with that record's index. Exported siblings
/// count as one record, which expires with the last of them.
pub(super) fn expired_keys<'a>(records: &[&'a Record], outcomes: &[Outcome]) -> Vec<(usize, &'a Bytes)> {
    let mut last: HashMap<&Bytes, usize> = HashMap::new();
    let is_expired = |index: usize| matches!(outcomes[index], Outcome::Expired);
    for (index, &record) in records.iter().enumerate() {
        let is_sibling = matches!(&record.content, Content::Plain(plain) if plain.sibling);
        let last_index = last.entry(&record.key).or_insert(index);
        if !is_sibling || !is_expired(index) {
            *last_index = index;
        }
    }
    let keys = last.into_iter().map(|(key, index)| (index, key));
    keys.filter(|(index, _)| is_expired(*index)).collect()
}

impl Loader<'_> {
    /// Deletes keys, each given with the index of its outcome. By default, deletes only keys whose values this
    /// import has written or adopted, and with `--merge` none. A value that is written concurrently survives.
    pub(super) async fn delete(&self, keys: &[(usize, &Bytes)], outcomes: &mut [Outcome]) {
        let found = self
            .read_until(&keys.iter().map(|(_, key)| *key).collect::<Vec<_>>())
            .await;
        let mut deletes: Vec<(usize, &Bytes, Context)> = Vec::new();
        for (&(index, key), found) in keys.iter().zip(found) {
            outcomes[index] = match found {
                Ok((found, expiry_ms))
                    if self.mode == Mode::Overwrite
                        || self.mode == Mode::Keep
                            && self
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
        self.send_deletes(deletes, outcomes).await;
    }

    /// Deletes the values that this import has written to the [`expired_keys`], if the last record wins.
    pub(super) async fn delete_superseded(&self, keys: &[(usize, &Bytes)], outcomes: &mut [Outcome]) {
        let found = self
            .read_until(&keys.iter().map(|(_, key)| *key).collect::<Vec<_>>())
            .await;
        let mut deletes = Vec::new();
        for (&(index, key), found) in keys.iter().zip(found) {
            let (found, expiry_ms) = match found {
                Ok(found) => found,
                // `--merge` works without the permission to read.
                Err(error) if error.is_not_found() || is_invalid(&error) || is_denied(&error) => continue,
                Err(error) => {
                    outcomes[index] = failed_to("get", key, &error);
                    continue;
                }
            };
            let effect = self
                .provenance
                .plan_expired(&self.existing_values(key, &found, expiry_ms));
            let is_superseded = if effect == ExpiredEffect::Skip {
                Ok(false)
            } else if self.mode == Mode::Overwrite || found.typed.is_some() {
                Ok(true)
            } else {
                self.is_lww().await
            };
            match is_superseded {
                Ok(true) if effect == ExpiredEffect::Delete => deletes.push((index, key, found.context)),
                Ok(true) => outcomes[index] = Outcome::Deferred(Deferral::Ambiguous),
                Ok(false) => {}
                Err(error) => outcomes[index] = failed_to("delete", key, &error),
            }
        }
        self.send_deletes(deletes, outcomes).await;
    }

    async fn send_deletes(&self, deletes: Vec<(usize, &Bytes, Context)>, outcomes: &mut [Outcome]) {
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
