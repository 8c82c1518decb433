//! Locks: the guard, and the task that holds the lease for it.

use std::time::Duration;

use bytes::Bytes;
use tokio::{
    sync::{oneshot, watch},
    task::JoinHandle,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Code;

use crate::{
    client::{Client, invalid_argument},
    error::{Detail, Error, Outcome},
    lease::Lease,
};

const TTL_MIN: Duration = Duration::from_secs(1);
const TTL_MAX: Duration = Duration::from_hours(24);

/// A held lock, which renews itself. Dropping the guard releases the lock in the background; a program that
/// exits next must call [`LockGuard::release`] instead.
#[derive(Debug)]
#[must_use = "the lock is released when the guard is dropped"]
pub struct LockGuard {
    token: u64,
    valid_until: watch::Receiver<Instant>,
    stop: DropGuard,
    task: JoinHandle<Result<(), Error>>,
}

/// A lock's fencing token, and the time at which the lock counts as lost.
type Acquired = (u64, watch::Receiver<Instant>);

impl Client {
    /// Takes the lock `name`, and waits up to `timeout` while it is held or the cluster is unavailable. The
    /// lock is the key `name` of this handle's bucket, which must get no other writes. It is not reentrant.
    ///
    /// Cancel-safe: if the future is dropped, a background task releases a lock that it has just taken.
    ///
    /// # Errors
    /// [`Error::Conflict`] if the lock is still held at the timeout. Otherwise see [`Client::put_if`].
    pub async fn lock(&self, name: impl AsRef<[u8]>, timeout: Duration) -> Result<LockGuard, Error> {
        self.lock_with(name, LockGuard::DEFAULT_TTL, sleep(timeout)).await
    }

    /// Like [`Client::lock`], but waits until `give_up` completes. If the holder crashes, the lock is free
    /// again after at most `ttl`.
    ///
    /// # Errors
    /// See [`Client::lock`]. [`Error::InvalidArgument`] unless `ttl` is between a second and a day.
    pub async fn lock_with(
        &self,
        name: impl AsRef<[u8]>,
        ttl: Duration,
        give_up: impl Future<Output = ()>,
    ) -> Result<LockGuard, Error> {
        if !(TTL_MIN..=TTL_MAX).contains(&ttl) {
            return Err(invalid_argument(format!(
                "the lock's TTL is {ttl:?}; it must be between a second and a day"
            )));
        }
        let lease = Lease::new(self.clone(), Bytes::copy_from_slice(name.as_ref()), ttl);
        let stop = CancellationToken::new();
        let (stop_waiting, (sender, mut receiver)) = (stop.child_token(), oneshot::channel());
        let holder = hold(lease, stop_waiting.clone(), stop.clone(), sender);
        let (task, stop) = (self.shared.runtime.spawn(holder), stop.drop_guard());
        let acquired = tokio::select! {
            acquired = &mut receiver => acquired,
            () = give_up => {
                stop_waiting.cancel();
                receiver.await
            }
        };
        let (token, valid_until) = acquired.map_err(|_| runtime_stopped())??;
        Ok(LockGuard {
            token,
            valid_until,
            stop,
            task,
        })
    }
}

impl LockGuard {
    /// The TTL of [`Client::lock`].
    pub const DEFAULT_TTL: Duration = Duration::from_secs(15);

    /// Returns the fencing token, which is greater than that of every earlier holder.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Returns true once the lock is lost: renewals have failed for two thirds of the TTL, or the key has
    /// another owner. The holder must then stop its work.
    pub fn is_lost(&self) -> bool {
        Instant::now() >= *self.valid_until.borrow()
    }

    /// Completes when the lock [is lost](Self::is_lost), with an error whose reason is `LOCK_LOST`.
    /// Cancel-safe.
    pub async fn lost(&self) -> Error {
        let mut changes = self.valid_until.clone();
        while !self.is_lost() {
            let valid_until = *changes.borrow_and_update();
            tokio::select! {
                () = sleep_until(valid_until) => {}
                Ok(()) = changes.changed() => {}
            }
        }
        lock_lost()
    }

    /// Releases the lock, and waits for the result.
    ///
    /// # Errors
    /// [`Error::Unavailable`] with the reason `LOCK_LOST` if the lock was lost. After any other error, the
    /// lock is free again at the end of its TTL.
    pub async fn release(self) -> Result<(), Error> {
        let is_lost = self.is_lost();
        drop(self.stop);
        let released = self.task.await.map_err(|_| runtime_stopped())?;
        if is_lost { Err(lock_lost()) } else { released }
    }
}

/// Acquires the lease, renews it until `stop` is cancelled, and returns the result of releasing it.
async fn hold(
    mut lease: Lease,
    stop_waiting: CancellationToken,
    stop: CancellationToken,
    acquired: oneshot::Sender<Result<Acquired, Error>>,
) -> Result<(), Error> {
    // A send fails only if the caller's future was dropped, which also cancels `stop`.
    let token = match Box::pin(lease.acquire(&stop_waiting)).await {
        Ok(token) => token,
        Err(error) => {
            let _ = acquired.send(Err(error));
            return Ok(());
        }
    };
    let (valid_until, receiver) = watch::channel(lease.valid_until());
    let _ = acquired.send(Ok((token, receiver)));
    Box::pin(stop.run_until_cancelled(lease.keep_alive(&valid_until))).await;
    // After a loss, the holder may still be stopping its work.
    stop.cancelled().await;
    Box::pin(lease.release()).await
}

fn lock_lost() -> Error {
    let detail = Detail {
        code: Code::Unavailable,
        reason: "LOCK_LOST".to_owned(),
        message: "the lock was lost: it could not be renewed in time, or its key was changed".to_owned(),
        node: String::new(),
        attempts: 0,
    };
    Error::Unavailable {
        outcome: Outcome::NotApplied,
        detail: Box::new(detail),
    }
}

fn runtime_stopped() -> Error {
    Error::Configuration("the client's tokio runtime has shut down".to_owned())
}
