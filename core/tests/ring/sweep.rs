//! Sweeps membership changes on rings of up to 100 members, checking the ring's invariants and comparing data
//! movement with a slow oracle.

use super::least_moves::{least_moves, targets};
use super::placement::assert_zone_rule;
use super::support::{CLUSTER, Random, loads, member, moves, replica_sets, tokens};
use dynamo_core::ring::{Member, Ring, RingParts};

const MEMBERS_MAX: usize = 100;
const FACTORS: [usize; 3] = [2, 3, 5];
/// Up to this size, every member count is tested with every replication factor and zone count.
const SMALL: usize = 10;
/// The step between member counts above `SMALL`. Each replication factor and zone count uses a different
/// offset, so together they cover every member count.
const STEP: usize = 18;
/// Replaces `STEP` in a regular test run.
const STEP_REGULAR: usize = 10 * STEP;

/// Returns true in a full run (`DYNAMO_TEST_FULL`), which tests all cases instead of a sample.
fn is_full_run() -> bool {
    dynamo_history::case_count(1, 0) == 1
}

/// Returns the replication factors to test, with their indices: all of them in a full run, otherwise one
/// selected by `rotation`.
fn factors(rotation: usize) -> impl Iterator<Item = (usize, usize)> {
    let factors = FACTORS.into_iter().enumerate();
    factors.filter(move |(index, _)| is_full_run() || rotation % FACTORS.len() == *index)
}

/// The maximum ratio of actual to minimum moves. Applies only if the excess is more than one token's
/// replicas.
const RATIO_MAX: f64 = 1.10;
/// Replaces `RATIO_MAX` for up to `SMALL` members. There, a zone may gain its second member, after which
/// every partition needs a replica in that zone. Ring walks then visit the same nodes in a different order.
/// No token order avoids this, as `lower_bound_on_moves_is_unattainable_when_a_zone_becomes_full` shows
/// for all rings of 8 partitions.
const RATIO_MAX_SMALL: f64 = 1.60;
/// Replaces `RATIO_MAX` for weight changes, in which nearly every member gains or loses a token.
const RATIO_MAX_WEIGHTS: f64 = 1.35;

/// Totals over all ring changes in a test.
#[derive(Default)]
struct Tally {
    changes: usize,
    moves: usize,
    least: usize,
    /// The highest ratio of actual to minimum moves, among changes whose excess is more than one token's
    /// replicas.
    worst: f64,
    deviation: f64,
}

impl Tally {
    /// Changes the ring to `members`, checks its invariants, and checks the ratio of actual to minimum moves
    /// against `ratio_max`.
    fn change_within(&mut self, ratio_max: f64, ring: &mut Ring, members: Vec<Member>) {
        let next = ring.with_members(members).unwrap();
        assert_tokens(&next);
        assert_zone_rule_of(&next);
        let (moves, least) = (moves(ring, &next), least_moves(ring, &next));
        let ratio = moves as f64 / least.max(1) as f64;
        let exceeds_one_token = moves > least + next.factor() as usize;
        let label = format!(
            "N={} {} -> {} members: moved {moves}, least {least}",
            next.factor(),
            ring.members().len(),
            next.members().len()
        );
        assert!(!exceeds_one_token || ratio <= ratio_max, "{label}");
        let deviation = load_deviation(&next);
        assert!(
            deviation <= 1.25,
            "{label}: {deviation:.2} tolerances from the targets"
        );
        self.changes += 1;
        self.moves += moves;
        self.least += least;
        self.worst = self.worst.max(if exceeds_one_token { ratio } else { 1.0 });
        self.deviation = self.deviation.max(deviation);
        *ring = next;
    }

    fn change(&mut self, ring: &mut Ring, members: Vec<Member>) {
        let small = ring.members().len().min(members.len()) < SMALL;
        let ratio_max = if small { RATIO_MAX_SMALL } else { RATIO_MAX };
        self.change_within(ratio_max, ring, members);
    }

    fn assert_total_ratio(&self, label: &str, ratio_max: f64) {
        let ratio = self.moves as f64 / self.least as f64;
        println!(
            "{label}: {} changes moved {} replica-partitions, least {}: ratio {ratio:.4}, worst {:.3}; at most {:.2} \
             tolerances from the targets",
            self.changes, self.moves, self.least, self.worst, self.deviation
        );
        assert!(ratio <= ratio_max, "{label}: ratio {ratio:.4}");
    }
}

/// Asserts that each member owns the floor or ceiling of its share of tokens. Assumes that every share is at
/// least one token.
fn assert_tokens(ring: &Ring) {
    let total: u32 = ring.members().iter().map(|member| member.weight).sum();
    for (member, tokens) in ring.members().iter().zip(tokens(ring)) {
        let parts = ring.partitions() * member.weight;
        assert!(
            (parts / total..=parts.div_ceil(total)).contains(&tokens),
            "{member:?} owns {tokens} of {} tokens among {}",
            ring.partitions(),
            ring.members().len()
        );
    }
}

fn assert_zone_rule_of(ring: &Ring) {
    let mut zones: Vec<_> = ring.members().iter().map(|member| &member.zone).collect();
    zones.sort();
    let sizes: Vec<usize> = zones.chunk_by(|a, b| a == b).map(<[_]>::len).collect();
    assert_zone_rule(ring, &sizes, ring.factor() as usize);
}

/// Returns the largest deviation of a member's load from its target, minus one for rounding, as a multiple of
/// the tolerance. The tolerance is 4% of the mean load or one token's replicas, whichever is larger.
fn load_deviation(ring: &Ring) -> f64 {
    let factor = f64::from(ring.factor());
    let mean = f64::from(ring.partitions()) * factor / ring.members().len() as f64;
    let tolerance = (mean * 0.04).max(factor);
    let mut loads = vec![0.0; ring.members().len()];
    for id in replica_sets(ring).iter().flatten() {
        loads[ring.index_of(id).unwrap()] += 1.0;
    }
    let differences = loads
        .iter()
        .zip(targets(ring))
        .map(|(load, target)| f64::abs(load - target));
    (differences.fold(0.0, f64::max) - 1.0).max(0.0) / tolerance
}

/// Returns members assigned to zones round-robin by number. Zero zones is treated as one.
fn spread(numbers: impl Iterator<Item = usize>, zones: usize) -> Vec<Member> {
    numbers
        .map(|number| member(number, number % zones.max(1), 1))
        .collect()
}

fn check_zones(zones: usize, rotation: usize) {
    let mut tally = Tally::default();
    for (index, factor) in factors(rotation) {
        let fewest = factor.max(zones);
        let mut random = Random::new((zones * 10 + factor) as u64);
        // Members join one at a time, then random members leave one at a time.
        let mut members = spread(0..fewest, zones);
        let mut ring = Ring::bootstrap(CLUSTER, members.clone(), 256, factor as u32).unwrap();
        for number in fewest..SMALL {
            members.extend(spread(number..=number, zones));
            tally.change(&mut ring, members.clone());
        }
        while members.len() > factor {
            members.remove(random.below(members.len()));
            tally.change(&mut ring, members.clone());
        }
        // Many members join at once. Then one leaves and another joins.
        let mut number = MEMBERS_MAX;
        let step = dynamo_history::case_count(STEP as u64, STEP_REGULAR as u64) as usize;
        for size in (SMALL + 1 + rotation * FACTORS.len() + index..=MEMBERS_MAX).step_by(step) {
            let joining = number..number + size - members.len();
            number = joining.end;
            members.extend(spread(joining, zones));
            tally.change(&mut ring, members.clone());
            members.remove(random.below(members.len()));
            tally.change(&mut ring, members.clone());
            members.extend(spread(number..=number, zones));
            number += 1;
            tally.change(&mut ring, members.clone());
        }
    }
    // A regular run tries fewer changes, so the small rings have more weight in the total.
    let ratio_max = if is_full_run() { 1.02 } else { 1.05 };
    tally.assert_total_ratio(&format!("{zones} zones"), ratio_max);
}

#[test]
fn scaling_moves_near_minimum_without_zones() {
    check_zones(0, 0);
}

#[test]
fn scaling_moves_near_minimum_in_two_zones() {
    check_zones(2, 1);
}

#[test]
fn scaling_moves_near_minimum_in_three_zones() {
    check_zones(3, 2);
}

#[test]
fn scaling_moves_near_minimum_in_four_zones() {
    check_zones(4, 3);
}

#[test]
fn scaling_moves_near_minimum_in_five_zones() {
    check_zones(5, 4);
}

#[test]
fn scaling_moves_near_minimum_in_seven_zones() {
    check_zones(7, 5);
}

/// Returns all members, and the members outside zone `z0`.
fn with_and_without_a_zone(size: usize, zones: usize) -> (Vec<Member>, Vec<Member>) {
    let all = spread(0..size, zones);
    let without = all
        .iter()
        .filter(|member| member.zone.as_str() != "z0")
        .cloned()
        .collect();
    (all, without)
}

#[test]
fn removing_and_adding_a_zone_moves_near_minimum() {
    let mut tally = Tally::default();
    for (rotation, zones) in [2, 3, 4, 5, 7].into_iter().enumerate() {
        for (_, factor) in factors(rotation) {
            let (all, without) = with_and_without_a_zone(6 * zones, zones);
            let mut ring = Ring::bootstrap(CLUSTER, all.clone(), 256, factor as u32).unwrap();
            tally.change(&mut ring, without);
            tally.change(&mut ring, all);
        }
    }
    tally.assert_total_ratio("zones come and go", 1.01);
}

#[test]
fn removing_many_members_at_once_moves_near_minimum() {
    let mut tally = Tally::default();
    for (rotation, zones) in [0, 3, 4, 7].into_iter().enumerate() {
        for (_, factor) in factors(rotation) {
            let mut random = Random::new((factor + zones) as u64);
            let mut members = spread(0..60, zones);
            let mut ring = Ring::bootstrap(CLUSTER, members.clone(), 1024, factor as u32).unwrap();
            for leaving in [2, 8, 30] {
                for _ in 0..leaving {
                    members.remove(random.below(members.len()));
                }
                tally.change(&mut ring, members.clone());
            }
        }
    }
    tally.assert_total_ratio("many leave", 1.01);
}

#[test]
fn changing_one_of_100_members_moves_near_minimum_with_1024_partitions() {
    let mut tally = Tally::default();
    for (rotation, zones) in [0, 2, 3, 4, 5, 7].into_iter().enumerate() {
        for (_, factor) in factors(rotation) {
            let mut members = spread(0..MEMBERS_MAX, zones);
            let mut ring = Ring::bootstrap(CLUSTER, members.clone(), 1024, factor as u32).unwrap();
            members.remove(37);
            tally.change(&mut ring, members.clone());
            members.extend(spread(MEMBERS_MAX..=MEMBERS_MAX, zones));
            tally.change(&mut ring, members);
        }
    }
    tally.assert_total_ratio("one of a hundred", 1.01);
}

#[test]
fn successive_weight_changes_move_near_minimum() {
    let mut tally = Tally::default();
    for (rotation, zones) in [0, 2, 3, 4, 7].into_iter().enumerate() {
        for (_, factor) in factors(rotation) {
            let mut random = Random::new((factor * zones) as u64 + 1);
            let mut members = spread(0..20, zones);
            let mut ring = Ring::bootstrap(CLUSTER, members.clone(), 256, factor as u32).unwrap();
            for _ in 0..5 {
                let index = random.below(members.len());
                members[index].weight = 1 + (members[index].weight + 1) % 4;
                tally.change_within(RATIO_MAX_WEIGHTS, &mut ring, members.clone());
            }
        }
    }
    tally.assert_total_ratio("weights change", 1.05);
}

#[test]
fn replacing_a_member_moves_only_its_replicas() {
    for factor in FACTORS {
        for zones in [0, 2, 3, 4, 5, 7] {
            for size in [8, 33] {
                let mut members = spread(0..size, zones);
                let old = Ring::bootstrap(CLUSTER, members.clone(), 256, factor as u32).unwrap();
                let leaver = members[5].id.clone();
                members[5].id = member(99, 0, 1).id;
                let new = old.with_members(members).unwrap();
                let count = replica_sets(&old)
                    .iter()
                    .flatten()
                    .filter(|id| **id == leaver)
                    .count();
                assert_eq!(
                    moves(&old, &new),
                    count,
                    "{size} members, {zones} zones, N={factor}"
                );
            }
        }
    }
}

/// Visits every way to assign `remaining` more tokens so that each member ends up with one or two.
fn for_each_assignment(
    owners: &mut Vec<u16>,
    members: u16,
    remaining: usize,
    visit: &mut impl FnMut(&[u16]),
) {
    let count = |owners: &[u16], member: u16| owners.iter().filter(|owner| **owner == member).count();
    if remaining == 0 {
        if (0..members).all(|member| count(owners, member) > 0) {
            visit(owners);
        }
        return;
    }
    for member in 0..members {
        if count(owners, member) < 2 {
            owners.push(member);
            for_each_assignment(owners, members, remaining - 1, visit);
            owners.pop();
        }
    }
}

#[test]
fn lower_bound_on_moves_is_unattainable_when_a_zone_becomes_full() {
    let mut members = spread(0..4, 4);
    let old = Ring::bootstrap(CLUSTER, members.clone(), 8, 3).unwrap();
    members.extend(spread(4..=4, 4));
    let (mut deviation_min, mut ratio_min, mut rings) = (f64::MAX, f64::MAX, 0);
    for_each_assignment(&mut Vec::new(), 5, 8, &mut |owners| {
        let parts = RingParts {
            cluster_id: CLUSTER,
            epoch: 2,
            factor: 3,
            members: members.clone(),
            owners: owners.to_vec(),
        };
        let new = Ring::new(parts).unwrap();
        let targets = targets(&new);
        let square = |(load, target): (usize, f64)| (load as f64 - target).powi(2);
        let deviation: f64 = loads(&new).into_values().zip(targets).map(square).sum();
        if deviation > deviation_min + 1e-6 {
            return;
        }
        if deviation < deviation_min - 1e-6 {
            (deviation_min, ratio_min, rings) = (deviation, f64::MAX, 0);
        }
        let ratio = moves(&old, &new) as f64 / least_moves(&old, &new) as f64;
        ratio_min = ratio_min.min(ratio);
        rings += 1;
    });
    println!("{rings} optimally balanced rings; lowest ratio of actual to minimum moves: {ratio_min:.3}");
    assert!(ratio_min > RATIO_MAX);
}
