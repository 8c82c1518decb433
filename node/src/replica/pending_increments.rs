//! The increments that this node coordinates but has not committed yet. Such an attempt has no receipt, so a
//! peer's search for it must either cancel the attempt or wait for it. Otherwise both nodes would apply it.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::{OwnedRwLockReadGuard, RwLock};

/// The pending increments of a node, by the fingerprint of their key and write ID.
#[derive(Default, Clone)]
pub(super) struct PendingIncrements(Arc<Mutex<HashMap<u64, WriteAttempts>>>);

/// The state that the local attempts of one write share.
#[derive(Default)]
struct WriteAttempts {
    attempts: usize,
    peer_lookups: u64,
    /// Attempts hold the read lock while they are applied. Lookups wait for the write lock.
    applying: Arc<RwLock<()>>,
}

/// The registration of one attempt. Drop it once the local replica has committed or rejected the attempt.
pub(crate) struct PendingIncrement {
    registry: PendingIncrements,
    fingerprint: u64,
    peer_lookups_before: u64,
    applying: Option<OwnedRwLockReadGuard<()>>,
}

impl PendingIncrements {
    pub(super) fn register(&self, fingerprint: u64) -> PendingIncrement {
        let mut writes = self.0.lock();
        let state = writes.entry(fingerprint).or_default();
        state.attempts += 1;
        PendingIncrement {
            registry: self.clone(),
            fingerprint,
            peer_lookups_before: state.peer_lookups,
            applying: None,
        }
    }

    /// Cancels the attempts of a write that have not started to apply it, and waits until the others have
    /// finished.
    pub(super) async fn cancel_or_wait(&self, fingerprint: u64) {
        let applying = self.0.lock().get_mut(&fingerprint).map(|state| {
            state.peer_lookups += 1;
            Arc::clone(&state.applying)
        });
        if let Some(applying) = applying {
            drop(applying.write().await);
        }
    }
}

impl PendingIncrement {
    /// Makes lookups wait for this attempt from now on. Returns false if a peer's lookup has cancelled the
    /// attempt, which must then not be applied.
    #[must_use]
    pub(crate) fn try_start(&mut self) -> bool {
        let writes = self.registry.0.lock();
        let state = writes.get(&self.fingerprint);
        self.applying = state
            .filter(|state| state.peer_lookups == self.peer_lookups_before)
            .and_then(|state| Arc::clone(&state.applying).try_read_owned().ok());
        self.applying.is_some()
    }
}

impl Drop for PendingIncrement {
    fn drop(&mut self) {
        let mut writes = self.registry.0.lock();
        if let Some(state) = writes.get_mut(&self.fingerprint) {
            state.attempts -= 1;
            if state.attempts == 0 {
                writes.remove(&self.fingerprint);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn lookup_cancels_only_the_earlier_attempts_of_its_write() {
        let pending = PendingIncrements::default();
        let (mut earlier, mut other_write) = (pending.register(1), pending.register(2));
        assert_eq!(pending.cancel_or_wait(1).now_or_never(), Some(()));
        let mut later = pending.register(1);
        assert!(!earlier.try_start());
        assert!(other_write.try_start() && later.try_start());
    }

    #[test]
    fn lookup_waits_for_an_attempt_that_has_started() {
        let pending = PendingIncrements::default();
        let mut attempt = pending.register(1);
        assert!(attempt.try_start());
        let mut lookup = pin!(pending.cancel_or_wait(1));
        assert_eq!(lookup.as_mut().now_or_never(), None);
        drop(attempt);
        assert_eq!(lookup.now_or_never(), Some(()));
        assert!(pending.0.lock().is_empty());
    }
}
