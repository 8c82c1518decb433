//! Token assignment (the *claim* algorithm). This is the only code that decides which member owns which
//! token.
//!
//! The claim is a pure function of the members (in any order), Q, N and the previous ring, so every node and
//! the operator compute the same result. Preference lists spread replicas over zones whatever the token order
//! (see `preference`). The claim only balances the load and minimizes data movement. A member's *load* is its
//! number of replica-partitions, that is, of partitions for which it is a primary.
//!
//! 1. **Shares.** Every member gets exactly the floor or the ceiling of its weighted share of the Q tokens,
//!    by the largest remainder method ([`shares`]). The load, which determines disk usage, is only a target,
//!    derived from the weights and the zone rule.
//! 2. **Start.** Tokens keep their owners from the previous ring, and the tokens of departed members are
//!    unassigned. Without a previous ring, the tokens are dealt round-robin across zones and their members
//!    ([`assign_round_robin`]).
//! 3. **First tokens.** A walk may select different nodes because some zone or member has no token yet. In
//!    that case each new member gets one token, so that from here on costs match those of the final ring.
//! 4. **Hand over.** Members with too few tokens get the unassigned ones, then tokens of members with too
//!    many. Each step picks the token and member with the lowest cost. The cost of a change is the increase
//!    in `Σ (load − target)²` over all members, with an extra penalty beyond a tolerance (4% of the mean, or
//!    the load of one token if that is more). Each replica that is placed differently from the previous ring
//!    adds a fixed cost, so within the tolerance no data moves merely to improve balance. The cost is exact,
//!    because every affected preference list is recomputed ([`layout`]).
//! 5. **Improve** ([`search`]). Either a token moves to another member, if both stay within the floor and
//!    ceiling of their shares, or two tokens swap owners. A modified ring is already close to a good one, so
//!    the search concentrates on positions where tokens have moved, accepts only changes that do not raise
//!    the cost, and escapes local minima with a few unconditional changes (iterated local search). A first
//!    ring is far from a good one, so a change is accepted if its cost is below a threshold that decreases to
//!    zero (threshold accepting, a form of simulated annealing). Random seeds are fixed. The search ends
//!    early if the cost reaches its lower bound ([`bound`]).
//! 6. **Bound.** Work is measured in steps, that is, tokens visited. After [`steps_max`] steps, the remaining
//!    tokens are handed over without computing costs. The result is valid but less balanced.
//!
//! `tests/ring/least_moves.rs` compares the data movement with the minimum for any placement that satisfies
//! the zone rule and gives every member the same load as the new ring. Over sequences of changes, the claim
//! moves 1 to 2% more. ADR 13 describes the moves that no token order can avoid.
//!
//! A claim for unchanged members returns the previous ring's owners. Paper: §6.2 (strategy 3: Q/S tokens per
//! node, stolen on joining and given back on leaving), §4.2 (weights).

use std::collections::BTreeMap;

use super::preference::{Picks, Spread, UNASSIGNED, zone_indexes};
use super::{Member, Ring, RingError, check_shape, sorted};
use layout::Layout;

mod bound;
mod layout;
mod search;
mod shares;

#[cfg(test)]
mod tests;

/// Returns the owner of each of the `partitions` tokens, as indexes into the members sorted by ID.
///
/// Every member gets at least one token, and exactly the floor or ceiling of its weighted share. The result
/// is deterministic on all platforms. CPU time is bounded: up to about 0.2 s with 256 partitions. With 16384
/// partitions it is about 1 s to add or remove a member, and 2 to 5 s to create a first ring or remove a zone.
///
/// # Errors
/// If the partition count, the replication factor or a member is out of range, a member is listed twice, or
/// the previous ring has a different partition count.
pub fn claim(
    members: &[Member],
    partitions: u32,
    factor: u32,
    previous: Option<&Ring>,
) -> Result<Vec<u16>, RingError> {
    claim_counted(members, partitions, factor, previous).map(|(owners, _)| owners)
}

/// Returns the work budget, in tokens visited, after which token assignment stops optimizing. The search may
/// exceed it by a few walks around the ring.
pub(super) fn steps_max(partitions: u32) -> u64 {
    (1 << 24) + (u64::from(partitions) << 13)
}

/// Assigns the ring's tokens like [`claim`], and also returns the work done, in tokens visited.
fn claim_counted(
    members: &[Member],
    partitions: u32,
    factor: u32,
    previous: Option<&Ring>,
) -> Result<(Vec<u16>, u64), RingError> {
    check_shape(members, partitions, factor)?;
    let members = sorted(members.to_vec());
    if let Some(pair) = members.windows(2).find(|pair| pair[0].id == pair[1].id) {
        return Err(RingError::Duplicate(pair[0].id.clone()));
    }
    let mut layout = match previous {
        None => Layout::new(&members, factor, assign_round_robin(&members, partitions), None),
        Some(ring) if ring.partitions() != partitions => {
            return Err(RingError::PartitionsChanged {
                previous: ring.partitions(),
                partitions,
            });
        }
        Some(ring) if ring.members() == members && ring.factor() == factor => {
            return Ok((ring.owners().to_vec(), 0));
        }
        Some(ring) => {
            let (owners, previous_primaries) = carry_over(ring, &members, factor);
            Layout::new(&members, factor, owners, Some(previous_primaries))
        }
    };
    search::assign_first_tokens(&mut layout);
    search::assign_remaining_tokens(&mut layout, steps_max(partitions) / 2);
    search::improve(&mut layout, steps_max(partitions));
    Ok(layout.finish())
}

/// Returns the previous ring's owners and primaries as indexes into the new `members`, with `UNASSIGNED` for
/// members that have left.
fn carry_over(ring: &Ring, members: &[Member], factor: u32) -> (Vec<u16>, Vec<u16>) {
    let index: BTreeMap<_, _> = members.iter().map(|member| &member.id).zip(0u16..).collect();
    let new_indexes: Vec<u16> = ring
        .members()
        .iter()
        .map(|member| index.get(&member.id).copied().unwrap_or(UNASSIGNED))
        .collect();
    let new_index = |owner: u16| new_indexes[usize::from(owner)];
    let zones = zone_indexes(ring.members());
    let n = factor as usize;
    let spread = Spread::new(&zones, &vec![true; zones.len()], n);
    let mut picks = Picks::default();
    let mut previous_primaries = Vec::with_capacity(ring.owners().len() * n);
    for partition in 0..ring.owners().len() {
        spread.walk(ring.owners(), partition, &mut picks);
        previous_primaries.extend(picks.in_order().map(new_index));
        previous_primaries.resize((partition + 1) * n, UNASSIGNED);
    }
    (
        ring.owners().iter().copied().map(new_index).collect(),
        previous_primaries,
    )
}

/// Deals all tokens by weighted round-robin. Each token goes to the zone that is furthest behind its share,
/// and within that zone to the member that is furthest behind.
fn assign_round_robin(members: &[Member], partitions: u32) -> Vec<u16> {
    let shares = shares::tokens(members, partitions, &vec![0; members.len()]);
    let want: Vec<i64> = shares.iter().map(|share| i64::from(share.target)).collect();
    let zones: Vec<usize> = zone_indexes(members).into_iter().map(usize::from).collect();
    let mut in_zone = vec![Vec::new(); zones.iter().max().map_or(0, |zone| zone + 1)];
    for (member, zone) in zones.iter().enumerate() {
        in_zone[*zone].push(member);
    }
    let zone_want: Vec<i64> = in_zone
        .iter()
        .map(|members| members.iter().map(|member| want[*member]).sum())
        .collect();
    let mut zone_lag = vec![0; in_zone.len()];
    let mut lag = vec![0; members.len()];
    let all_zones: Vec<usize> = (0..in_zone.len()).collect();
    let next_owner = |_| {
        let zone = next_weighted(&all_zones, &zone_want, i64::from(partitions), &mut zone_lag);
        next_weighted(&in_zone[zone], &want, zone_want[zone], &mut lag) as u16
    };
    (0..partitions).map(next_owner).collect()
}

/// Runs one step of smooth weighted round-robin: adds each candidate's `want` to its `lag`, selects the
/// candidate with the largest lag (the first on a tie), and subtracts `total` from that lag.
fn next_weighted(candidates: &[usize], want: &[i64], total: i64, lag: &mut [i64]) -> usize {
    for index in candidates {
        lag[*index] += want[*index];
    }
    let next = candidates
        .iter()
        .copied()
        .rev()
        .max_by_key(|index| lag[*index])
        .unwrap_or(0);
    lag[next] -= total;
    next
}
