//! Step-by-step tests of garbage collection rounds: the requests sent to each member, and the conditions that
//! block a key's removal.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dynamo_core::gc::{
    ForeignData, GcCoordinator, GcEffect, GcEvent, GcMark, GcParticipants, GcProposal, GcRejection,
    GcReplicaState, GcReport, GcRound, GcTarget, GcVote, NodeCondition, ROUND_KEYS_MAX, Removal, agree,
    clear, commit, is_visible_to_exchange, prepare,
};
use dynamo_core::replica::{EpochAllocator, EpochEntry, SiblingCaps, Update, create_version, merge};
use dynamo_core::types::{Incarnation, MemberId};
use dynamo_core::version::{Actor, Content, Dot, KeyState, Seen, Sibling, Stamp};

use super::model::State;

const ROUND: GcRound = GcRound { epoch: 7, id: 1 };
const GRACE_MS: u64 = 1000;
const HEALTHY: NodeCondition = NodeCondition {
    epoch: 7,
    transition: false,
    suspect: false,
};

fn id(name: &str) -> MemberId {
    MemberId::new(name).unwrap()
}

fn key(name: &'static str) -> Bytes {
    Bytes::from_static(name.as_bytes())
}

fn proposal(name: &'static str) -> GcProposal {
    GcProposal {
        position: key(name),
        digest: 5,
        target: GcTarget::Absent,
    }
}

/// Creates a round for `keys`, coordinated by a, with primaries a, b and c and one other member, f.
fn round(keys: &[&'static str]) -> GcCoordinator {
    let parties = GcParticipants {
        me: id("a"),
        primaries: vec![id("a"), id("b"), id("c")],
        members: vec![id("a"), id("b"), id("c"), id("f")],
        force: false,
    };
    GcCoordinator::new(ROUND, parties, keys.iter().map(|name| proposal(name)).collect())
}

fn describe(effects: &[GcEffect]) -> String {
    let descriptions = effects.iter().map(|effect| match effect {
        GcEffect::Agree { member, proposals } => format!("agree {member} {}", proposals.len()),
        GcEffect::Clear { member } => format!("clear {member}"),
        GcEffect::Prepare { member, proposals } => format!("prepare {member} {}", proposals.len()),
        GcEffect::Commit { member, proposals } => format!("commit {member} {}", proposals.len()),
        GcEffect::Done(_) => "done".to_owned(),
    });
    descriptions.collect::<Vec<_>>().join(", ")
}

fn agreed(member: &str, opinions: &[(&'static str, GcVote)]) -> GcEvent {
    GcEvent::Agreed {
        member: id(member),
        votes: opinions
            .iter()
            .map(|(name, opinion)| (key(name), *opinion))
            .collect(),
    }
}

fn prepared(member: &str, opinions: &[(&'static str, GcVote)]) -> GcEvent {
    GcEvent::Prepared {
        member: id(member),
        votes: opinions
            .iter()
            .map(|(name, opinion)| (key(name), *opinion))
            .collect(),
    }
}

fn cleared(member: &str, result: Result<(), GcRejection>) -> GcEvent {
    GcEvent::Cleared {
        member: id(member),
        result,
    }
}

fn committed(member: &str, names: &[&'static str]) -> GcEvent {
    GcEvent::Committed {
        member: id(member),
        positions: names.iter().map(|name| key(name)).collect(),
    }
}

/// Feeds `events` to the state machine and returns the effects of the last one.
fn feed(machine: &mut GcCoordinator, events: impl IntoIterator<Item = GcEvent>) -> Vec<GcEffect> {
    let mut last = Vec::new();
    for event in events {
        last = machine.step(event);
    }
    last
}

fn report(effects: &[GcEffect]) -> GcReport {
    match effects {
        [GcEffect::Done(report)] => report.clone(),
        other => unreachable!("the round should be over, not at {other:?}"),
    }
}

const HOLDS: GcVote = GcVote::Agrees { marked: false };
const MARKED: GcVote = GcVote::Agrees { marked: true };
const DIFFERS: GcVote = GcVote::Rejects(GcRejection::Differs);

fn agree_all(names: &[&'static str], opinion: GcVote) -> Vec<GcEvent> {
    let opinions: Vec<_> = names.iter().map(|name| (*name, opinion)).collect();
    ["a", "b", "c"].map(|member| agreed(member, &opinions)).into()
}

fn prepare_all(names: &[&'static str]) -> Vec<GcEvent> {
    let opinions: Vec<_> = names.iter().map(|name| (*name, HOLDS)).collect();
    ["a", "b", "c"].map(|member| prepared(member, &opinions)).into()
}

fn clear_all() -> [GcEvent; 4] {
    ["a", "b", "c", "f"].map(|member| cleared(member, Ok(())))
}

#[test]
fn each_gc_phase_waits_for_all_responses_to_the_previous_phase() {
    let mut machine = round(&["k"]);
    let effects = machine.step(GcEvent::Start);
    assert_eq!(describe(&effects), "agree a 1, agree b 1, agree c 1");
    let effects = feed(&mut machine, agree_all(&["k"], HOLDS));
    assert_eq!(describe(&effects), "clear a, clear b, clear c, clear f");
    let effects = feed(&mut machine, clear_all());
    assert_eq!(describe(&effects), "prepare a 1, prepare b 1, prepare c 1");
    let effects = feed(&mut machine, prepare_all(&["k"]));
    assert_eq!(
        describe(&effects),
        "commit b 1, commit c 1",
        "the coordinator commits last"
    );
    let effects = feed(&mut machine, [committed("b", &["k"]), committed("c", &["k"])]);
    assert_eq!(describe(&effects), "commit a 1");
    let report = report(&machine.step(committed("a", &["k"])));
    assert_eq!((report.removed, report.unfinished), (1, 0));
    assert!(machine.is_finished());
    assert!(
        machine.step(GcEvent::DeadlineReached).is_empty(),
        "`Done` is emitted once"
    );
}

#[test]
fn unresponsive_member_blocks_tombstone_gc() {
    let mut machine = round(&["k", "l"]);
    machine.step(GcEvent::Start);
    feed(&mut machine, agree_all(&["k", "l"], HOLDS));
    let effects = feed(
        &mut machine,
        ["a", "b", "c"].map(|member| cleared(member, Ok(()))),
    );
    assert!(effects.is_empty(), "f has not answered");
    let report = report(&machine.step(GcEvent::DeadlineReached));
    assert_eq!(report.not_clear, Some((id("f"), GcRejection::NoResponse)));
    assert_eq!(
        (report.removed, report.rejected),
        (0, BTreeMap::from([(GcRejection::NoResponse, 2)]))
    );
}

#[test]
fn hint_or_stray_copy_on_any_member_aborts_the_round() {
    let hints = ForeignData {
        hints: true,
        ..ForeignData::default()
    };
    let strays = ForeignData {
        strays: true,
        ..ForeignData::default()
    };
    for holdings in [hints, strays] {
        assert_eq!(clear(HEALTHY, ROUND, holdings), Err(GcRejection::NotClear));
    }
    assert_eq!(clear(HEALTHY, ROUND, ForeignData::default()), Ok(()));
    let mut machine = round(&["k"]);
    machine.step(GcEvent::Start);
    feed(&mut machine, agree_all(&["k"], HOLDS));
    let report = report(&machine.step(cleared("f", Err(GcRejection::NotClear))));
    assert_eq!(report.not_clear, Some((id("f"), GcRejection::NotClear)));
}

#[test]
fn replica_rejects_gc_when_suspect_in_another_epoch_or_in_transition() {
    let conditions = [
        (
            NodeCondition {
                suspect: true,
                ..HEALTHY
            },
            GcRejection::Suspect,
        ),
        (NodeCondition { epoch: 8, ..HEALTHY }, GcRejection::OtherEpoch),
        (
            NodeCondition {
                transition: true,
                ..HEALTHY
            },
            GcRejection::Transition,
        ),
    ];
    let replica = replica_with(5);
    for (condition, refusal) in conditions {
        let opinion = GcVote::Rejects(refusal);
        assert_eq!(
            agree(condition, ROUND, &proposal("k"), &replica, GRACE_MS),
            opinion
        );
        assert_eq!(
            prepare(condition, ROUND, &proposal("k"), &replica, GRACE_MS),
            (opinion, None)
        );
        assert_eq!(clear(condition, ROUND, ForeignData::default()), Err(refusal));
    }
}

#[test]
fn rejected_key_does_not_block_other_keys_in_the_round() {
    let mut machine = round(&["k", "l"]);
    machine.step(GcEvent::Start);
    let effects = feed(
        &mut machine,
        [
            agreed("a", &[("k", HOLDS), ("l", HOLDS)]),
            agreed("b", &[("k", HOLDS), ("l", DIFFERS)]),
            agreed("c", &[("k", HOLDS), ("l", HOLDS)]),
        ],
    );
    assert_eq!(effects.len(), 4, "k proceeds");
    let effects = feed(&mut machine, clear_all());
    assert_eq!(describe(&effects), "prepare a 1, prepare b 1, prepare c 1");
    // A response that omits the key counts as no response.
    let effects = feed(&mut machine, [prepared("a", &[("k", HOLDS)]), prepared("b", &[])]);
    let report = report(&effects);
    assert_eq!(report.removed, 0);
    assert_eq!(
        report.rejected,
        BTreeMap::from([(GcRejection::Differs, 1), (GcRejection::NoResponse, 1)])
    );
}

#[test]
fn next_round_finishes_a_partially_committed_round() {
    // b has committed but c has not, so a was never asked to commit. Both a and c still hold their marks.
    let mut machine = round(&["k"]);
    machine.step(GcEvent::Start);
    let effects = feed(
        &mut machine,
        [
            agreed("a", &[("k", MARKED)]),
            agreed("b", &[("k", GcVote::AtTarget)]),
            agreed("c", &[("k", MARKED)]),
        ],
    );
    assert_eq!(describe(&effects), "clear a, clear b, clear c, clear f");
    feed(&mut machine, clear_all());
    let effects = feed(
        &mut machine,
        [
            prepared("a", &[("k", MARKED)]),
            prepared("b", &[("k", GcVote::AtTarget)]),
            prepared("c", &[("k", MARKED)]),
        ],
    );
    assert_eq!(describe(&effects), "commit c 1", "b has nothing left to commit");
    let effects = machine.step(committed("c", &["k"]));
    assert_eq!(describe(&effects), "commit a 1");
    assert_eq!(report(&machine.step(committed("a", &["k"]))).removed, 1);
}

#[test]
fn primary_without_the_record_does_not_block_its_removal() {
    let mut machine = round(&["k"]);
    machine.step(GcEvent::Start);
    let opinions = [("a", HOLDS), ("b", GcVote::AtTarget), ("c", HOLDS)];
    feed(
        &mut machine,
        opinions.map(|(member, opinion)| agreed(member, &[("k", opinion)])),
    );
    feed(&mut machine, clear_all());
    let effects = feed(
        &mut machine,
        opinions.map(|(member, opinion)| prepared(member, &[("k", opinion)])),
    );
    assert_eq!(describe(&effects), "commit c 1");
    let effects = feed(&mut machine, [committed("c", &["k"]), committed("a", &["k"])]);
    assert_eq!(report(&effects).removed, 1);
}

#[test]
fn record_that_disappears_before_prepare_aborts_the_round() {
    let mut machine = round(&["k"]);
    machine.step(GcEvent::Start);
    feed(&mut machine, agree_all(&["k"], MARKED));
    feed(&mut machine, clear_all());
    let effects = machine.step(prepared("b", &[("k", GcVote::AtTarget)]));
    assert_eq!(
        report(&effects).rejected,
        BTreeMap::from([(GcRejection::Differs, 1)])
    );
}

#[test]
fn coordinator_keeps_its_record_if_another_primary_fails_to_commit() {
    let mut machine = round(&["k", "l"]);
    machine.step(GcEvent::Start);
    feed(&mut machine, agree_all(&["k", "l"], HOLDS));
    feed(&mut machine, clear_all());
    feed(&mut machine, prepare_all(&["k", "l"]));
    let effects = feed(
        &mut machine,
        [committed("b", &["k", "l"]), committed("c", &["l"])],
    );
    assert_eq!(describe(&effects), "commit a 1", "k stays on a's list");
    let report = report(&machine.step(GcEvent::DeadlineReached));
    assert_eq!((report.removed, report.unfinished), (0, 2));
}

#[test]
fn unexpected_and_duplicate_responses_are_ignored() {
    let mut machine = round(&["k"]);
    machine.step(GcEvent::Start);
    machine.step(agreed("a", &[("k", HOLDS)]));
    for event in [
        agreed("a", &[("k", DIFFERS)]),
        agreed("f", &[("k", DIFFERS)]),
        cleared("b", Err(GcRejection::NotClear)),
        prepared("b", &[("k", DIFFERS)]),
        committed("b", &[]),
        GcEvent::Start,
    ] {
        assert!(machine.step(event.clone()).is_empty(), "{event:?}");
    }
    let effects = feed(
        &mut machine,
        [agreed("b", &[("k", HOLDS)]), agreed("c", &[("k", HOLDS)])],
    );
    assert_eq!(effects.len(), 4);
}

#[test]
fn empty_round_finishes_immediately_and_oversized_round_is_capped() {
    assert_eq!(describe(&round(&[]).step(GcEvent::Start)), "done");
    let parties = GcParticipants {
        me: id("a"),
        primaries: vec![id("a")],
        members: vec![id("a")],
        force: false,
    };
    let many = (0..1000u32).map(|number| GcProposal {
        position: Bytes::copy_from_slice(&number.to_be_bytes()),
        ..proposal("k")
    });
    let mut machine = GcCoordinator::new(ROUND, parties, many.collect());
    assert_eq!(
        describe(&machine.step(GcEvent::Start)),
        format!("agree a {ROUND_KEYS_MAX}")
    );
}

fn replica_with(digest: u64) -> GcReplicaState {
    GcReplicaState {
        digest: Some(digest),
        collectable: true,
        mark: None,
        quiet_ms: GRACE_MS,
    }
}

#[test]
fn replica_votes_based_on_its_local_record() {
    let opinion = |replica| agree(HEALTHY, ROUND, &proposal("k"), &replica, GRACE_MS);
    assert_eq!(opinion(replica_with(5)), HOLDS);
    assert_eq!(opinion(replica_with(6)), DIFFERS);
    let live = GcReplicaState {
        collectable: false,
        ..replica_with(5)
    };
    assert_eq!(opinion(live), DIFFERS, "by its clock the value has not expired");
    let busy = GcReplicaState {
        quiet_ms: GRACE_MS - 1,
        ..replica_with(5)
    };
    assert_eq!(opinion(busy), GcVote::Rejects(GcRejection::NotQuiet));
    let absent = GcReplicaState {
        digest: None,
        collectable: false,
        ..replica_with(5)
    };
    assert_eq!(opinion(absent), GcVote::AtTarget);
    let truncation = GcProposal {
        target: GcTarget::Truncated(6),
        ..proposal("k")
    };
    let truncation_vote = |replica| agree(HEALTHY, ROUND, &truncation, &replica, GRACE_MS);
    assert_eq!(
        truncation_vote(live),
        HOLDS,
        "a record of values is truncated too"
    );
    assert_eq!(truncation_vote(replica_with(6)), GcVote::AtTarget);
    assert_eq!(truncation_vote(absent), DIFFERS);
}

#[test]
fn a_commit_is_compare_and_set_on_mark_and_digest() {
    let (opinion, mark) = prepare(HEALTHY, ROUND, &proposal("k"), &replica_with(5), GRACE_MS);
    assert_eq!(opinion, HOLDS);
    let marked = GcReplicaState {
        mark,
        ..replica_with(5)
    };
    assert_eq!(agree(HEALTHY, ROUND, &proposal("k"), &marked, GRACE_MS), MARKED);
    assert_eq!(commit(ROUND, &marked), Ok(Removal::Delete));
    let other = GcRound { id: 2, ..ROUND };
    assert_eq!(commit(other, &marked), Err(GcRejection::NotMarked));
    assert_eq!(commit(ROUND, &replica_with(5)), Err(GcRejection::NotMarked));
    let changed = GcReplicaState {
        digest: Some(6),
        ..marked
    };
    assert_eq!(commit(ROUND, &changed), Err(GcRejection::Differs));
    let truncation = GcProposal {
        target: GcTarget::Truncated(6),
        ..proposal("k")
    };
    let (_, mark) = prepare(HEALTHY, ROUND, &truncation, &marked, GRACE_MS);
    let remarked = GcReplicaState {
        mark,
        ..replica_with(5)
    };
    assert_eq!(commit(ROUND, &remarked), Ok(Removal::Replace(6)));
    assert!(!is_visible_to_exchange(mark.as_ref()));
    assert!(is_visible_to_exchange(None));
}

#[test]
fn marks_round_trip_and_expire_on_ring_change_or_timeout() {
    for target in [GcTarget::Absent, GcTarget::Truncated(u64::MAX)] {
        let mark = GcMark {
            round: ROUND,
            digest: 5,
            target,
        };
        let bytes = mark.encode();
        assert_eq!(GcMark::decode(bytes.clone()), Ok(mark));
        for length in 0..bytes.len() {
            assert!(GcMark::decode(bytes.slice(..length)).is_err(), "{length} bytes");
        }
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(GcMark::decode(damaged.into()).is_err(), "bit {bit}");
        }
        let condition = |epoch, transition| NodeCondition {
            epoch,
            transition,
            suspect: false,
        };
        assert!(!mark.is_stale(condition(7, false), 200, 100));
        assert!(mark.is_stale(condition(8, false), 0, 100), "another ring");
        assert!(mark.is_stale(condition(7, true), 0, 100), "a ring is to follow");
        assert!(mark.is_stale(condition(7, false), 201, 100), "left behind");
    }
}

/// The model's merge matches `KeyState::merge`.
#[test]
fn model_merge_matches_key_state_merge() {
    let dot = |bit: u8| Dot {
        actor: Actor {
            incarnation: u64::from(bit),
            epoch: 0,
        },
        counter: 1,
    };
    let sibling = || Sibling {
        stamp: Stamp::default(),
        expires_at_ms: None,
        op_id: None,
        content: Content::Tombstone,
        has_own_expiry: false,
    };
    let bits = |set: u8| (0..3).map(|bit| 1 << bit).filter(move |bit| set & bit > 0);
    // Build a state from its live writes, each with the superseded dots as its context.
    let real = |state: State| {
        let mut record = KeyState::new();
        let superseded: Seen = bits(state.seen & !state.live).map(dot).collect();
        for bit in bits(state.live) {
            record.merge(&KeyState::from_write(&superseded, dot(bit), sibling()));
        }
        record
    };
    let states: BTreeSet<State> = (1..8u8)
        .flat_map(|seen| {
            (1..8u8).map(move |live| State {
                seen,
                live: seen & live,
            })
        })
        .filter(|state| state.live > 0)
        .collect();
    for left in &states {
        for right in &states {
            let mut merged = real(*left);
            merged.merge(&real(*right));
            let expected = left.merge(*right);
            let live: BTreeSet<Dot> = bits(expected.live).map(dot).collect();
            let seen: Seen = bits(expected.seen).map(dot).collect();
            assert!(
                merged.siblings().keys().eq(&live) && *merged.seen() == seen,
                "{left:?} {right:?}"
            );
        }
    }
}

/// With real records: write v, delete it, force the removal while a hint still holds v, put a new value, then
/// deliver the hint.
#[test]
fn new_actor_protects_a_recreated_record_from_stale_states() {
    let incarnation = Incarnation { generation: 1, id: 9 };
    let mut epochs = EpochAllocator::new(incarnation, 0);
    let mut write = |record: Option<&KeyState>, entry: Option<&EpochEntry>, content, context: &Seen| {
        let update = Update {
            content,
            context: context.clone(),
            op_id: None,
            stamp: Stamp::default(),
            expires_at_ms: None,
            has_own_expiry: false,
            has_absolute_expiry: false,
        };
        create_version(record, entry, &mut epochs, update, SiblingCaps::NONE).unwrap()
    };
    let value = |text: &'static str| Content::Value(Bytes::from_static(text.as_bytes()));
    let v = write(None, None, value("v"), &Seen::new());
    let deleted = write(
        Some(&v.state),
        v.entry.as_ref(),
        Content::Tombstone,
        v.state.seen(),
    );
    // The record and its epoch entry are removed together.
    let blind = write(None, None, value("w"), &Seen::new());
    let informed = write(None, None, value("w"), deleted.state.seen());
    for old in [&v.delta, &deleted.state] {
        let after = merge(Some(blind.state.clone()), old).state;
        assert!(
            after.siblings().contains_key(&blind.dot),
            "no old state knows the new actor"
        );
        let after = merge(Some(informed.state.clone()), old).state;
        assert!(
            after.siblings().keys().eq([&informed.dot]),
            "a write that saw the delete resurrects nothing"
        );
    }
}
