//! Checks the grants of [leases](crate::clients::leases).

use crate::keys::KeyIx;
use crate::mixed_history::ItemChange;
use crate::nemesis::FaultClass;
use crate::oracle::Oracle;
use crate::register::Tick;

pub const LEASE_TTL_MS: u64 = 4000;
/// The TTL, less twice the offset between clocks that nodes tolerate, and the skew of a reliable majority.
pub const HELD_MS_MIN: u64 = LEASE_TTL_MS - 2 * 1000 - 2 * SKEW_MS_MAX;
const SKEW_MS_MAX: u64 = 250;

/// An acknowledged request for a lease.
#[derive(Clone, Copy, Debug)]
pub struct Grant {
    pub key: KeyIx,
    /// The start of the request in the key's history.
    pub began: Tick,
    pub began_ms: u64,
    pub ended_ms: u64,
    /// `None` for an update of a data type, which returns no fencing token.
    pub token: Option<u64>,
}

/// Returns true if a majority of the clocks has been right throughout the run.
pub fn has_reliable_time(oracle: &Oracle) -> bool {
    oracle.majority_skew_ms <= SKEW_MS_MAX && !oracle.knobs.classes.contains(&FaultClass::ClockDrift)
}

/// I28: a later grant has a greater token. I38: a lease is not granted again before it expires or
/// is deleted.
pub fn on_grant(oracle: &mut Oracle, grant: Grant) {
    let ended = oracle.mixed(grant.key).tick();
    let may_be_deleted = |since: Tick| {
        let mut writes = oracle.mixed[&grant.key].writes.iter();
        writes.any(|write| write.change != ItemChange::Add && write.may_act_between(since, ended))
    };
    let mut earlier = oracle.grants.iter().filter(|other| other.key == grant.key);
    let violation = earlier.find_map(|other| {
        let is_too_soon = grant.ended_ms < other.began_ms.min(grant.began_ms) + HELD_MS_MIN;
        let is_token_too_low =
            other.token == grant.token || (other.ended_ms < grant.began_ms && other.token > grant.token);
        if grant.token.is_some() && is_token_too_low {
            Some((
                "I28",
                format!("the token of {grant:?} is not above that of {other:?}"),
            ))
        } else if is_too_soon && has_reliable_time(oracle) && !may_be_deleted(other.began.min(grant.began)) {
            Some(("I38", format!("{grant:?} overlaps {other:?}")))
        } else {
            None
        }
    });
    if let Some((invariant, message)) = violation {
        oracle.report_violation(invariant, message);
    }
    oracle.stats.leases_granted += 1;
    oracle.grants.push(grant);
}
