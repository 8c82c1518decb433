//! What must hold, I1 to I26; `docs/simulation.md` lists them. Each file has the checks of one kind of occasion, and each
//! check names its invariant.
//!
//! I14 (a seed is the same run twice) is a test, and the host ends a run that starts a thread. I11 and the
//! second half of I15 are about time, and so the clients check them.
//! I12, I20, I22 and I23 are checked by the [world](crate::world), which starts the processes and asks for what they are about.

use dynamo_core::version::KeyState;

use crate::keys::KeyIx;
use crate::oracle::Oracle;

pub mod backups;
pub mod end;
pub mod names;
pub mod observers;
pub mod records;
pub mod replies;
pub mod rings;

/// A state for people: the writes that it holds, and their names.
pub fn short(oracle: &Oracle, key: KeyIx, state: Option<&KeyState>) -> String {
    let Some(state) = state else {
        return "nothing".to_owned();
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
