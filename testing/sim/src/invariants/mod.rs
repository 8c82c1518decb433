//! The invariants I1 to I45, listed in `docs/simulation.md`. Each submodule has the checks for one kind of
//! event, and each check names its invariant.
//!
//! Some invariants are checked elsewhere. I14 (determinism) is a test, and the host also aborts a run that
//! starts a thread. The clients check I11, I30, I44 and the liveness part of I15, which concern time. The
//! [world](crate::world) checks I12, I20, I22 and I23, because it starts the processes and makes the relevant
//! requests.

use dynamo_core::version::KeyState;

use crate::keys::KeyIx;
use crate::oracle::Oracle;

pub mod backups;
pub mod conditional;
pub mod dots;
pub mod expiry;
pub mod final_state;
pub mod leases;
pub mod linearizability;
pub mod mixed;
pub mod observers;
pub mod policies;
pub mod records;
pub mod regions;
pub mod responses;
pub mod rings;
pub mod watermarks;

/// Formats a key's state for messages, as a list of writes and their dots.
pub fn format_state(oracle: &Oracle, key: KeyIx, state: Option<&KeyState>) -> String {
    let Some(state) = state else {
        return "no record".to_owned();
    };
    let dots = &oracle.ledger.keys[key].dots;
    let siblings = state.siblings().iter().map(|(dot, sibling)| {
        let kind = if sibling.value().is_some() {
            "write"
        } else {
            "delete"
        };
        let number = dots.get(dot).map_or_else(|| "?".to_owned(), u32::to_string);
        format!("{kind} {number} as {dot}")
    });
    format!("[{}]", siblings.collect::<Vec<_>>().join(", "))
}
