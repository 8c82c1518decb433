//! Checks the grants of [leases](crate::clients::leases).

use crate::nemesis::FaultClass;
use crate::oracle::Oracle;

pub const LEASE_TTL_MS: u64 = 4000;
/// The TTL, less twice the offset between clocks that nodes tolerate, and the skew of a reliable majority.
const HELD_MS_MIN: u64 = LEASE_TTL_MS - 2 * 1000 - 2 * SKEW_MS_MAX;
const SKEW_MS_MAX: u64 = 250;

/// An acknowledged request for a lease.
#[derive(Clone, Copy, Debug)]
pub struct Grant {
    pub lease: usize,
    pub began_ms: u64,
    pub ended_ms: u64,
    pub token: u64,
}

/// Returns true if a majority of the clocks has been right throughout the run.
pub fn has_reliable_time(oracle: &Oracle) -> bool {
    oracle.majority_skew_ms <= SKEW_MS_MAX && !oracle.knobs.classes.contains(&FaultClass::ClockDrift)
}

/// I28: a later grant has a greater token. I38: a lease is not granted again before it expires.
pub fn on_grant(oracle: &mut Oracle, grant: Grant) {
    let mut earlier = oracle.grants.iter().filter(|other| other.lease == grant.lease);
    let violation = earlier.find_map(|other| {
        let is_too_soon = grant.ended_ms < other.began_ms.min(grant.began_ms) + HELD_MS_MIN;
        if other.token == grant.token || (other.ended_ms < grant.began_ms && other.token > grant.token) {
            Some((
                "I28",
                format!("the token of {grant:?} is not above that of {other:?}"),
            ))
        } else if is_too_soon && has_reliable_time(oracle) {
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
