//! One state machine for each request: it takes events, returns effects, and never waits. Paper: §4.5, §4.6,
//! §5.
//!
//! ```text
//!                     put                                            get
//!   Start ─────────▶ WriteLocal                        Start ─────▶ Read{member} to all reachable primaries
//!   LocalPrepared ─▶ Send{member} to the others        ReplicaDone ┐
//!   LocalDone     ┐                                    ReplicaDone ├▶ Reply(found | absent | unavailable)
//!   PeerDone      ├▶ Reply(applied | partial | not)    Deadline    ┘
//!   Deadline      ┘                                    the rest ──▶ Repair{member} to stale primaries
//! ```
//!
//! A get may hold back requests to primaries that it does not need if all goes well. It sends them when
//! another primary is late or fails. If that never happens, the reply names the primaries that were not
//! asked.
//!
//! A machine counts every node once and replies once. It replies as soon as its quorum is met, as soon as the
//! quorum can no longer be met, or at the deadline. If a primary is unreachable or fails, the machine sends the
//! request to a fallback as well.
//!
//! R + W > N makes reads overlap writes only among the primaries, so a fallback counts towards a quorum only
//! when the primaries cannot form one (a sloppy quorum). The failure detector's state, a broken connection and
//! a peer timeout do not prove that: the primary may have restarted, or may only be slow. Before a machine
//! counts a fallback, it therefore *rechecks* each such primary with one final attempt.
//!
//! Events after the reply are still useful: a put looks for stand-ins until the deadline, and a get repairs
//! stale replicas. The caller may drop the machine after the reply all the same, because anti-entropy makes
//! the replicas equal later.

pub mod get;

pub mod put;

mod candidates;

mod copies;

mod reads;

pub use crate::bucket::ReadRepair;
pub use candidates::{Candidate, Candidates};
pub use get::{GetCoordinator, GetEffect, GetEvent, GetOutcome, GetResult, ReplicaRead};
pub use put::{Ack, PutCoordinator, PutEffect, PutEvent, WriteFailure, WriteOutcome, WriteState};

use crate::types::MemberId;

/// Why a replica did not do what it was asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaFailure {
    /// The request left, so the replica may have carried it out all the same.
    pub sent: bool,
    pub kind: FailureKind,
}

/// What went wrong at a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// No connection, or it broke.
    Unreachable,
    /// No answer within the time given to it.
    TimedOut,
    /// It refused for lack of room or time.
    Overloaded,
    /// It uses a newer ring and refused a request under the older one.
    StaleEpoch,
    /// It could not read or write its disk.
    Storage,
    /// A fallback that takes no more hints: their budget on disk is spent.
    Declined,
    /// Its store may have lost what it had acknowledged, so its answer fills no read quorum.
    Suspect,
}

/// A replica that did not count, for error messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedReplica {
    pub member: MemberId,
    pub kind: FailureKind,
}

impl FailureKind {
    /// Returns true if the replica did not respond, so it may be running all the same.
    fn is_inconclusive(self) -> bool {
        matches!(self, Self::Unreachable | Self::TimedOut)
    }

    /// A fixed word for metrics and messages.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::TimedOut => "timed_out",
            Self::Overloaded => "overloaded",
            Self::StaleEpoch => "stale_epoch",
            Self::Storage => "storage",
            Self::Declined => "declined",
            Self::Suspect => "suspect",
        }
    }
}

#[cfg(test)]
mod tests;
