//! Tests of key placement during a ring transition, of pulling partitions, and of handing off stray data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dynamo_core::membership::RingVersion;
use dynamo_core::ring::{DesiredRing, Member, Placement, PlanError, Ring, plan};
use dynamo_core::transition::{
    FencingError, Layouts, LocalProgress, RingSync, Step, StepMark, Transition, UnownedPartitions,
};
use dynamo_core::types::{ClusterId, Incarnation, KeyHash, MemberId, PartitionId, Zone};

use super::model::name;

const INCARNATION: Incarnation = Incarnation { generation: 1, id: 9 };

fn member(index: usize) -> Member {
    Member {
        id: name(index),
        zone: Zone::new("").unwrap(),
        weight: 1,
    }
}

fn initial_ring(count: usize) -> Ring {
    Ring::bootstrap(ClusterId([7; 16]), (0..count).map(member).collect(), 32, 3).unwrap()
}

fn target(members: &[usize]) -> DesiredRing {
    DesiredRing {
        members: members.iter().map(|index| member(*index)).collect(),
        partitions: 32,
        ..DesiredRing::default()
    }
}

/// Returns the transition state and layouts of `me` after a ring with `members` was proposed.
fn proposed(me: usize, base: &Ring, members: &[usize], dead: &[usize]) -> (Transition, Layouts) {
    let base = Arc::new(base.clone());
    let mut transition = Transition::new(name(me), INCARNATION, Arc::clone(&base), false);
    let planned = plan(&Placement::new(base), 2, &target(members)).unwrap();
    let dead = dead.iter().map(|index| name(*index)).collect();
    let proposer = (0..8)
        .find(|index| transition.base().index_of(&name(*index)).is_some())
        .unwrap();
    let mut announcer = Transition::new(name(proposer), INCARNATION, Arc::clone(transition.base()), false);
    announcer.propose(planned.ring, dead).unwrap();
    transition.merge(announcer.to_state());
    let layouts = Layouts::from_transition(&transition, None);
    (transition, layouts)
}

fn hash(ring: &Ring, partition: u32) -> KeyHash {
    KeyHash(*ring.range(PartitionId(partition)).start())
}

fn holders(placement: &Placement, hash: KeyHash) -> BTreeSet<MemberId> {
    let members = placement.ring().members();
    let primaries = placement.primaries_of(hash).iter();
    primaries
        .map(|index| members[usize::from(*index)].id.clone())
        .collect()
}

#[test]
fn member_or_joiner_that_missed_its_removal_leaves_although_it_is_added_again() {
    let (_, before) = proposed(4, &initial_ring(4), &[0, 1, 2, 3, 4, 5], &[]);
    let base = plan(before.base(), 3, &target(&[0, 1, 2, 5])).unwrap().ring;
    let mut transition = Transition::new(name(0), INCARNATION, Arc::clone(&base), false);
    let next = plan(&Placement::new(base), 4, &target(&[0, 1, 2, 3, 4, 5, 6])).unwrap();
    transition.propose(next.ring, BTreeSet::new()).unwrap();
    let after = Layouts::from_transition(&transition, None);
    let leavers = (0..7).filter(|index| after.has_left(Some(&before), &name(*index), &transition));
    assert_eq!(leavers.collect::<Vec<_>>(), [3, 4]);
}

#[test]
fn slots_cover_both_preference_lists_with_base_nodes_first() {
    let base = initial_ring(4);
    let (_, layouts) = proposed(0, &base, &[0, 1, 2, 3, 4, 5], &[]);
    let mut moved = 0;
    for partition in 0..32 {
        let hash = hash(&base, partition);
        let (old, new) = (
            holders(layouts.base(), hash),
            holders(layouts.next().unwrap(), hash),
        );
        let slots = layouts.slots(hash, 3);
        assert_eq!(slots.len(), 3);
        assert!(slots.iter().all(|slot| old.contains(&slot.members[0])));
        let all: BTreeSet<MemberId> = slots.into_iter().flat_map(|slot| slot.members).collect();
        assert_eq!(all, old.union(&new).cloned().collect());
        moved += new.difference(&old).count();
        for member in 0..6 {
            assert_eq!(
                layouts.is_primary(hash, &name(member)),
                all.contains(&name(member))
            );
        }
    }
    assert!(moved > 0);
}

#[test]
fn new_replica_pulls_each_partition_from_its_predecessor() {
    let base = initial_ring(4);
    let (_, layouts) = proposed(4, &base, &[0, 1, 2, 3, 4], &[]);
    let mut sync = RingSync::new(&layouts, &name(4)).unwrap();
    let gained: BTreeSet<PartitionId> = (0..32)
        .map(PartitionId)
        .filter(|partition| layouts.is_primary(hash(&base, partition.0), &name(4)))
        .collect();
    assert_eq!(sync.pending_partitions().collect::<BTreeSet<_>>(), gained);
    let none_reachable = |_: &MemberId| false;
    assert_eq!(sync.next(&none_reachable, 5), None);
    let mut random = 1u64;
    let mut exchanges = 0;
    while !sync.is_done() {
        random = random.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(1);
        let (partition, source) = sync.next(&|_| true, random).unwrap();
        assert!(holders(layouts.base(), hash(&base, partition.0)).contains(&source));
        // An incomplete exchange is retried.
        let complete = !random.is_multiple_of(3);
        sync.on_exchange_ended(partition, &source, complete);
        exchanges += usize::from(complete);
    }
    assert!(exchanges >= gained.len());
    assert_eq!(
        (sync.progress().partitions, sync.progress().done),
        (gained.len(), gained.len())
    );
    // A member that gains no partitions pulls nothing, except for buckets with fewer replicas than the ring's
    // factor.
    let stays = RingSync::new(&layouts, &name(0)).unwrap();
    assert!(
        stays
            .pending_partitions()
            .all(|partition| layouts.is_primary(hash(&base, partition.0), &name(0)))
    );
}

#[test]
fn skipping_promotions_leaves_exactly_the_partitions_that_a_member_gains() {
    let base = initial_ring(5);
    let (_, layouts) = proposed(5, &base, &[0, 1, 2, 3], &[]);
    let mut has_skipped = false;
    for member in (0..4).map(name) {
        let mut sync = RingSync::new(&layouts, &member).unwrap();
        has_skipped |= sync.skip_promotions();
        let is_gained = |partition: &PartitionId| {
            let hash = hash(&base, partition.0);
            layouts.is_primary(hash, &member) && !holders(layouts.base(), hash).contains(&member)
        };
        let gained: Vec<PartitionId> = (0..32).map(PartitionId).filter(is_gained).collect();
        assert!(!gained.is_empty());
        assert_eq!(sync.pending_partitions().collect::<Vec<_>>(), gained);
    }
    assert!(has_skipped);
}

#[test]
fn unreadable_source_is_replaced_by_all_other_replicas_but_only_once() {
    let base = initial_ring(4);
    let (_, layouts) = proposed(4, &base, &[0, 1, 2, 3, 4], &[]);
    let mut sync = RingSync::new(&layouts, &name(4)).unwrap();
    let (partition, unreadable) = sync.next(&|_| true, 0).unwrap();
    sync.on_exchange_ended(partition, &unreadable, false);
    sync.avoid_source(&layouts, &name(4), partition, &unreadable);
    let mut expected = holders(layouts.base(), hash(&base, partition.0));
    expected.retain(|member| *member != unreadable);
    let mut sources = Vec::new();
    while sync.pending_partitions().next() == Some(partition) {
        let (_, source) = sync.next(&|_| true, 0).unwrap();
        sync.avoid_source(&layouts, &name(4), partition, &source);
        sync.on_exchange_ended(partition, &source, true);
        sources.push(source);
    }
    assert!(sources.len() == 2 && expected.iter().all(|member| sources.contains(member)));
}

#[test]
fn new_replica_pulls_from_all_survivors_if_its_predecessor_is_dead() {
    let base = initial_ring(4);
    let (_, layouts) = proposed(4, &base, &[0, 1, 2, 4], &[3]);
    let mut sync = RingSync::new(&layouts, &name(4)).unwrap();
    let mut sources: BTreeMap<PartitionId, BTreeSet<MemberId>> = BTreeMap::new();
    while let Some((partition, source)) = sync.next(&|_| true, 7) {
        sources.entry(partition).or_default().insert(source.clone());
        sync.on_exchange_ended(partition, &source, true);
    }
    assert!(sync.is_done() && !sources.is_empty());
    for (partition, sources) in sources {
        let mut old = holders(layouts.base(), hash(&base, partition.0));
        assert!(!sources.contains(&name(3)), "a dead member is no source");
        if old.remove(&name(3)) {
            assert_eq!(sources, old, "{partition:?}");
        }
    }
}

#[test]
fn dead_predecessors_data_is_also_pulled_from_superseded_ring_replicas() {
    let base = initial_ring(4);
    let placement = Placement::new(Arc::new(base.clone()));
    let mut announcer = Transition::new(name(0), INCARNATION, Arc::new(base.clone()), false);
    let with_four = plan(&placement, 2, &target(&[0, 1, 2, 3, 4])).unwrap();
    announcer.propose(with_four.ring, BTreeSet::new()).unwrap();
    let superseded = Layouts::from_transition(&announcer, None);
    let with_five = plan(&placement, 3, &target(&[0, 1, 2, 5])).unwrap();
    announcer.propose(with_five.ring, [name(3)].into()).unwrap();
    for known_to_all in [false, true] {
        let mut local = Transition::new(name(5), INCARNATION, Arc::new(base.clone()), false);
        local.merge(announcer.to_state());
        let ring = local.newest();
        for member in (0..6).filter(|_| known_to_all).map(name) {
            local.incarnations(&member, INCARNATION);
            let incarnation = INCARNATION;
            let step = Step::Known;
            local.record_step_mark(StepMark {
                ring,
                member,
                incarnation,
                step,
            });
        }
        let layouts = Layouts::from_transition(&local, None);
        assert_eq!(layouts.written().count(), if known_to_all { 2 } else { 3 });
        let mut sync = RingSync::new(&layouts, &name(5)).unwrap();
        let mut pulls_from_four = 0;
        while let Some((partition, source)) = sync.next(&|_| true, 7) {
            let hash = hash(&base, partition.0);
            let was_holder = holders(superseded.next().unwrap(), hash).contains(&source);
            assert!(
                holders(layouts.base(), hash).contains(&source) || was_holder,
                "{source}"
            );
            if source == name(4) {
                pulls_from_four += 1;
                assert!(holders(layouts.base(), hash).contains(&name(3)), "{partition:?}");
                assert!(layouts.is_pull_source(partition, &source));
            }
            sync.on_exchange_ended(partition, &source, true);
        }
        assert!(pulls_from_four > 0 && sync.is_done());
    }
}

/// The base ring took effect although it lists a dead member. That member's partitions are pulled from the
/// members it replaced, which keep the data until then. This applies even if the member has returned and is
/// no longer considered dead.
#[test]
fn data_of_replica_that_died_mid_transition_is_pulled_from_prior_owners() {
    let before = initial_ring(4);
    let (mut local, layouts) = proposed(5, &before, &[0, 1, 2, 4], &[]);
    let next = Arc::clone(layouts.next().unwrap().ring());
    (0..8).for_each(|member| local.incarnations(&name(member), INCARNATION));
    for (step, member) in Step::ALL
        .into_iter()
        .flat_map(|step| (0..5).map(move |member| (step, name(member))))
    {
        let is_dead = step == Step::Reading && member == name(4);
        local.record_step_mark(StepMark {
            ring: RingVersion::from(next.as_ref()),
            member: if is_dead { name(7) } else { member },
            incarnation: INCARNATION,
            step,
        });
    }
    assert_eq!(local.base().epoch(), 1, "it is waited for");
    let mut announcer = Transition::new(name(0), INCARNATION, Arc::new(before.clone()), false);
    announcer.merge(local.to_state());
    (0..8).for_each(|member| announcer.incarnations(&name(member), INCARNATION));
    assert!(
        announcer.declare_dead(&[name(4)].into()),
        "{:?}",
        announcer.pending_step()
    );
    local.merge(announcer.to_state());
    assert_eq!((local.base().epoch(), local.next()), (2, None));
    let serving = Layouts::from_transition(&local, None);
    let held_before = Placement::new(Arc::new(before.clone()));
    for has_returned in [false, true] {
        let mut changed = announcer.clone();
        let after = plan(serving.base(), 3, &target(&[0, 1, 2, 5])).unwrap().ring;
        let dead = if has_returned {
            BTreeSet::new()
        } else {
            [name(4)].into()
        };
        // The proposer's base ring is by now the one that lists the dead member.
        changed.propose(after, dead).unwrap();
        let mut local = local.clone();
        local.merge(changed.to_state());
        let layouts = Layouts::from_transition(&local, Some(&serving));
        let mut sync = RingSync::new(&layouts, &name(5)).unwrap();
        let mut sources: BTreeMap<PartitionId, BTreeSet<MemberId>> = BTreeMap::new();
        while let Some((partition, source)) = sync.next(&|_| true, 7) {
            assert!(layouts.is_pull_source(partition, &source));
            sources.entry(partition).or_default().insert(source.clone());
            sync.on_exchange_ended(partition, &source, true);
        }
        let mut pulls_from_leaver = 0;
        for (partition, sources) in sources {
            let hash = hash(&before, partition.0);
            if !holders(layouts.base(), hash).contains(&name(4)) {
                continue;
            }
            let mut all = holders(layouts.base(), hash);
            all.extend(holders(&held_before, hash));
            if !has_returned {
                all.remove(&name(4));
            }
            assert_eq!(sources, all, "{partition:?}");
            pulls_from_leaver += usize::from(sources.contains(&name(3)));
        }
        assert!(pulls_from_leaver > 0, "the replaced member is a source");
    }
}

#[test]
fn hints_go_to_the_live_members_of_the_owners_slot() {
    let base = initial_ring(4);
    let (_, layouts) = proposed(0, &base, &[0, 1, 2, 4], &[3]);
    for partition in 0..32 {
        let hash = hash(&base, partition);
        for owner in 0..6 {
            let targets = layouts.hint_targets(&name(owner), hash, Some(1));
            for first in &layouts.slots(hash, 1)[0].members {
                assert_eq!(targets.contains(first), *first != name(3));
            }
            let targets = layouts.hint_targets(&name(owner), hash, None);
            assert!(!targets.is_empty() && !targets.contains(&name(3)));
            let slot = layouts
                .slots(hash, 3)
                .into_iter()
                .find(|slot| slot.members.contains(&name(owner)));
            let alive = |member: &&MemberId| **member != name(3);
            let expected = slot.map(|slot| slot.members.iter().filter(alive).cloned().collect::<Vec<_>>());
            if let Some(expected) = expected.filter(|expected| !expected.is_empty()) {
                assert_eq!(targets, expected);
            } else {
                assert!(targets.len() >= 3, "an orphaned hint goes to all: {targets:?}");
            }
        }
    }
}

#[test]
fn sender_with_older_ring_is_outdated_after_the_known_step() {
    let base = initial_ring(3);
    let (mut transition, layouts) = proposed(0, &base, &[0, 1, 2, 3], &[]);
    let (old, new) = (RingVersion::from(&base), transition.newest());
    assert!(!layouts.is_behind(old));
    let unmarked = LocalProgress {
        unmarked: Some(new),
        ..LocalProgress::default()
    };
    let mark = transition.next_step_mark(unmarked).unwrap();
    assert_eq!(mark.step, Step::Known);
    transition.record_step_mark(mark);
    let layouts = Layouts::from_transition(&transition, Some(&layouts));
    assert!(layouts.is_behind(old) && !layouts.is_behind(new));
}

#[test]
fn strays_are_erased_only_after_all_owners_confirm_under_current_ring() {
    let base = initial_ring(4);
    let (transition, _) = proposed(0, &base, &[0, 1, 2, 3], &[]);
    let layouts = Layouts::from_transition(&transition, None);
    let version = RingVersion::from(layouts.base().ring().as_ref());
    let all = || (0..32).map(PartitionId);
    let held = |partition: &PartitionId| layouts.is_primary(hash(&base, partition.0), &name(0));
    let mut strays = UnownedPartitions::default();
    strays.reset(&layouts, &name(0), all());
    assert_eq!(strays.count(), all().filter(|partition| !held(partition)).count());
    assert!(strays.count() > 0 && strays.erasable(&layouts).is_none());
    let (partition, owner) = strays.next(&layouts, &|_| true, 3).unwrap();
    strays.on_exchange_ended(version, partition, &owner, true);
    let mut owners = BTreeSet::from([owner]);
    while strays.erasable(&layouts).is_none() {
        let (next, owner) = strays.next(&layouts, &|_| true, 3).unwrap();
        // An exchange under another ring version does not count.
        let counts = owners.len() > 1;
        let reported_version = RingVersion {
            epoch: u64::from(counts),
            ..version
        };
        strays.on_exchange_ended(
            if counts { version } else { reported_version },
            next,
            &owner,
            true,
        );
        if next == partition && counts {
            owners.insert(owner);
        } else if next == partition {
            owners.insert(name(7));
        }
    }
    let safe = strays.erasable(&layouts).unwrap();
    assert!(!held(&safe));
    strays.on_erased(safe);
    assert!(!strays.contains(safe));
}

/// This applies even if the dead members return and confirm that they have the data, because no node will
/// read it from them.
#[test]
fn strays_are_not_erased_on_confirmation_from_dead_members() {
    let base = initial_ring(4);
    let alive = Layouts::from_transition(&proposed(0, &base, &[0, 1, 2, 4], &[]).0, None);
    let dead = Layouts::from_transition(&proposed(0, &base, &[0, 1, 2, 4], &[3]).0, None);
    let version = RingVersion::from(&base);
    let mut strays = UnownedPartitions::default();
    strays.reset(&alive, &name(0), (0..32).map(PartitionId));
    let count = strays.count();
    let mut confirmed_earlier = strays.clone();
    while let Some((partition, owner)) = confirmed_earlier.next(&alive, &|_| true, 3) {
        confirmed_earlier.on_exchange_ended(version, partition, &owner, true);
    }
    while let Some((partition, owner)) = strays.next(&dead, &|_| true, 3) {
        assert!(owner != name(3));
        strays.on_exchange_ended(version, partition, &owner, true);
    }
    assert!(confirmed_earlier.erasable(&alive).is_some());
    for mut strays in [confirmed_earlier, strays] {
        assert_eq!(strays.count(), count);
        while let Some(partition) = strays.erasable(&dead) {
            assert!(!holders(dead.base(), hash(&base, partition.0)).contains(&name(3)));
            strays.on_erased(partition);
        }
        assert!(
            strays.count() > 0 && strays.count() <= count,
            "{}",
            strays.count()
        );
    }
}

#[test]
fn non_member_accepts_writes_only_for_a_ring_that_may_include_it() {
    let base = initial_ring(4);
    let (epoch, version) = (base.epoch(), RingVersion::from(&base));
    let (proposer, _) = proposed(0, &base, &[0, 1, 2, 3, 4], &[]);
    let next = proposer.newest();
    let outside = |node| Transition::new(name(node), INCARNATION, Arc::new(base.clone()), false);
    let (mut joiner, mut other) = (outside(4), outside(5));
    assert!(
        !joiner.should_accept_early_write(&name(0), epoch, version),
        "it is late"
    );
    assert!(joiner.should_accept_early_write(&name(0), epoch, next));
    assert!(joiner.should_accept_early_write(&name(9), next.epoch, next));
    assert!(
        !joiner.should_accept_early_write(&name(9), epoch, next),
        "of no member"
    );
    assert!(!joiner.should_accept_early_write(&name(0), epoch - 1, next));
    joiner.merge(proposer.to_state());
    other.merge(proposer.to_state());
    assert!(joiner.should_accept_early_write(&name(0), epoch, next));
    assert!(!other.should_accept_early_write(&name(0), epoch, next));
    assert!(!other.should_accept_early_write(&name(0), next.epoch, next));
}

#[test]
fn plan_reports_moves_and_rejects_invalid_targets() {
    let base = Placement::new(Arc::new(initial_ring(4)));
    let same = plan(&base, 2, &target(&[3, 2, 1, 0])).unwrap();
    assert_eq!((same.moves, same.ring.epoch()), (0, 2));
    assert_eq!(same.ring.owners(), base.ring().owners());

    let more = plan(&base, 2, &target(&[0, 1, 2, 3, 4])).unwrap();
    assert!(more.moves >= more.moves_min && more.moves_min > 0);
    assert_eq!(more.shares[&name(4)].incoming, more.shares[&name(4)].partitions.1);
    let gained: u32 = more.shares.values().map(|share| share.incoming).sum();
    assert_eq!(gained, more.moves);

    let doubled = plan(
        &base,
        2,
        &DesiredRing {
            partitions: 64,
            ..target(&[0, 1, 2, 3])
        },
    )
    .unwrap();
    assert_eq!((doubled.moves, doubled.ring.partitions()), (0, 64));
    let doubled = Placement::new(doubled.ring);
    for key in 0..1000u64 {
        let hash = KeyHash(key.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        assert_eq!(doubled.primaries_of(hash), base.primaries_of(hash));
    }

    let mut replaced = target(&[0, 1, 2, 9]);
    replaced.replaces = [(name(9), name(3))].into();
    let replaced = plan(&base, 2, &replaced).unwrap();
    let gained: Vec<_> = replaced
        .shares
        .iter()
        .filter(|(_, share)| share.incoming > 0)
        .collect();
    assert_eq!(gained.len(), 1, "{gained:?}");
    assert_eq!(
        replaced.shares[&name(9)].partitions.1,
        replaced.shares[&name(3)].partitions.0
    );

    let error_of = |target: DesiredRing| plan(&base, 2, &target).unwrap_err();
    assert!(matches!(error_of(target(&[0, 1])), PlanError::Ring(_)));
    assert!(matches!(
        error_of(DesiredRing {
            partitions: 128,
            ..target(&[0, 1, 2, 3])
        }),
        PlanError::Partitions { .. }
    ));
    assert_eq!(
        error_of(DesiredRing {
            partitions: 64,
            ..target(&[0, 1, 2])
        }),
        PlanError::TwoChanges
    );
    let mut stays = target(&[0, 1, 2, 3, 4]);
    stays.replaces = [(name(4), name(3))].into();
    assert!(matches!(error_of(stays), PlanError::Replaces { .. }));
    let mut heavier = target(&[0, 1, 2, 4]);
    heavier.members[3].weight = 2;
    heavier.replaces = [(name(4), name(3))].into();
    assert!(matches!(error_of(heavier), PlanError::Unequal { .. }));
}

#[test]
fn removed_member_is_fenced_unless_it_has_a_newer_ring() {
    let base = Arc::new(initial_ring(4));
    let second = plan(&Placement::new(base), 2, &target(&[0, 1, 2])).unwrap().ring;
    let serving = Transition::new(name(0), INCARNATION, second, false);
    let layouts = Layouts::from_transition(&serving, None);
    for (sender, base, reads, expected) in [
        (0, 2, 2, Ok(())),
        (3, 0, 0, Err(FencingError::NotAMember)),
        (3, 1, 1, Err(FencingError::NotAMember)),
        (3, 2, 2, Err(FencingError::NotAMember)),
        (3, 3, 3, Ok(())),
        (1, 1, 1, Err(FencingError::Retired)),
        // The sender also writes to the ring that has become the base.
        (1, 1, 2, Ok(())),
    ] {
        assert_eq!(
            layouts.check_sender(&name(sender), base, reads),
            expected,
            "{sender} {base} {reads}"
        );
    }
    // A member that was declared dead is rejected even while the ring still lists it.
    let (_, layouts) = proposed(0, &initial_ring(4), &[0, 1, 2], &[3]);
    assert_eq!(
        layouts.check_sender(&name(3), 1, 1),
        Err(FencingError::NotAMember)
    );
    assert_eq!(layouts.check_sender(&name(2), 1, 1), Ok(()));
}
