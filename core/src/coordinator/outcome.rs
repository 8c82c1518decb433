//! Decides whether a write took effect, from the results of all its attempts.

use crate::retry::Attempt;

/// Whether a write took effect. The variants are ordered by the evidence that it did.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteState {
    /// The write was not stored, and no message in flight can still store it. It is safe to retry.
    NotApplied,
    /// This request stored nothing, but another request with the same op ID may have been applied.
    Unknown,
    /// Some nodes may have the write. Until it is repaired, one read may see it and the next read may miss
    /// it.
    Partial,
    /// A quorum acknowledged the write.
    Applied,
}

impl WriteState {
    /// Returns the state of a write whose latest attempt ended in `self`, and an earlier one in `earlier`.
    #[must_use]
    pub fn after(self, earlier: Self) -> Self {
        self.max(earlier)
    }

    /// Returns the state of the caller's earlier attempts of a request that has failed. If the request itself
    /// is invalid, the earlier attempts were rejected too.
    pub fn of_earlier_attempts(received: Attempt, is_valid_request: bool) -> Self {
        if received.may_be_retry() && is_valid_request {
            Self::Unknown
        } else {
            Self::NotApplied
        }
    }
}

/// The failed attempts that a node has made for one request, such as rounds or calls to coordinators.
#[derive(Debug, Clone, Copy)]
pub struct Attempts {
    /// The caller's report of its own earlier attempts.
    received: Attempt,
    state: WriteState,
}

impl Attempts {
    pub fn new(received: Attempt) -> Self {
        Self {
            received,
            state: WriteState::NotApplied,
        }
    }

    /// Records a failed attempt. A failure that reports no state may have stored the write.
    pub fn on_failure(&mut self, state: Option<WriteState>) {
        self.state = state.unwrap_or(WriteState::Partial).after(self.state);
    }

    /// Returns the combined state of the failed attempts.
    pub fn state(&self) -> WriteState {
        self.state
    }

    /// Returns how a coordinator must treat the next attempt, `elapsed_ms` after the request arrived.
    pub fn next(&self, elapsed_ms: u64) -> Attempt {
        let own_age_ms = (self.state != WriteState::NotApplied).then_some(1);
        match self.received.age_ms().or(own_age_ms) {
            Some(age_ms) => Attempt::Retry {
                age_ms: age_ms + elapsed_ms,
            },
            None => self.received,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        WriteState::{NotApplied, Partial, Unknown},
        *,
    };

    #[test]
    fn earlier_attempts_are_unknown_only_for_a_valid_possible_retry() {
        for (received, is_valid_request, state) in [
            (Attempt::First, true, NotApplied),
            (Attempt::PossibleRetry, true, Unknown),
            (Attempt::Retry { age_ms: 5 }, true, Unknown),
            (Attempt::Retry { age_ms: 5 }, false, NotApplied),
        ] {
            assert_eq!(WriteState::of_earlier_attempts(received, is_valid_request), state);
        }
    }

    #[test]
    fn write_is_not_applied_only_if_no_attempt_may_have_stored_it() {
        for (failures, state, next) in [
            (vec![Some(NotApplied); 2], NotApplied, Attempt::First),
            (
                vec![Some(Unknown), Some(NotApplied)],
                Unknown,
                Attempt::Retry { age_ms: 31 },
            ),
            (
                vec![Some(Partial), Some(Unknown)],
                Partial,
                Attempt::Retry { age_ms: 31 },
            ),
            (
                vec![None, Some(NotApplied)],
                Partial,
                Attempt::Retry { age_ms: 31 },
            ),
        ] {
            let mut attempts = Attempts::new(Attempt::First);
            for failure in failures {
                attempts.on_failure(failure);
            }
            assert_eq!((attempts.state(), attempts.next(30)), (state, next));
        }
        let retry = Attempts::new(Attempt::Retry { age_ms: 500 });
        assert_eq!(retry.next(30), Attempt::Retry { age_ms: 530 });
    }
}
