//! Calls that read and write a key in one request.

use std::time::Duration;

use bytes::Bytes;
use dynamo_proto::v1;
use prost::Message as _;

use crate::{
    call::Reply as _,
    client::Client,
    conditional::renewable_value,
    error::Error,
    operation::{Kind, Operation},
    ttl::{tolerance_ms, ttl_ms},
    types::{Context, Found, ReadOptions, Replicas, WriteOptions, Written},
};

impl Client {
    /// Replaces the key's current values, like the put of other stores. The coordinator reads the key first,
    /// with the client's read quorum. A concurrent write survives as a sibling.
    ///
    /// # Errors
    /// See [`Client::find`] and [`Client::put`].
    pub async fn overwrite(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        options: &WriteOptions,
    ) -> Result<Written, Error> {
        let key = Bytes::copy_from_slice(key.as_ref());
        let put = self.put_request(key, value.into(), &Context::none(), options)?;
        let operation = Operation {
            bytes: put.encoded_len(),
            ..self.operation(&put.key, Kind::Overwrite, options.deadline)
        };
        let request = |put| v1::OverwriteRequest {
            put: Some(put),
            r: self.quorums.r.map(Replicas::encode),
            pr: self.quorums.pr.map(Replicas::encode),
        };
        self.check_size(request(put.clone()).encoded_len())?;
        let reply = self
            .shared
            .call_marked(operation, |stub, attempt_timeout, marker| {
                stub.overwrite(request(marker.mark(put.clone())), attempt_timeout)
            });
        let reply = Box::pin(reply).await?;
        self.shared.on_write_served(&self.bucket, operation, reply.info());
        Ok(Written::new(&reply.context, reply.outcome, reply.info))
    }

    /// Reads a key and renews its TTL, like Redis's `GETEX`. Concurrent calls all return the value. The
    /// result is absent if the key is absent, has expired, or was deleted concurrently with its last write.
    ///
    /// # Errors
    /// See [`Client::find`] and [`Client::touch`], but never [`Error::Conflict`].
    pub async fn get_and_touch(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<Found, Error> {
        self.get_and_touch_with_tolerance(key, ttl, 0.0).await
    }

    /// Like [`Client::get_and_touch`], but skips the write if it would move the expiry by less than
    /// `tolerance` times `ttl`. With 0.01, most reads of a busy session cost no write, and the session expires
    /// at most 1% of its TTL early.
    ///
    /// # Errors
    /// See [`Client::get_and_touch`]. [`Error::InvalidArgument`] unless `tolerance` is at least 0 and less
    /// than 1.
    pub async fn get_and_touch_with_tolerance(
        &self,
        key: impl AsRef<[u8]>,
        ttl: Duration,
        tolerance: f64,
    ) -> Result<Found, Error> {
        let (key, ttl_ms) = (key.as_ref(), ttl_ms(Some(ttl))?);
        let tolerance_ms = tolerance_ms(ttl_ms, tolerance)?;
        let has_tolerance = tolerance_ms > 0;
        let operation = self.operation(key, Kind::Touch { has_tolerance }, None);
        let message = v1::GetAndTouchRequest {
            get: Some(self.get_request(Bytes::copy_from_slice(key), &ReadOptions::default(), true)),
            ttl_ms,
            tolerance_ms,
            w: self.quorums.w.map(Replicas::encode),
            pw: self.quorums.pw.map(Replicas::encode),
            dw: self.quorums.dw.map(Replicas::encode),
            zones: None,
        };
        let reply = self.shared.call(operation, |stub, attempt_timeout| {
            stub.get_and_touch(message.clone(), attempt_timeout)
        });
        let reply = Box::pin(reply).await?;
        self.shared
            .on_read_served(&self.bucket, self.hash(key), reply.info());
        let mut found = Found::from(reply);
        if found.deleted_concurrently {
            found.versions.clear();
        } else if !found.is_absent() {
            renewable_value(&found)?;
        }
        Ok(found)
    }
}
