//! Tests of the individual ring transition rules.

use std::collections::BTreeSet;
use std::sync::Arc;

use dynamo_core::ring::Ring;
use dynamo_core::transition::{
    FencingError, Layouts, LocalProgress, NextRings, ProposeRejected, RETAINED_RINGS_MAX, Step, SyncProgress,
    Transition, TransitionState,
};
use dynamo_core::types::{Incarnation, MemberId};

use super::model::{name, ring};

const OLD: [usize; 3] = [0, 1, 2];
const NEW: [usize; 3] = [1, 2, 3];

fn incarnation(generation: u32) -> Incarnation {
    Incarnation { generation, id: 9 }
}

/// Returns the progress of a node that has no requests in flight and has all its data.
fn ready(transition: &Transition) -> LocalProgress {
    LocalProgress {
        oldest: None,
        synced: Some(transition.newest()),
        unmarked: Some(transition.newest()),
    }
}

/// Members 0 to 3, of which the first three are in the initial ring.
struct Cluster(Vec<Transition>);

impl Cluster {
    fn new() -> Self {
        let first = Arc::new(ring(1, &OLD));
        let member = |me: usize| {
            let mut transition = Transition::new(name(me), incarnation(1), Arc::clone(&first), false);
            (0..4).for_each(|other| transition.incarnations(&name(other), incarnation(1)));
            transition
        };
        Self((0..4).map(member).collect())
    }

    /// Like [`new`](Self::new), but the next ring has been proposed and gossiped to all members.
    fn proposed() -> Self {
        let mut cluster = Self::new();
        cluster.propose(0, &NEW).unwrap();
        cluster.gossip();
        cluster
    }

    fn propose(&mut self, at: usize, members: &[usize]) -> Result<(), ProposeRejected> {
        let epoch = self.0[at].newest().epoch + 1;
        self.0[at].propose(Arc::new(ring(epoch, members)), BTreeSet::new())
    }

    fn gossip(&mut self) {
        for _ in 0..2 {
            for from in 0..self.0.len() {
                let state = self.0[from].to_state();
                self.0.iter_mut().for_each(|member| member.merge(state.clone()));
            }
        }
    }

    /// Records the next mark of member `at` if one is due, and returns its step.
    fn step(&mut self, at: usize) -> Option<Step> {
        let member = &mut self.0[at];
        let mark = member.next_step_mark(ready(member))?;
        member.record_step_mark(mark.clone());
        Some(mark.step)
    }

    /// Has every member record the mark for `step`, then gossips.
    fn step_all(&mut self, step: Step) {
        for member in 0..self.0.len() {
            assert_eq!(self.step(member), Some(step), "{member}");
        }
        self.gossip();
    }

    fn epochs(&self, at: usize) -> (Vec<u64>, Option<u64>) {
        let member = &self.0[at];
        let epoch = |ring: &Arc<Ring>| ring.epoch();
        (
            member.write_rings().map(epoch).collect(),
            member.read_ring().map(epoch),
        )
    }
}

#[test]
fn each_step_waits_for_all_members_to_finish_the_previous_step() {
    let mut cluster = Cluster::proposed();
    assert_eq!(cluster.epochs(0), (vec![1, 2], Some(1)));
    for step in [Step::Known, Step::Synced] {
        for member in 0..4 {
            assert!(step == Step::Synced || !cluster.0[member].can_sync());
            assert_eq!(cluster.step(member), Some(step));
            assert_eq!(cluster.step(member), None, "other members lag");
        }
        cluster.gossip();
        assert!(cluster.0.iter().all(Transition::can_sync));
    }
    for member in 0..3 {
        assert_eq!(cluster.step(member), Some(Step::Reading));
        assert_eq!(cluster.epochs(member), (vec![1, 2], Some(2)));
    }
    cluster.gossip();
    let (step, waits_for) = cluster.0[0].pending_step().unwrap();
    assert_eq!((step, waits_for), (Step::Reading, vec![&name(3)]));
    assert_eq!(cluster.epochs(3), (vec![1, 2], Some(1)));

    assert_eq!(cluster.step(3), Some(Step::Reading));
    assert_eq!(
        cluster.epochs(3),
        (vec![2], Some(2)),
        "the last one retires the base"
    );
    cluster.gossip();
    for member in 0..4 {
        assert_eq!(cluster.epochs(member), (vec![2], Some(2)));
        assert_eq!(cluster.0[member].to_state().next_rings.marks, BTreeSet::new());
        assert_eq!(cluster.0[member].pending_step(), None);
    }
}

#[test]
fn known_step_waits_for_older_requests_and_gc_marks() {
    let mut cluster = Cluster::new();
    let before = cluster.0[0].newest();
    cluster.propose(0, &NEW).unwrap();
    let member = &cluster.0[0];
    let local = |oldest, unmarked| LocalProgress {
        oldest: Some(oldest),
        synced: None,
        unmarked: Some(unmarked),
    };
    let now = member.newest();
    assert_eq!(member.next_step_mark(local(before, now)), None);
    assert_eq!(
        member.next_step_mark(local(now, before)),
        None,
        "a record is marked for garbage collection"
    );
    assert_eq!(member.next_step_mark(local(now, now)).unwrap().step, Step::Known);
}

#[test]
fn synced_step_requires_a_sync_for_the_newest_ring() {
    let mut cluster = Cluster::proposed();
    cluster.step_all(Step::Known);
    let synced = Some(cluster.0[1].newest());
    cluster.propose(1, &[2, 3, 0]).unwrap();
    cluster.gossip();
    cluster.step_all(Step::Known);
    let due = |synced| {
        cluster.0[1].next_step_mark(LocalProgress {
            synced,
            ..ready(&cluster.0[1])
        })
    };
    assert_eq!(due(synced), None, "of the ring before");
    assert_eq!(due(Some(cluster.0[1].newest())).unwrap().step, Step::Synced);
}

#[test]
fn node_rejects_senders_that_use_a_retired_base_ring() {
    let mut cluster = Cluster::proposed();
    for step in [Step::Known, Step::Synced, Step::Reading] {
        cluster.step_all(step);
    }
    let lagging = Cluster::proposed();
    let admits = |member: &Transition, base, reads| {
        Layouts::from_transition(member, None).check_sender(&name(2), base, reads)
    };
    assert_eq!(admits(&cluster.0[0], 1, 1), Err(FencingError::Retired));
    // A sender that reads from the ring that has become the base also writes to it.
    assert_eq!(admits(&cluster.0[0], 1, 2), Ok(()));
    assert_eq!(admits(&cluster.0[0], 2, 2), Ok(()));
    assert_eq!(admits(&lagging.0[0], 1, 1), Ok(()));
    assert_eq!(admits(&lagging.0[0], 2, 2), Ok(()));
    // A lagging member learns the new base ring and all later proposals, whatever it missed.
    cluster.propose(3, &OLD).unwrap();
    let mut member = lagging.0[2].clone();
    member.merge(cluster.0[3].to_state());
    assert_eq!((member.base().epoch(), member.newest().epoch), (2, 3));
    member.merge(lagging.0[1].to_state());
    assert_eq!(
        (member.base().epoch(), member.newest().epoch),
        (2, 3),
        "the larger base wins"
    );
}

#[test]
fn superseded_ring_receives_writes_until_all_members_know_the_new_one() {
    let mut cluster = Cluster::proposed();
    for step in [Step::Known, Step::Synced] {
        cluster.step_all(step);
    }
    assert_eq!(cluster.step(0), Some(Step::Reading));
    cluster.propose(1, &[0, 1, 3]).unwrap();
    assert_eq!(cluster.epochs(1), (vec![1, 2, 3], Some(1)));
    cluster.gossip();
    assert_eq!(
        cluster.epochs(0),
        (vec![1, 2, 3], Some(1)),
        "reads revert to the base ring"
    );
    assert_eq!(
        cluster.step(2),
        Some(Step::Known),
        "no member reads from the superseded ring"
    );
    cluster.gossip();
    assert_eq!(cluster.epochs(3), (vec![1, 2, 3], Some(1)));
    for member in [0, 1, 3] {
        assert_eq!(cluster.step(member), Some(Step::Known));
    }
    cluster.gossip();
    assert_eq!(cluster.epochs(3), (vec![1, 3], Some(1)));
    for step in [Step::Synced, Step::Reading] {
        cluster.step_all(step);
    }
    assert!((0..4).all(|member| cluster.epochs(member) == (vec![3], Some(3))));
}

#[test]
fn propose_rejects_ineligible_members_and_stale_or_excess_proposals() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.propose(3, &NEW), Err(ProposeRejected::NotAMember));
    let stale = cluster.0[0].propose(Arc::new(ring(3, &NEW)), BTreeSet::new());
    assert_eq!(
        stale,
        Err(ProposeRejected::Stale {
            expected: 2,
            newest: 1
        })
    );
    cluster.propose(0, &NEW).unwrap();
    cluster.gossip();
    cluster.propose(3, &OLD).unwrap();
    cluster.propose(3, &NEW).unwrap();
    assert_eq!(cluster.propose(3, &OLD), Err(ProposeRejected::TooMany));
    cluster.gossip();
    cluster.step_all(Step::Known);
    cluster.propose(3, &OLD).unwrap();
    cluster.gossip();
    for step in [Step::Known, Step::Synced] {
        cluster.step_all(step);
    }
    let epoch = cluster.0[1].newest().epoch;
    assert_eq!(cluster.step(1), Some(Step::Reading));
    assert_eq!(cluster.propose(1, &NEW), Err(ProposeRejected::Reading(epoch)));
}

#[test]
fn marks_of_a_previous_incarnation_do_not_count() {
    let mut cluster = Cluster::proposed();
    for step in [Step::Known, Step::Synced] {
        cluster.step_all(step);
    }
    cluster.0[0].incarnations(&name(3), incarnation(2));
    assert!(!cluster.0[0].can_sync());
    assert_eq!(cluster.0[0].pending_step(), Some((Step::Known, vec![&name(3)])));
    assert_eq!(cluster.step(0), None);
    // The new incarnation records its marks again.
    let state = cluster.0[0].to_state();
    let mut restarted = Transition::new(name(3), incarnation(2), Arc::clone(cluster.0[0].base()), false);
    (0..3).for_each(|other| restarted.incarnations(&name(other), incarnation(1)));
    restarted.merge(state);
    for step in [Step::Known, Step::Synced] {
        let mark = restarted.next_step_mark(ready(&restarted)).unwrap();
        assert_eq!(mark.step, step);
        restarted.record_step_mark(mark);
    }
    cluster.0[0].merge(restarted.to_state());
    assert_eq!(cluster.step(0), Some(Step::Reading));
}

#[test]
fn emptied_member_contacts_all_members_before_reading_or_proposing() {
    let mut cluster = Cluster::proposed();
    for step in [Step::Known, Step::Synced] {
        cluster.step_all(step);
    }
    let mut emptied = Transition::new(name(3), incarnation(2), Arc::clone(cluster.0[0].base()), true);
    assert_eq!(
        emptied.read_ring().map(|ring| ring.epoch()),
        Some(1),
        "nothing is proposed as far as it knows"
    );
    (0..3).for_each(|other| emptied.incarnations(&name(other), incarnation(1)));
    emptied.merge(cluster.0[0].to_state());
    assert_eq!(emptied.read_ring(), None);
    for step in [Step::Known, Step::Synced] {
        let mark = emptied.next_step_mark(ready(&emptied)).unwrap();
        assert_eq!(mark.step, step);
        emptied.record_step_mark(mark);
    }
    let next = Arc::new(ring(3, &OLD));
    for other in 0..3 {
        assert_eq!(emptied.next_step_mark(ready(&emptied)), None);
        assert_eq!(emptied.read_ring(), None);
        assert_eq!(
            emptied.propose(Arc::clone(&next), BTreeSet::new()),
            Err(ProposeRejected::IncompleteState)
        );
        let not_awaited: BTreeSet<_> = (other + 1..3).map(name).collect();
        assert_eq!(
            emptied.clone().propose(Arc::clone(&next), not_awaited),
            Err(ProposeRejected::IncompleteState),
            "another member is still uncontacted"
        );
        emptied.on_response_from(&name(other));
    }
    assert!(emptied.is_state_complete());
    assert_eq!(emptied.read_ring().map(|ring| ring.epoch()), Some(1));
    assert_eq!(
        emptied.next_step_mark(ready(&emptied)).unwrap().step,
        Step::Reading
    );
}

/// All members have recorded the `reading` mark, but only member 0 has received all the marks when member 3
/// loses its disk. No ring that member 3 then learns of lists it.
#[test]
fn store_outside_all_rings_is_untrusted_until_it_contacts_all_members() {
    let mut cluster = Cluster::proposed();
    for step in Step::ALL {
        cluster.step_all(step);
    }
    let (first, state) = (Arc::new(ring(1, &OLD)), cluster.0[0].to_state());
    assert_eq!(state.base.epoch(), 2);
    let mut emptied = Transition::new(name(3), incarnation(2), first, true);
    (0..3).for_each(|other| emptied.incarnations(&name(other), incarnation(1)));
    assert!(!emptied.can_be_trusted(None), "the store must stay suspect");
    let mut updated = emptied.clone();
    updated.merge(state);
    assert_eq!(updated.base().epoch(), 2);
    assert!(updated.lists(&name(3)) && !updated.is_state_complete());
    (0..2).for_each(|other| emptied.on_response_from(&name(other)));
    assert!(!emptied.can_be_trusted(None));
    emptied.on_response_from(&name(2));
    assert!(emptied.can_be_trusted(None), "no peer has a newer ring");
}

#[test]
fn suspect_store_is_trusted_only_after_syncing_for_the_newest_ring() {
    let mut cluster = Cluster::proposed();
    let mut emptied = Transition::new(name(3), incarnation(2), Arc::clone(cluster.0[0].base()), true);
    emptied.merge(cluster.0[0].to_state());
    let newest = emptied.newest();
    assert!(
        !emptied.can_be_trusted(Some(newest)),
        "some members are uncontacted"
    );
    (0..3).for_each(|other| emptied.on_response_from(&name(other)));
    assert!(emptied.can_be_trusted(Some(newest)));
    assert!(!emptied.can_be_trusted(None), "nothing was pulled");
    cluster.propose(0, &NEW).unwrap();
    emptied.merge(cluster.0[0].to_state());
    assert!(!emptied.can_be_trusted(Some(newest)), "there is a newer one");
    // With no transition in progress, a member of the base ring can recover its partitions regardless of
    // which members are unreachable.
    let alone = Transition::new(name(0), incarnation(2), Arc::clone(cluster.0[0].base()), true);
    assert!(!alone.is_state_complete() && alone.can_be_trusted(None));
}

/// A member that receives its first ring has incomplete transition state until all its peers have responded.
/// A proposal does not wait for the peers that it declares dead. Otherwise a member that dies before
/// contacting any peer could never be replaced.
#[test]
fn never_contacted_member_can_be_declared_dead() {
    let mut member = Transition::new(name(1), incarnation(1), Arc::new(ring(1, &OLD)), true);
    member.on_response_from(&name(2));
    let next = Arc::new(ring(2, &NEW));
    let result = member.propose(Arc::clone(&next), BTreeSet::new());
    assert_eq!(result, Err(ProposeRejected::IncompleteState));
    member.propose(next, [name(0)].into()).unwrap();
    assert_eq!(
        member.awaited_members(),
        [&name(3)],
        "members of the next ring must be contacted too"
    );
}

#[test]
fn transition_does_not_wait_for_dead_members() {
    let mut cluster = Cluster::new();
    let dead: BTreeSet<MemberId> = [name(0)].into();
    cluster.0[1].propose(Arc::new(ring(2, &NEW)), dead).unwrap();
    cluster.0.remove(0);
    cluster.gossip();
    for step in [Step::Known, Step::Synced, Step::Reading] {
        cluster.step_all(step);
    }
    assert!((0..3).all(|member| cluster.epochs(member) == (vec![2], Some(2))));
}

/// There is no estimate until enough partitions are done.
#[test]
fn remaining_time_is_extrapolated_from_sync_progress() {
    let at = |done| SyncProgress {
        partitions: 200,
        done,
        copied: done,
    };
    assert_eq!(
        SyncProgress {
            copied: 100,
            ..at(20)
        }
        .remaining_ms(9000),
        Some(9000)
    );
    assert_eq!(
        SyncProgress {
            copied: 200,
            ..at(190)
        }
        .remaining_ms(9000),
        Some(45)
    );
    assert_eq!(at(0).remaining_ms(60_000), None);
    assert_eq!(at(9).remaining_ms(60_000), None);
    assert_eq!(at(10).remaining_ms(1000), Some(19_000));
    assert_eq!(at(150).remaining_ms(9000), Some(3000));
    assert_eq!(at(200).remaining_ms(9000), Some(0));
    assert_eq!(SyncProgress::default().remaining_ms(5), Some(0));
}

/// Otherwise the member could never be declared dead, and writes would go to the earlier rings forever.
#[test]
fn member_can_be_declared_dead_at_the_proposal_limit() {
    let mut cluster = Cluster::new();
    for members in [&NEW, &OLD, &NEW] {
        cluster.propose(1, members).unwrap();
    }
    assert_eq!(cluster.propose(1, &OLD), Err(ProposeRejected::TooMany));
    let dead: BTreeSet<MemberId> = [name(0)].into();
    let without = |cluster: &mut Cluster, dead: &BTreeSet<MemberId>| {
        let epoch = cluster.0[1].newest().epoch + 1;
        cluster.0[1].propose(Arc::new(ring(epoch, &NEW)), dead.clone())
    };
    without(&mut cluster, &dead).unwrap();
    assert_eq!(
        without(&mut cluster, &dead),
        Err(ProposeRejected::TooMany),
        "the member is already dead"
    );
    let other = [name(2)].into();
    assert_eq!(
        without(&mut cluster, &other),
        Err(ProposeRejected::TooMany),
        "the first is waited for again"
    );
    let stranger = [name(0), name(7)].into();
    assert_eq!(
        without(&mut cluster, &stranger),
        Err(ProposeRejected::TooMany),
        "the member is in no ring"
    );
    cluster.0.remove(0);
    cluster.gossip();
    for step in [Step::Known, Step::Synced, Step::Reading] {
        cluster.step_all(step);
    }
    assert!((0..3).all(|member| cluster.epochs(member) == (vec![5], Some(5))));
}

/// All remaining members read from the next ring, so none of them may propose another.
#[test]
fn member_that_dies_before_the_reading_step_can_be_declared_dead() {
    let mut cluster = Cluster::proposed();
    let dead: BTreeSet<MemberId> = [name(0)].into();
    for step in [Step::Known, Step::Synced] {
        assert!(
            !cluster.0[1].declare_dead(&dead),
            "a ring without it can be proposed"
        );
        cluster.step_all(step);
    }
    cluster.0.remove(0);
    cluster.step_all(Step::Reading);
    assert_eq!(cluster.0[0].pending_step(), Some((Step::Reading, vec![&name(0)])));
    assert_eq!(cluster.propose(0, &NEW), Err(ProposeRejected::Reading(2)));
    assert!(
        !cluster.0[0].declare_dead(&[name(7)].into()),
        "the member is in no ring"
    );
    assert!(!cluster.0[0].declare_dead(&[name(1)].into()), "the local member");
    assert!(cluster.0[0].declare_dead(&dead));
    assert_eq!(cluster.epochs(0), (vec![2], Some(2)));
    assert_eq!(cluster.epochs(1), (vec![1, 2], Some(2)), "no gossip yet");
    // The other members learn of either the new base ring or the dead member.
    assert!(cluster.0[1].declare_dead(&dead));
    cluster.gossip();
    assert!((0..3).all(|member| cluster.epochs(member) == (vec![2], Some(2))));
}

/// The next ring lists a member that dies before it reads, and still becomes the base. No member may release
/// the previous holder of its data until another ring takes effect.
#[test]
fn leaving_member_is_retained_if_its_successor_dies() {
    let mut cluster = Cluster::proposed();
    let dead: BTreeSet<MemberId> = [name(3)].into();
    cluster.step_all(Step::Known);
    cluster.step_all(Step::Synced);
    cluster.0.pop();
    cluster.step_all(Step::Reading);
    assert!(cluster.0[1].declare_dead(&dead));
    assert_eq!(
        cluster.epochs(1),
        (vec![2], Some(2)),
        "the ring serves, and lists the dead"
    );
    // This member learns of the new base ring first, without knowing about the dead member.
    let state = TransitionState {
        base: Arc::clone(cluster.0[1].base()),
        next_rings: NextRings::default(),
    };
    let mut late = Transition::new(name(2), incarnation(1), Arc::clone(cluster.0[2].base()), false);
    late.merge(state);
    assert!(!late.is_retained(&name(0)));
    cluster.0.push(late);
    cluster.gossip();
    for member in &cluster.0 {
        assert!(member.is_retained(&name(0)) && member.lists(&name(0)));
        assert!(!member.is_retained(&name(1)) && !member.lists(&name(4)));
        assert_eq!(
            (member.write_rings().count(), member.read_ring().unwrap().epoch()),
            (1, 2)
        );
        assert!(
            member.to_state().next_rings.hash() != 0,
            "retained rings are gossiped"
        );
        let layouts = Layouts::from_transition(member, None);
        assert!(layouts.check_sender(&name(0), 2, 2).is_ok());
        assert!(
            layouts.members().any(|listed| *listed == name(0)),
            "the retained member takes part in garbage collection"
        );
    }
    // A wiped store has no data to recover here, but may have forgotten a ring.
    let mut emptied = Transition::new(name(0), incarnation(2), Arc::clone(cluster.0[0].base()), true);
    emptied.merge(cluster.0[0].to_state());
    assert!(emptied.is_retained(&name(0)) && !emptied.can_be_trusted(None));
    // The next transition waits for the retained member and then releases it.
    let without = Arc::new(ring(3, &[1, 2, 4]));
    cluster.0[1].propose(without, dead).unwrap();
    let first = Arc::new(ring(1, &OLD));
    cluster.0[3] = Transition::new(name(4), incarnation(1), first, false);
    for member in &mut cluster.0 {
        (0..5).for_each(|other| member.incarnations(&name(other), incarnation(1)));
    }
    cluster.gossip();
    let (step, waits_for) = cluster.0[1].pending_step().unwrap();
    assert_eq!(
        (step, waits_for.contains(&&name(0)), waits_for.contains(&&name(3))),
        (Step::Known, true, false)
    );
    for step in Step::ALL {
        assert!(cluster.0.iter().all(|member| member.is_retained(&name(0))));
        cluster.step_all(step);
    }
    for member in &cluster.0 {
        assert_eq!(member.base().epoch(), 3);
        assert!(!member.is_retained(&name(0)) && !member.lists(&name(0)));
        assert!(member.next_rings().is_empty());
    }
}

/// At most `RETAINED_RINGS_MAX` previous rings are retained, however many members die, and members agree on which ones.
#[test]
fn retained_previous_rings_are_bounded_and_consistent_across_members() {
    let mut proposer = Transition::new(name(0), incarnation(1), Arc::new(ring(1, &OLD)), false);
    (0..4).for_each(|member| proposer.incarnations(&name(member), incarnation(1)));
    for epoch in 2..20 {
        proposer
            .propose(Arc::new(ring(epoch, &OLD)), [name(1), name(2)].into())
            .unwrap();
        while let Some(mark) = proposer.next_step_mark(ready(&proposer)) {
            proposer.record_step_mark(mark);
        }
        assert_eq!(proposer.base().epoch(), epoch);
        let kept: Vec<u64> = proposer
            .next_rings()
            .retained
            .iter()
            .map(|kept| kept.ring.epoch())
            .collect();
        let from = epoch.saturating_sub(RETAINED_RINGS_MAX as u64).max(1);
        assert_eq!(kept, (from..epoch).collect::<Vec<_>>());
        let decoded =
            NextRings::decode(proposer.next_rings().encode(), proposer.base().cluster_id()).unwrap();
        assert_eq!(decoded, *proposer.next_rings());
        // A member with the same base ring adopts the retained rings and drops older ones.
        let mut other = Transition::new(name(1), incarnation(1), Arc::clone(proposer.base()), false);
        other.merge(proposer.to_state());
        assert_eq!(other.next_rings(), proposer.next_rings());
        let mut behind = Transition::new(name(1), incarnation(1), Arc::new(ring(1, &OLD)), false);
        behind.merge_next_rings(proposer.next_rings().clone());
        assert!(
            behind.next_rings().retained.is_empty(),
            "they are of another base"
        );
    }
}

/// The set of dead members is gossiped with its proposal, and merges in any order.
#[test]
fn dead_set_merges_into_an_already_known_proposal() {
    let mut cluster = Cluster::proposed();
    let mut state = cluster.0[1].to_state();
    state.next_rings.proposals[0].dead = [name(0)].into();
    cluster.0[2].merge(state);
    let old = cluster.0[1].to_state();
    cluster.0[2].merge(old);
    assert_eq!(cluster.0[2].next().unwrap().dead, [name(0)].into());
}

#[test]
fn member_declared_dead_coordinates_no_reads() {
    let mut cluster = Cluster::new();
    cluster.0[1]
        .propose(Arc::new(ring(2, &NEW)), [name(0)].into())
        .unwrap();
    assert!(cluster.0[0].read_ring().is_some(), "no gossip yet");
    cluster.gossip();
    assert_eq!(cluster.0[0].read_ring(), None);
    assert!(cluster.0[1].read_ring().is_some());
}
