//! The retry policy: decides after each failed attempt whether and when to retry, and tracks the outcome of a
//! write. It has no clock and does no I/O.

use std::time::Duration;

use tokio::time::Instant;
use tonic::Code;

use crate::{
    error::{CurrentState, Detail, Error, Outcome},
    retry_marker::RetryMarker,
    status::{AttemptFailure, Origin},
    types::Found,
};

/// The maximum number of attempts per operation. The deadline usually ends the operation much earlier.
pub(crate) const ATTEMPTS_MAX: u32 = 32;
/// The number of TLS certificate rejections after which an operation fails. The first rejection is retried,
/// because during a CA rotation another node may accept the connection.
const CERTIFICATE_REJECTIONS_MAX: u32 = 3;
/// The backoff before an operation's first retry. It doubles with each failed attempt.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
/// The initial backoff after a node has reported overload.
const BACKOFF_OVERLOADED_MIN: Duration = Duration::from_millis(50);
/// The maximum backoff between two attempts of an operation.
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// The attempt history of one operation.
#[derive(Debug)]
pub(crate) struct Attempts {
    is_write: bool,
    /// The furthest that any failed attempt of the write may have got: not applied, unknown or partly
    /// applied.
    outcome: Outcome,
    /// The start of the earliest attempt that may have been applied, or else of the latest attempt.
    started_at: Option<Instant>,
    count: u32,
    count_max: u32,
    /// The number of attempts that ended with a certificate rejection.
    certificate_rejections: u32,
    /// A denial has been retried with freshly read credentials, so the next denial is final.
    has_retried_denial: bool,
    /// The number of attempts per node id.
    by_node: Vec<(usize, u32)>,
    /// The failure to report, and its node's address. A node's response takes precedence over a transport
    /// error.
    last: Option<(AttemptFailure, String)>,
}

/// The decision after a failed attempt.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    /// The operation fails with this error: the failure is permanent, or the attempts are used up.
    Fail(Error),
    /// Retry after this backoff, at another node if there is one.
    Retry(Duration),
}

impl Attempts {
    pub(crate) fn new(is_write: bool) -> Self {
        Self {
            is_write,
            outcome: Outcome::NotApplied,
            started_at: None,
            count: 0,
            count_max: ATTEMPTS_MAX,
            certificate_rejections: 0,
            has_retried_denial: false,
            by_node: Vec::new(),
            last: None,
        }
    }

    /// Returns a history without an attempt limit, for a watch.
    pub(crate) fn unlimited() -> Self {
        Self {
            count_max: u32::MAX,
            ..Self::new(false)
        }
    }

    /// Records the start of an attempt at the node whose client-local id is `node`.
    pub(crate) fn begin(&mut self, node: usize) {
        self.count += 1;
        match self.by_node.iter_mut().find(|(id, _)| *id == node) {
            Some((_, count)) => *count += 1,
            None => self.by_node.push((node, 1)),
        }
    }

    /// Records that an attempt is sent at `now`, and returns the marker for its request. No other attempt
    /// of a write may be in progress.
    pub(crate) fn on_send(&mut self, now: Instant) -> RetryMarker {
        if self.may_have_written() {
            return RetryMarker::new(self.started_at);
        }
        self.started_at = Some(now);
        RetryMarker::new(None)
    }

    /// Returns the marker for the hedge of an attempt that is still in progress.
    pub(crate) fn hedge_marker(&self) -> RetryMarker {
        RetryMarker::new(self.started_at)
    }

    /// Records that the operation stops waiting for an attempt.
    pub(crate) fn on_abandoned(&mut self) {
        if self.is_write {
            self.outcome = self.outcome.max(Outcome::Unknown);
        }
    }

    /// Exempts the last attempt from the limit on attempts, so that only the deadline bounds its retry.
    pub(crate) fn exempt_last(&mut self) {
        self.count_max = self.count_max.saturating_add(1);
    }

    /// Returns true if `error` is the operation's first denial.
    pub(crate) fn claim_denial_retry(&mut self, error: &Error) -> bool {
        let is_denial = matches!(error, Error::Refused { detail, .. }
            if matches!(detail.code, Code::Unauthenticated | Code::PermissionDenied));
        is_denial && !std::mem::replace(&mut self.has_retried_denial, true)
    }

    /// Returns true if a failed attempt may have applied the write.
    pub(crate) fn may_have_written(&self) -> bool {
        self.outcome != Outcome::NotApplied
    }

    /// Returns the number of nodes that this operation has tried.
    pub(crate) fn node_count(&self) -> usize {
        self.by_node.len()
    }

    /// Returns the number of attempts that this operation has made at the node with the id `node`.
    pub(crate) fn count_at(&self, node: usize) -> u32 {
        self.by_node
            .iter()
            .find(|(id, _)| *id == node)
            .map_or(0, |(_, count)| *count)
    }

    /// Records the failure of the last attempt and decides whether to retry. `node` is the address of the
    /// attempt's node. `jitter` is a random number in 0.0..1.0 that scales the backoff.
    pub(crate) fn on_failure(&mut self, failure: AttemptFailure, node: &str, jitter: f64) -> RetryDecision {
        if self.is_write {
            // Keep the worst outcome. Of two partial outcomes, that is the one with more acknowledgements.
            self.outcome = self.outcome.max(failure.write_outcome());
        }
        let backoff = self.backoff(&failure, jitter);
        self.certificate_rejections += u32::from(failure.is_certificate_rejection());
        let should_retry = is_retryable(&failure)
            && self.count < self.count_max
            && self.certificate_rejections < CERTIFICATE_REJECTIONS_MAX;
        let keep_previous = failure.origin != Origin::Node
            && matches!(&self.last, Some((last, _)) if last.origin == Origin::Node);
        if !keep_previous {
            self.last = Some((failure, node.to_owned()));
        }
        if should_retry {
            RetryDecision::Retry(backoff)
        } else {
            RetryDecision::Fail(self.error())
        }
    }

    /// Returns the error to report when the operation gives up.
    pub(crate) fn error(&self) -> Error {
        let Some((failure, node)) = &self.last else {
            let detail = Detail {
                code: Code::DeadlineExceeded,
                reason: String::new(),
                message: "the deadline expired before a request could be sent; use a longer deadline or fewer concurrent calls".to_owned(),
                node: String::new(),
                attempts: self.count,
            };
            return Error::DeadlineExceeded {
                outcome: self.outcome,
                detail: Box::new(detail),
            };
        };
        let outcome = self.outcome;
        let detail = Box::new(Detail {
            code: failure.code,
            reason: failure.reason.clone(),
            message: failure.message.clone(),
            node: node.clone(),
            attempts: self.count,
        });
        let current_state = || Found::from(*failure.key_state.clone().unwrap_or_default());
        match (failure.origin, failure.code) {
            (Origin::Connect | Origin::Transport, Code::OutOfRange) => {
                Error::ResourceExhausted { outcome, detail }
            }
            (Origin::Connect | Origin::Unsent | Origin::Transport, _) | (_, Code::Unavailable) => {
                Error::Unavailable { outcome, detail }
            }
            (Origin::TimedOut, _) | (_, Code::DeadlineExceeded) => {
                Error::DeadlineExceeded { outcome, detail }
            }
            (_, Code::NotFound) => Error::NotFound {
                context: current_state().context,
            },
            _ if failure.is_conflict() => {
                let mut found = Box::new(CurrentState::new(current_state(), outcome, *detail));
                found.is_truncated = failure.key_state.as_ref().is_some_and(|state| state.left_out > 0);
                Error::Conflict { found }
            }
            // An earlier attempt may have been applied although a later one was rejected. `InvalidArgument`
            // could not report that.
            (_, Code::InvalidArgument) if outcome == Outcome::NotApplied => Error::InvalidArgument { detail },
            (_, Code::OutOfRange) if self.is_write && outcome == Outcome::NotApplied => {
                Error::InvalidArgument { detail }
            }
            (_, Code::ResourceExhausted | Code::OutOfRange) => Error::ResourceExhausted { outcome, detail },
            _ => Error::Refused { outcome, detail },
        }
    }

    /// Returns an exponential backoff. Its upper half is random, so that clients do not retry in lockstep.
    fn backoff(&self, failure: &AttemptFailure, jitter: f64) -> Duration {
        let initial = if failure.code == Code::ResourceExhausted {
            BACKOFF_OVERLOADED_MIN
        } else {
            BACKOFF_MIN
        };
        let doubled = initial
            .saturating_mul(1 << self.count.saturating_sub(1).min(10))
            .min(BACKOFF_MAX);
        doubled.mul_f64(0.5 + 0.5 * jitter.clamp(0.0, 1.0))
    }
}

/// Returns true if a retry, at this node or another, may succeed.
pub(crate) fn is_retryable(failure: &AttemptFailure) -> bool {
    match failure.origin {
        Origin::Connect | Origin::Unsent | Origin::TimedOut => true,
        // A response that exceeds the size limit would exceed it at every node.
        Origin::Transport => failure.code != Code::OutOfRange,
        Origin::Node if failure.is_wrong_node() => true,
        Origin::Node => match failure.code {
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Aborted => true,
            Code::ResourceExhausted => !["TOO_MANY_SIBLINGS", "VALUE_TOO_LARGE", "WATCH_TOO_LARGE"]
                .contains(&failure.reason.as_str()),
            _ => false,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dynamo_proto::v1;

    fn node(code: Code, reason: &str) -> AttemptFailure {
        AttemptFailure {
            reason: reason.to_owned(),
            ..AttemptFailure::local(Origin::Node, code, "m".to_owned())
        }
    }

    fn partial(acks: u32) -> AttemptFailure {
        let outcome = v1::WriteOutcome {
            state: 2,
            acks,
            primaries: acks,
            durable: 0,
            ..Default::default()
        };
        AttemptFailure {
            outcome: Some(outcome),
            ..node(Code::Unavailable, "QUORUM_NOT_MET")
        }
    }

    fn run(is_write: bool, failures: Vec<AttemptFailure>) -> (Attempts, RetryDecision) {
        let mut attempts = Attempts::new(is_write);
        let mut decision = RetryDecision::Retry(Duration::ZERO);
        for (index, failure) in failures.into_iter().enumerate() {
            attempts.begin(index);
            decision = attempts.on_failure(failure, "n", 0.0);
        }
        (attempts, decision)
    }

    #[test]
    fn only_transient_failures_are_retried() {
        let retried = [
            (node(Code::Unavailable, "QUORUM_NOT_MET"), true),
            (node(Code::Unavailable, ""), true),
            (node(Code::DeadlineExceeded, "WRITE_TIMED_OUT"), true),
            (node(Code::ResourceExhausted, "OVERLOADED"), true),
            (
                AttemptFailure::local(Origin::Connect, Code::Unavailable, String::new()),
                true,
            ),
            (AttemptFailure::timed_out(String::new()), true),
            (
                AttemptFailure::local(Origin::Transport, Code::Unknown, String::new()),
                true,
            ),
            (node(Code::ResourceExhausted, "TOO_MANY_SIBLINGS"), false),
            (node(Code::InvalidArgument, "INVALID_CONTEXT"), false),
            (node(Code::NotFound, "KEY_NOT_FOUND"), false),
            (node(Code::FailedPrecondition, ""), false),
            (node(Code::PermissionDenied, ""), false),
            (node(Code::Internal, ""), false),
            (
                AttemptFailure::local(Origin::Transport, Code::OutOfRange, String::new()),
                false,
            ),
        ];
        for (failure, should_retry) in retried {
            let (_, decision) = run(true, vec![failure.clone()]);
            assert_eq!(
                matches!(decision, RetryDecision::Retry(_)),
                should_retry,
                "{failure:?}"
            );
        }
    }

    #[test]
    fn certificate_rejection_fails_after_three_attempts() {
        let connect_failure = || AttemptFailure::local(Origin::Connect, Code::Unauthenticated, String::new());
        let (_, decision) = run(true, vec![connect_failure(), connect_failure()]);
        assert!(matches!(decision, RetryDecision::Retry(_)));
        let (attempts, decision) = run(
            true,
            vec![connect_failure(), connect_failure(), connect_failure()],
        );
        assert_eq!(decision, RetryDecision::Fail(attempts.error()));
        assert!(matches!(
            attempts.error(),
            Error::Unavailable {
                outcome: Outcome::NotApplied,
                ..
            }
        ));
    }

    #[test]
    fn the_outcome_of_a_write_is_the_worst_of_all_attempts() {
        let connect_failure = || AttemptFailure::local(Origin::Connect, Code::Unavailable, String::new());
        let (attempts, _) = run(true, vec![connect_failure(), connect_failure()]);
        assert_eq!(attempts.error().outcome(), Outcome::NotApplied);
        let (attempts, _) = run(
            true,
            vec![AttemptFailure::timed_out(String::new()), connect_failure()],
        );
        assert_eq!(attempts.error().outcome(), Outcome::Unknown);
        let (attempts, _) = run(
            true,
            vec![
                partial(1),
                AttemptFailure::timed_out(String::new()),
                connect_failure(),
            ],
        );
        assert_eq!(
            attempts.error().outcome(),
            Outcome::Partial {
                acks: 1,
                primaries: 1,
                durable: 0
            }
        );
        // The node's error is reported, not the later connection failure.
        assert_eq!(attempts.error().reason(), "QUORUM_NOT_MET");
        // The last attempt was rejected, but an earlier one may have been applied.
        let (_, decision) = run(
            true,
            vec![
                AttemptFailure::timed_out(String::new()),
                node(Code::InvalidArgument, "INVALID_CONTEXT"),
            ],
        );
        let RetryDecision::Fail(error) = decision else {
            panic!("{decision:?}")
        };
        assert_eq!(
            (error.outcome(), error.reason()),
            (Outcome::Unknown, "INVALID_CONTEXT")
        );
        // Reads change nothing.
        let (attempts, _) = run(false, vec![AttemptFailure::timed_out(String::new())]);
        assert_eq!(attempts.error().outcome(), Outcome::NotApplied);
    }

    #[test]
    fn retry_age_counts_from_the_earliest_attempt_that_may_have_been_applied() {
        let (start, mut attempts) = (Instant::now(), Attempts::new(true));
        let mut age_of_attempt = |at_ms: u64, failure: AttemptFailure| {
            let now = start + Duration::from_millis(at_ms);
            attempts.begin(0);
            let age_ms = attempts.on_send(now).age_ms(now);
            attempts.on_failure(failure, "n", 0.0);
            age_ms
        };
        let rejected = || node(Code::ResourceExhausted, "OVERLOADED");
        assert_eq!(age_of_attempt(0, rejected()), 0);
        assert_eq!(age_of_attempt(100, AttemptFailure::timed_out(String::new())), 0);
        assert_eq!(age_of_attempt(100, rejected()), 1);
        assert_eq!(age_of_attempt(350, partial(1)), 250);
        assert_eq!(age_of_attempt(900, rejected()), 800);
        assert_eq!(age_of_attempt(1 << 33, rejected()), u32::MAX);
    }

    #[test]
    fn backoff_grows_to_its_maximum_and_attempts_are_limited() {
        let mut attempts = Attempts::new(false);
        let mut backoffs = Vec::new();
        loop {
            attempts.begin(0);
            match attempts.on_failure(node(Code::Unavailable, ""), "n", 1.0) {
                RetryDecision::Retry(backoff) => backoffs.push(backoff),
                RetryDecision::Fail(_) => break,
            }
        }
        assert_eq!(attempts.count_at(0), ATTEMPTS_MAX);
        assert_eq!(backoffs[0], BACKOFF_MIN);
        assert!(backoffs.is_sorted());
        assert_eq!(backoffs.last(), Some(&BACKOFF_MAX));
    }
}
