//! Linearizable conditional writes (compare-and-set) and gets. Each key is a Paxos register, and all keys of a
//! partition share one ballot. `docs/adr/0028-linearizable-conditional-writes.md` has the safety argument.
//!
//! ```text
//!   coordinator   Ballots ─▶ Round: read a majority ─▶ decide ─▶ propose a head to a majority ─▶ reply
//!                                     │                  └─ nothing to write ──│───────────────▶ reply
//!   replica                  Promises: promise the ballot            vote, unless it has promised a higher one
//! ```
//!
//! Any node may coordinate. Nodes prefer the key's first reachable primary only to avoid contention.

mod ballots;
mod condition;
mod decide;
mod promises;
mod restore;
mod round;
mod round_retries;

pub use ballots::{Ballot, Ballots};
pub use condition::{ConditionVerdict, ConditionalWrite, evaluate, quorums, stamp};
pub use decide::{Decision, Observation, Verdict, fencing_token};
pub use promises::Promises;
pub use restore::{round_after_backup, round_at};
pub use round::{Preempted, Promise, Round, RoundEffect, RoundEvent, RoundFailure};
pub use round_retries::{AfterRound, RING_PAUSE_MS, RoundRetries, lacks_supermajority};

#[cfg(test)]
mod tests;
