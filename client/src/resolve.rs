//! Read, resolve, write back, until nothing is left to resolve. Paper: §4.4, semantic reconciliation.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    client::{Client, Read, invalid},
    error::Error,
    types::{Found, ReadOptions, WriteOptions, Written},
};

/// Rounds of one call; what is still unresolved then is left to the next one.
const ROUNDS_MAX: u32 = 8;
/// The longest pause before the second round; it doubles with each one, so that two who resolve one key part company.
const PAUSE_MAX: Duration = Duration::from_millis(10);

impl Client {
    /// Reads a key, lets `merge` make one value of all its siblings (none if the key is absent), and writes that back
    /// with the context of what was read. Paper: §4.4, semantic reconciliation.
    ///
    /// A put never fails because of a concurrent one (paper: §4.4, "always writeable"): it becomes a sibling of it. So
    /// the key is read again, and if a concurrent writer has left siblings, `merge` is called again with what is there
    /// then, its own earlier result included; at most 8 times in all. Repeating `merge` must do no harm: a union is
    /// right, an increment is not (a bucket of counters is for that, see [`Client::update`]).
    ///
    /// # Errors
    /// As [`Client::get`], except that an absent key is none, and [`Client::put`]; [`Error::InvalidArgument`] if the key holds a
    /// value of a data type. If the key cannot be read again after
    /// a put, the put's result is returned all the same.
    pub async fn resolve<V: Into<Bytes>>(
        &self,
        key: impl AsRef<[u8]>,
        merge: impl FnMut(Vec<Bytes>) -> V,
    ) -> Result<Written, Error> {
        Ok(self.resolve_in_rounds(key.as_ref(), merge).await?.0)
    }

    /// As [`Client::resolve`], but returns what the last read has found: the merged value, unless somebody has written since.
    ///
    /// # Errors
    /// As there; and if the last read fails, with [`Outcome::Unknown`](crate::Outcome::Unknown).
    pub async fn resolve_and_find<V: Into<Bytes>>(
        &self,
        key: impl AsRef<[u8]>,
        merge: impl FnMut(Vec<Bytes>) -> V,
    ) -> Result<Found, Error> {
        let (_, last) = self.resolve_in_rounds(key.as_ref(), merge).await?;
        last.map_err(Error::after_write)
    }

    /// Replaces whatever is there, as the put of other stores does. That takes a read for the context first. A value that
    /// somebody else writes at the same time stays, as a sibling.
    ///
    /// # Errors
    /// As [`Client::find`] and [`Client::put`].
    pub async fn overwrite(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        options: &WriteOptions,
    ) -> Result<Written, Error> {
        let (key, value, mut options) = (key.as_ref(), value.into(), *options);
        let read_options = ReadOptions {
            deadline: options.deadline,
            ..ReadOptions::default()
        };
        let mut round = 1;
        loop {
            let failed = |error: Error| if round > 1 { error.after_write() } else { error };
            let read = self.read(key, &read_options, true).await.map_err(failed)?;
            let written = self.put_with(key, value.clone(), &read.found.context, &options);
            let written = written.await.map_err(failed)?;
            if !read.left_out || round == ROUNDS_MAX {
                return Ok(written);
            }
            // The next put is another write, and no repetition of this one.
            options.op_id = None;
            round += 1;
        }
    }

    /// The last put, and the read after it.
    async fn resolve_in_rounds<V: Into<Bytes>>(
        &self,
        key: &[u8],
        mut merge: impl FnMut(Vec<Bytes>) -> V,
    ) -> Result<(Written, Result<Found, Error>), Error> {
        let mut found = self.find(key).await?;
        let (mut round, mut wrote) = (1, false);
        loop {
            let failed = move |error: Error| if wrote { error.after_write() } else { error };
            if found.typed.is_some() {
                let message = "the key holds a value of a data type, which has no siblings to resolve";
                return Err(failed(invalid(message.to_owned())));
            }
            let siblings = found.values().cloned().collect();
            let written = match self.put(key, merge(siblings), &found.context).await {
                Ok(written) => Some(written),
                // Others have added siblings up to the cap meanwhile: superseding them makes room.
                Err(error) if error.reason() == "TOO_MANY_SIBLINGS" && round < ROUNDS_MAX => None,
                Err(error) => return Err(failed(error)),
            };
            let read = self.read(key, &ReadOptions::default(), true).await;
            found = match (written, read) {
                (Some(written), Ok(read)) if has_siblings(&read) && round < ROUNDS_MAX => {
                    tracing::debug!(coordinator = written.info.coordinator, round, "siblings again");
                    wrote = true;
                    read.found
                }
                // One value, none because of a concurrent delete, or unknown: nothing to resolve.
                (Some(written), read) => return Ok((written, read.map(|read| read.found))),
                (None, read) => read.map_err(failed)?.found,
            };
            let pause = PAUSE_MAX * (1 << (round - 1).min(5));
            tokio::time::sleep(pause.mul_f64(rand::random::<f64>())).await;
            round += 1;
        }
    }
}

fn has_siblings(read: &Read) -> bool {
    (read.found.versions.len() > 1 || read.left_out) && read.found.typed.is_none()
}
