//! Calls that read and write a key in one request, and their two-request forms for nodes of older releases.

use std::time::Duration;

use bytes::Bytes;
use dynamo_core::types::KeyHash;
use dynamo_proto::v1;
use prost::Message as _;
use tokio::time::Instant;
use tonic::Code;

use crate::{
    attempts::Attempts,
    call::{Reply as _, op_id},
    client::Client,
    conditional::renewable_value,
    error::Error,
    operation::{Kind, Operation},
    resolve::ROUNDS_MAX,
    ttl::{tolerance_ms, ttl_ms},
    types::{Context, Found, ReadOptions, Replicas, WriteOptions, Written},
};

/// How long calls start with two requests after a node has rejected the single request as unimplemented.
const OLDER_NODE_MEMORY: Duration = Duration::from_mins(1);

impl Client {
    /// Replaces the key's current values, like the put of other stores. The coordinator reads the key first,
    /// with the client's read quorum. A concurrent write survives as a sibling.
    ///
    /// The call takes one request, or a get and a put with nodes of older releases.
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
        let mut attempts = Attempts::new(true);
        if !self.expects_older_node(operation.hash) {
            let reply =
                self.shared
                    .call_with_history(operation, &mut attempts, |stub, attempt_timeout, marker| {
                        stub.overwrite(request(marker.mark(put.clone())), attempt_timeout)
                    });
            if let Some(reply) = self.unless_unimplemented(Box::pin(reply).await)? {
                self.shared.on_write_served(&self.bucket, operation, reply.info());
                return Ok(Written::new(&reply.context, reply.outcome, reply.info));
            }
        }
        Box::pin(self.read_and_put(put, options.deadline, attempts.for_next_request())).await
    }

    /// Overwrites with a get and a put, and repeats both while the get omits siblings. `attempts` is the
    /// history of the put's op id.
    async fn read_and_put(
        &self,
        mut put: v1::PutRequest,
        deadline: Option<Duration>,
        mut attempts: Attempts,
    ) -> Result<Written, Error> {
        let read_options = ReadOptions {
            deadline,
            ..ReadOptions::default()
        };
        let mut round = 1;
        loop {
            let may_have_written = round > 1 || attempts.may_have_written();
            let with_outcome = |error: Error| {
                if may_have_written {
                    error.after_write()
                } else {
                    error
                }
            };
            let read = self
                .read(&put.key, &read_options, true)
                .await
                .map_err(with_outcome)?;
            put.context = read.found.context.as_bytes().clone();
            put.bucket_version = self.bucket_version();
            let written = self.send_put_with_history(put.clone(), deadline, &mut attempts);
            let written = written.await.map_err(with_outcome)?;
            if !read.is_truncated || round == ROUNDS_MAX {
                return Ok(written);
            }
            // The next put is a new write, not a retry.
            put.op_id = op_id(&WriteOptions::default());
            put.attempt = Some(v1::Attempt::default());
            attempts = Attempts::new(true);
            round += 1;
        }
    }

    /// Reads a key and renews its TTL, like Redis's `GETEX`. Concurrent calls all return the value. The
    /// result is absent if the key is absent, has expired, or was deleted concurrently with its last write.
    ///
    /// The call takes one request, or a get and a conditional put with nodes of older releases.
    ///
    /// # Errors
    /// See [`Client::find`] and [`Client::touch`], but never [`Error::Conflict`].
    pub async fn get_and_touch(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<Found, Error> {
        self.get_and_touch_with_tolerance(key, ttl, 0.0).await
    }

    /// Like [`Client::get_and_touch`], but skips the write if it would move the expiry by less than
    /// `tolerance` times `ttl`. With 0.01, most reads of a busy session cost no write, and the session expires
    /// at most 1% of its TTL early. Nodes of older releases always write.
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
        let mut reply = None;
        if !self.expects_older_node(operation.hash) {
            let message = v1::GetAndTouchRequest {
                get: Some(self.get_request(Bytes::copy_from_slice(key), &ReadOptions::default(), true)),
                ttl_ms,
                tolerance_ms,
                w: self.quorums.w.map(Replicas::encode),
                pw: self.quorums.pw.map(Replicas::encode),
                dw: self.quorums.dw.map(Replicas::encode),
                zones: None,
            };
            let result = self.shared.call(operation, |stub, attempt_timeout| {
                stub.get_and_touch(message.clone(), attempt_timeout)
            });
            reply = self.unless_unimplemented(Box::pin(result).await)?;
        }
        let mut found = match reply {
            Some(reply) => {
                self.shared
                    .on_read_served(&self.bucket, self.hash(key), reply.info());
                let found = Found::from(reply);
                if is_live(&found) {
                    renewable_value(&found)?;
                }
                found
            }
            None => Box::pin(self.read_and_touch(key, ttl)).await?,
        };
        if found.deleted_concurrently {
            found.versions.clear();
        }
        Ok(found)
    }

    /// Renews a value with a get and a conditional put. A concurrent write counts as the renewal.
    async fn read_and_touch(&self, key: &[u8], ttl: Duration) -> Result<Found, Error> {
        let mut found = self.find(key).await?;
        if !is_live(&found) {
            return Ok(found);
        }
        match self.touch(key, &found, ttl).await {
            Ok(written) => Ok(Found::from_write(found.versions.swap_remove(0).value, written)),
            Err(Error::Conflict { found: current }) => Ok(Found::clone(&current)),
            Err(error) => Err(error),
        }
    }

    /// Returns true if a node of an older release was seen recently, and no primary of the key is known to be
    /// newer.
    fn expects_older_node(&self, hash: Option<KeyHash>) -> bool {
        let seen_at = *self.shared.older_node_seen_at.lock();
        seen_at.is_some_and(|seen_at| seen_at.elapsed() < OLDER_NODE_MEMORY)
            && !hash.is_some_and(|hash| self.shared.router.has_ready_primary(hash))
    }

    /// Returns `None`, and records the time, if a node does not implement the request.
    fn unless_unimplemented<T>(&self, result: Result<T, Error>) -> Result<Option<T>, Error> {
        match result {
            Err(Error::Refused { detail, .. }) if detail.code == Code::Unimplemented => {
                *self.shared.older_node_seen_at.lock() = Some(Instant::now());
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

fn is_live(found: &Found) -> bool {
    !found.is_absent() && !found.deleted_concurrently
}
