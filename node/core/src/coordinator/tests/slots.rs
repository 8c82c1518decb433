//! Writes during a ring transition: a slot counts once all of its nodes have the write.

use super::*;

/// Starts a put on `nodes` (see [`candidates`]). The last primaries become the next ring's nodes for the
/// slots in `partners`.
fn put(nodes: &str, partners: &[usize]) -> Put {
    let mut candidates = candidates(nodes);
    let first = candidates.primaries.len() - partners.len();
    let others = candidates.primaries.split_off(first);
    candidates.partners = partners.iter().copied().zip(others).collect();
    let mut put = Put(PutCoordinator::new(quorum(3, 2, 2), member(0), candidates));
    assert_eq!(put.step(PutEvent::Start), [WRITE_LOCAL]);
    put
}

fn refused() -> Result<Ack, ReplicaFailure> {
    Err(failure(false, FailureKind::Unreachable))
}

#[test]
fn a_slot_needs_its_old_node_and_its_new_one() {
    // Node 3 is replacing node 2. Node 1 does not respond.
    let mut put = put("++++", &[2]);
    assert_eq!(put.step(PutEvent::LocalPrepared), [send(1), send(2), send(3)]);
    assert_eq!(put.step(PutEvent::LocalDone(ACK)), []);
    assert_eq!(
        put.peer(2, ACK),
        [],
        "node 3 may read from the next ring, and has not got it"
    );
    assert_eq!(put.peer(3, ACK), reply(WriteState::Applied, 2, 2, None));
}

#[test]
fn a_write_that_is_sent_again_counts_by_the_newer_rings_alone() {
    let newer = |nodes| {
        let mut candidates = candidates(nodes);
        candidates.partners = vec![(1, candidates.primaries.pop().unwrap())];
        candidates
    };
    let mut effects = Vec::new();
    let mut put = put("+++", &[]);
    assert!(
        !put.0.send_again(newer("++++"), &mut effects),
        "it has no dot yet"
    );
    put.step(PutEvent::LocalPrepared);
    assert_eq!(put.peer(1, ACK), []);
    assert!(put.0.send_again(newer("++++"), &mut effects));
    assert_eq!(effects, [send(1), send(2), send(3)]);

    let mut failing = Put(put.0.clone());
    assert_eq!(put.step(PutEvent::LocalDone(ACK)), []);
    assert_eq!(put.peer(1, ACK), [], "node 3 is to take its place");
    assert_eq!(put.peer(3, ACK), reply(WriteState::Applied, 2, 2, None));

    // Node 1 has the write from the first attempt, even though all nodes now reject it.
    let mut failing_effects = failing.step(PutEvent::LocalDone(refused()));
    failing_effects.extend((1..=3).flat_map(|peer| failing.peer(peer, refused())));
    let [PutEffect::Reply(outcome)] = &failing_effects[..] else {
        panic!("{failing_effects:?}")
    };
    assert_eq!(outcome.state, WriteState::Partial);
}

#[test]
fn two_slots_of_one_node_each_are_enough() {
    let mut put = put("++++", &[2]);
    put.step(PutEvent::LocalPrepared);
    put.step(PutEvent::LocalDone(ACK));
    assert_eq!(put.peer(1, ACK), reply(WriteState::Applied, 2, 2, None));
}

#[test]
fn a_new_node_that_is_down_has_its_own_stand_in() {
    let mut put = put("+++-|+", &[2]);
    let effects = put.step(PutEvent::LocalPrepared);
    assert_eq!(effects, [send(1), send(2), send_hint(4, 3)]);
    put.step(PutEvent::LocalDone(ACK));
    put.peer(2, ACK);
    assert_eq!(put.peer(4, ACK), [], "node 1 can still accept the write");
    let storage = Err(failure(false, FailureKind::Storage));
    assert_eq!(put.peer(1, storage), [recheck_write(3)]);
    let [PutEffect::Reply(outcome)] = &put.peer(3, refused())[..] else {
        panic!("the slot of nodes 2 and 3 is filled by 2 and by 4 for 3")
    };
    assert_eq!(
        (outcome.acks, outcome.primaries, outcome.fallbacks_counted),
        (2, 1, 1)
    );
}

#[test]
fn a_write_that_the_next_ring_cannot_have_is_refused_before_it_leaves_a_trace() {
    // Every slot except the first has a new node that is down, so only one slot remains.
    let mut candidates = candidates("+++--");
    let others = candidates.primaries.split_off(3);
    candidates.partners = [1, 2].into_iter().zip(others).collect();
    let mut put = Put(PutCoordinator::new(quorum(3, 2, 2), member(0), candidates));
    let [PutEffect::Reply(outcome)] = &put.step(PutEvent::Start)[..] else {
        panic!("it is sent")
    };
    assert_eq!(outcome.state, WriteState::NotApplied);
}

#[test]
fn a_write_is_forwarded_to_a_member_that_leaves_only_if_nobody_else_takes_it() {
    let mut candidates = candidates("+++++");
    let new = candidates.primaries.split_off(3);
    candidates.partners = new.into_iter().enumerate().collect();
    let order = |leaving: &[usize]| -> Vec<_> {
        let order = candidates.coordinators(|one| leaving.iter().any(|index| member(*index) == *one));
        order.into_iter().map(|one| one.member.clone()).collect()
    };
    assert_eq!(order(&[]), [0, 1, 2].map(member));
    assert_eq!(order(&[0, 1]), [2, 3, 4, 0, 1].map(member));
    assert!(
        order(&[0, 1, 2])
            .iter()
            .all(|one| candidates.takes_forwarded(one))
    );
}

/// When one proposed ring replaces another, a node can be paired with two primaries. Its acknowledgement then
/// counts for both slots.
#[test]
fn a_node_in_two_slots_is_asked_once_and_missing_in_both() {
    let mut candidates = candidates("++++");
    let shared = candidates.primaries.pop().unwrap();
    candidates.partners = vec![(1, shared.clone()), (2, shared)];
    let mut put = Put(PutCoordinator::new(quorum(3, 2, 2), member(0), candidates));
    assert_eq!(put.step(PutEvent::Start), [WRITE_LOCAL]);
    assert_eq!(put.step(PutEvent::LocalPrepared), [send(1), send(2), send(3)]);
    put.step(PutEvent::LocalDone(ACK));
    put.peer(1, ACK);
    assert_eq!(put.peer(2, ACK), [], "both slots lack node 3");
    assert_eq!(put.peer(3, ACK), reply(WriteState::Applied, 3, 3, None));
}

#[test]
fn the_write_fails_once_too_few_slots_can_be_filled() {
    let mut put = put("+++++", &[1, 2]);
    put.step(PutEvent::LocalPrepared);
    put.step(PutEvent::LocalDone(ACK));
    assert_eq!(put.peer(3, refused()), [], "the slots of nodes 0 and 2 may do");
    let [PutEffect::Reply(outcome)] = &put.peer(4, refused())[..] else {
        panic!("one slot is left")
    };
    assert_eq!(outcome.state, WriteState::Partial);
}
