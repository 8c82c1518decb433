//! The node's source of wall-clock time. [`dynamo_core::cluster_clock`] has the rules.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use dynamo_clock::{monotonic_ms, wall_ms};
use dynamo_core::{
    cluster_clock::{CLOCK_TOLERANCE_MS, ClusterClock, LocalTime, PeerTime},
    types::MemberId,
    version::KeyState,
};
use dynamo_proto::health::phrases;
use dynamo_storage::metadata::SnapshotTime;
use parking_lot::RwLock;
use tokio::{sync::Notify, time::timeout};

use crate::{
    deadline::Deadline,
    failure::{Failure, not_ready},
};

/// The not-ready reason of a node that has not learned the cluster's time yet.
pub(crate) const CHECKING_CLOCK: &str = "confirming: comparing this node's clock with those of its peers";

/// The cluster's time, as this node knows it.
#[derive(Default)]
pub(crate) struct Clock {
    state: RwLock<ClusterClock>,
    /// Notified after each update of `state`.
    updated: Notify,
    /// True if the local clock was wrong at the last update.
    was_wrong: AtomicBool,
}

/// A reading of the cluster's time, in Unix milliseconds. It is a range until the node has learned that time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Now {
    /// The values that expire up to this time have certainly expired.
    pub(crate) expired_until_ms: u64,
    latest_ms: u64,
}

impl Now {
    pub(crate) fn is_exact(self) -> bool {
        self.latest_ms <= self.expired_until_ms
    }

    /// Checks that it is certain which values of `state` have expired.
    ///
    /// # Errors
    /// UNAVAILABLE if the node had not learned the cluster's time, and the answer depends on its own clock.
    pub(crate) fn check_expiry(self, state: Option<&KeyState>) -> Result<(), Failure> {
        let mut siblings = state.into_iter().flat_map(|state| state.siblings().values());
        if siblings
            .any(|sibling| sibling.is_expired(self.latest_ms) && !sibling.is_expired(self.expired_until_ms))
        {
            return Err(not_ready(
                "it cannot tell whether the value has expired, because too few members have confirmed its clock \
                 since it started (start the missing members, or check NTP)",
            ));
        }
        Ok(())
    }
}

impl Clock {
    /// Returns the time for new timestamps, in Unix milliseconds.
    pub(crate) fn now_ms(&self) -> u64 {
        self.read(ClusterClock::now_ms)
    }

    /// Like [`now_ms`](Self::now_ms), for a decision that a wrong time would turn into a lost write.
    ///
    /// # Errors
    /// UNAVAILABLE if too few peers have confirmed the local clock.
    pub(crate) fn trusted_now_ms(&self) -> Result<u64, Failure> {
        self.read(ClusterClock::trusted_now_ms)
            .ok_or_else(|| not_ready(phrases::CLOCK_UNCONFIRMED).not_applied())
    }

    /// Returns the times that the store persists.
    pub(crate) fn snapshot_time(&self) -> SnapshotTime {
        self.read(|state, local| SnapshotTime {
            as_of_ms: state.now_ms(local),
            confirmed_ms: state.expired_until_ms(local),
        })
    }

    /// Returns the time against which expiries are judged, in Unix milliseconds. It lags behind
    /// [`now_ms`](Self::now_ms) only until this node has learned the cluster's time.
    pub(crate) fn expired_until_ms(&self) -> u64 {
        self.read(ClusterClock::expired_until_ms)
    }

    /// Returns the time against which one request judges all expiries.
    pub(crate) fn now(&self) -> Now {
        self.read(|state, local| {
            let expired_until_ms = state.expired_until_ms(local);
            let latest_ms = if state.is_known() {
                expired_until_ms
            } else {
                state.trusted_now_ms(local).unwrap_or(u64::MAX)
            };
            Now {
                expired_until_ms,
                latest_ms,
            }
        })
    }

    pub(crate) fn is_known(&self) -> bool {
        self.state.read().is_known()
    }

    /// Returns true while the first check after the start is running.
    pub(crate) fn is_starting(&self) -> bool {
        !self.is_known() && self.is_checking()
    }

    fn is_checking(&self) -> bool {
        self.read(|state, local| state.is_checking(local.monotonic_ms))
    }

    /// Waits for the current check of the clocks, if there is one, for up to a quarter of the remaining time.
    ///
    /// # Errors
    /// UNAVAILABLE if the first check after the start is still running.
    pub(crate) async fn wait_until_checked(&self, deadline: Deadline) -> Result<(), Failure> {
        if self.is_checking() {
            let _ = Box::pin(timeout(deadline.remaining() / 4, self.wait_until(false))).await;
            if self.is_starting() {
                return Err(not_ready(CHECKING_CLOCK));
            }
        }
        Ok(())
    }

    /// Waits until an update leaves a check running, or leaves none running.
    pub(crate) async fn wait_until(&self, is_checking: bool) {
        loop {
            // The future receives `notify_waiters` from its creation on; see `Notify::notified`.
            let updated = self.updated.notified();
            if self.is_checking() == is_checking {
                return;
            }
            updated.await;
        }
    }

    /// Returns the milliseconds by which the local clock is ahead of the cluster's time, if that is known.
    pub(crate) fn ahead_ms(&self) -> Option<i64> {
        self.read(ClusterClock::ahead_ms)
    }

    /// Like [`ahead_ms`](Self::ahead_ms), but `None` if the difference is within the tolerance.
    pub(crate) fn error_ms(&self) -> Option<i64> {
        self.ahead_ms()
            .filter(|ahead_ms| ahead_ms.unsigned_abs() > CLOCK_TOLERANCE_MS)
    }

    /// Returns the local wall clock and the cluster's time for a peer. The latter is 0 if it is uncertain.
    pub(crate) fn report(&self) -> (u64, u64) {
        let time = self.read(ClusterClock::report);
        (time.wall_ms, time.cluster_ms.unwrap_or(0))
    }

    /// Records a peer's [`report`](Self::report), for a request that was sent at the monotonic time `sent_ms`.
    pub(crate) fn on_response(&self, peer: &MemberId, (wall_ms, cluster_ms): (u64, u64), sent_ms: u64) {
        let cluster_ms = (cluster_ms > 0).then_some(cluster_ms);
        self.update(|state, local| state.on_response(peer, PeerTime { wall_ms, cluster_ms }, sent_ms, local));
    }

    pub(crate) fn unmeasured_peers(&self) -> Vec<MemberId> {
        self.state.read().unmeasured_peers().cloned().collect()
    }

    pub(crate) fn set_peers(&self, peers: BTreeSet<MemberId>) {
        self.update(|state, local| state.set_peers(peers, local));
    }

    /// Records the confirmed time that this node persisted before it started.
    pub(crate) fn set_floor(&self, past_ms: u64) {
        self.state.write().set_floor(past_ms, monotonic_ms());
    }

    fn read<T>(&self, query: impl FnOnce(&ClusterClock, LocalTime) -> T) -> T {
        let (mut local, mut state) = (local_time(), self.state.read());
        if state.has_jumped(local) {
            drop(state);
            self.update(ClusterClock::update);
            (local, state) = (exact_local_time(), self.state.read());
        }
        query(&state, local)
    }

    fn update(&self, change: impl FnOnce(&mut ClusterClock, LocalTime)) {
        let mut state = self.state.write();
        let local = exact_local_time();
        change(&mut state, local);
        let ahead_ms = state.ahead_ms(local).unwrap_or(0);
        drop(state);
        self.updated.notify_waiters();
        let is_wrong = ahead_ms.unsigned_abs() > CLOCK_TOLERANCE_MS;
        if !self.was_wrong.swap(is_wrong, Relaxed) && is_wrong {
            tracing::warn!(
                ahead_ms,
                "this node's clock differs from the cluster's time; check NTP on this machine"
            );
        }
    }
}

fn local_time() -> LocalTime {
    LocalTime {
        monotonic_ms: monotonic_ms(),
        wall_ms: wall_ms(),
    }
}

/// Reads the clocks again if the process was paused between the two readings, which would look like a jump.
fn exact_local_time() -> LocalTime {
    loop {
        let local = local_time();
        if monotonic_ms() - local.monotonic_ms < CLOCK_TOLERANCE_MS / 10 {
            return local;
        }
    }
}
