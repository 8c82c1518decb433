//! The protocol of a lock: a key whose value is its owner's ID. `clients/conformance/locks.md` specifies it.

use std::{future::ready, time::Duration};

use bytes::Bytes;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::{
    attempts::Attempts,
    client::Client,
    error::{Error, Outcome},
    status::AttemptFailure,
    types::{Context, Found, WriteOptions},
    watch::Watch,
};

/// The upper bound of the pause after a lost race is the write's duration times a factor, which doubles each
/// time.
const RACE_FACTOR_MIN: u32 = 4;
const RACE_FACTOR_MAX: u32 = 32;
const RACE_PAUSE_MIN: Duration = Duration::from_millis(8);
const RACE_PAUSE_MAX: Duration = Duration::from_secs(2);
/// The pause after a failed renewal.
const RENEWAL_PAUSE: Duration = Duration::from_millis(100);

/// One owner's conditional writes to a lock's key.
#[derive(Debug)]
pub(crate) struct Lease {
    client: Client,
    key: Bytes,
    owner: Bytes,
    ttl: Duration,
    /// The context of the last known version that has this owner's ID. Empty if there is none.
    context: Context,
    /// The start of the last successful write. The node has started the TTL no earlier.
    written_at: Instant,
}

/// The state of a caller that waits for a lock.
struct Waiter {
    changes: Watch<Found>,
    /// The watch has last reported that the key is absent.
    is_free: bool,
    /// The owner in the last conflict.
    rival: Option<Bytes>,
    race_factor: u32,
}

impl Lease {
    pub(crate) fn new(client: Client, key: Bytes, ttl: Duration) -> Self {
        Self {
            client,
            key,
            owner: format!("{:032x}", rand::random::<u128>()).into(),
            ttl,
            context: Context::none(),
            written_at: Instant::now(),
        }
    }

    /// Returns when the lock counts as lost, unless it is renewed.
    pub(crate) fn valid_until(&self) -> Instant {
        self.written_at + self.ttl * 2 / 3
    }

    /// Tries to take the lock until `give_up` is cancelled, and returns the fencing token. A write in flight
    /// is never abandoned, because it could take the lock after the cleanup.
    pub(crate) async fn acquire(&mut self, give_up: &CancellationToken) -> Result<u64, Error> {
        let (mut waiter, mut is_uncertain, started) = (None, false, Instant::now());
        let mut error = loop {
            let tried_at = Instant::now();
            let error = match self.write().await {
                Ok(0) => break missing_token(),
                Ok(token) => return Ok(token),
                Err(error) => error,
            };
            let is_conflict = matches!(error, Error::Conflict { .. });
            is_uncertain |= !is_conflict && error.outcome() != Outcome::NotApplied;
            if !is_transient(&error) || give_up.is_cancelled() {
                break error;
            }
            let waiter = waiter.get_or_insert_with(|| Waiter::new(self.client.watch(&self.key)));
            let turn = waiter.wait(&error, tried_at.elapsed(), self.ttl / 10);
            if give_up.run_until_cancelled(turn).await.is_none() {
                break error;
            }
        };
        if let Error::Conflict { found } = &mut error {
            let seconds = started.elapsed().as_secs_f64();
            found.detail.message = format!("the lock is held by another owner; waited {seconds:.1} s");
        }
        if is_uncertain && let Ok(current) = self.client.get_linearizable(&self.key).await {
            self.adopt(&current);
        }
        // If this fails, the lease expires.
        let _ = self.release().await;
        Err(error)
    }

    /// Renews the lease and extends `valid_until`. Returns once the lock is lost, or a renewal comes too late.
    pub(crate) async fn keep_alive(&mut self, valid_until: &watch::Sender<Instant>) {
        let mut renew_at = self.written_at + self.ttl / 5;
        loop {
            sleep_until(renew_at).await;
            if Instant::now() >= *valid_until.borrow() {
                return;
            }
            let until = match self.write().await {
                Ok(_) => self.valid_until(),
                Err(Error::Conflict { .. }) => Instant::now(),
                Err(error) => {
                    tracing::debug!(%error, "failed to renew a lock; retrying");
                    renew_at = Instant::now() + RENEWAL_PAUSE;
                    continue;
                }
            };
            valid_until.send_modify(|current| {
                // A loss is final.
                if Instant::now() < *current {
                    *current = until;
                }
            });
            renew_at = until.min(self.written_at + self.ttl / 5);
        }
    }

    /// Deletes the key if it has this owner's ID.
    pub(crate) async fn release(&mut self) -> Result<(), Error> {
        let options = WriteOptions::default();
        while !self.context.is_none() {
            let deleted = self.client.delete_if_with(&self.key, &self.context, &options);
            match deleted.await {
                Ok(_) => break,
                Err(Error::Conflict { found }) => self.adopt(&found),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Creates or renews the lease, and returns the write's fencing token. A conflict means that the key is
    /// absent or has another owner.
    async fn write(&mut self) -> Result<u64, Error> {
        let options = WriteOptions {
            ttl: Some(self.ttl),
            ..WriteOptions::default()
        };
        loop {
            let (started, client) = (Instant::now(), &self.client);
            let put = client.put_if_until(&self.key, self.owner.clone(), &self.context, &options, None);
            match put.await {
                Ok(written) => {
                    let token = written.fencing_token();
                    (self.context, self.written_at) = (written.context, started);
                    return Ok(token);
                }
                Err(Error::Conflict { found }) => {
                    self.adopt(&found);
                    if self.context.is_none() {
                        return Err(Error::Conflict { found });
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Continues from `current` if it has this owner's ID, as after a write whose response was lost.
    fn adopt(&mut self, current: &Found) {
        self.context = if current.single() == Some(&self.owner) {
            current.context.clone()
        } else {
            Context::none()
        };
    }
}

impl Waiter {
    fn new(changes: Watch<Found>) -> Self {
        Self {
            changes,
            is_free: false,
            rival: None,
            race_factor: RACE_FACTOR_MIN,
        }
    }

    /// Waits until the next write is due, after a write that has failed with `error` within `duration`.
    async fn wait(&mut self, error: &Error, duration: Duration, poll_interval: Duration) {
        self.follow(Instant::now()).await;
        let mut is_race = self.is_free;
        if let Error::Conflict { found } = error {
            let previous = std::mem::replace(&mut self.rival, found.single().cloned());
            is_race |= previous.is_some() && previous != self.rival;
        }
        if is_race {
            let bound = (duration * self.race_factor).clamp(RACE_PAUSE_MIN, RACE_PAUSE_MAX);
            self.race_factor = (self.race_factor * 2).min(RACE_FACTOR_MAX);
            sleep(bound.mul_f64(rand::random())).await;
        } else {
            self.follow(Instant::now() + poll_interval).await;
        }
    }

    /// Applies the watch's events until the lock appears to be free, or until `end`.
    async fn follow(&mut self, end: Instant) {
        loop {
            tokio::select! {
                biased;
                Some(Ok(found)) = self.changes.next() => self.is_free = found.is_absent(),
                () = ready(()), if self.is_free || Instant::now() >= end => return,
                () = sleep_until(end) => return,
            }
        }
    }
}

/// Returns true for a conflict, and for any other error unless the request was invalid or denied.
fn is_transient(error: &Error) -> bool {
    error.detail().is_some_and(|detail| {
        !matches!(
            detail.code,
            Code::InvalidArgument
                | Code::FailedPrecondition
                | Code::OutOfRange
                | Code::Unimplemented
                | Code::Unauthenticated
                | Code::PermissionDenied
        )
    })
}

fn missing_token() -> Error {
    let mut attempts = Attempts::new(true);
    let failure = AttemptFailure::node_too_old("it returns no fencing token; run `dynamoctl finish-upgrade`");
    attempts.on_failure(failure, "", 0.0);
    attempts.error()
}
