//! Tests of gossiped state other than members and the ring: the ring log, bucket policies, and the synced
//! storage positions used for rollback detection.

use std::sync::Arc;

use bytes::Bytes;
use dynamo_core::bucket::BucketPolicy;
use dynamo_core::formats::{FORMATS, Formats};
use dynamo_core::membership::history::ANNOUNCE_INTERVAL_MS;
use dynamo_core::membership::log::{DELTA_LOG_MEMBERS_MAX, LOG_ENTRIES_MAX};
use dynamo_core::membership::policies::{FORMATS_NAME, POLICIES_MAX, POLICY_BYTES_MAX};
use dynamo_core::membership::{
    Announcer, Delta, DeltaRejection, LogEntry, MemberEntry, PolicyEntry, PolicyEntryError, SelfHistory,
    View, ViewChanges, ViewDigest,
};
use dynamo_core::types::Incarnation;

use super::support::{CLUSTER, Random, delta, entry, exchange, id, ring, view};

/// Returns true if `second` neither sends nor requests anything in response to `first`'s digest.
fn is_in_sync(first: &View, second: &View) -> bool {
    let response = second.reply_to_digest(&first.digest());
    response.delta == delta(Vec::new()) && response.wanted == dynamo_core::membership::DeltaRequest::default()
}

fn epochs(view: &View) -> Vec<u64> {
    view.log().map(|entry| entry.epoch).collect()
}

#[test]
fn returning_member_receives_missed_ring_log_entries() {
    for absent_initiates in [true, false] {
        let mut stayed = View::new(CLUSTER, entry(0), Some(Arc::new(ring(3, 1))));
        let mut absent = View::new(CLUSTER, entry(1), None);
        exchange(&mut stayed, &mut absent);
        for epoch in 2..=6 {
            stayed.adopt(Arc::new(ring(3, epoch)));
        }
        if absent_initiates {
            exchange(&mut absent, &mut stayed);
        } else {
            exchange(&mut stayed, &mut absent);
        }
        assert_eq!(epochs(&absent), [1, 2, 3, 4, 5, 6]);
        assert!(absent.log().eq(stayed.log()));
        // The views are now equal, so only digests are exchanged.
        assert!(is_in_sync(&stayed, &absent) && is_in_sync(&absent, &stayed));
        // The log survives a restart.
        assert!(View::decode(absent.encode()).unwrap().log().eq(stayed.log()));
    }
}

#[test]
fn ring_logs_converge_after_concurrent_and_missed_rings() {
    for seed in 0..200 {
        let mut random = Random::new(seed);
        let mut views: Vec<View> = (0..6)
            .map(|number| View::new(CLUSTER, entry(number), Some(Arc::new(ring(3, 1)))))
            .collect();
        for step in 0..60u64 {
            let (one, other) = (random.below(6), random.below(6));
            if step < 20 && step % 4 == 0 {
                let epoch = views[one].ring().unwrap().epoch() + 1;
                views[one].adopt(Arc::new(ring(1 + random.below(6), epoch)));
            } else if one != other {
                // Each response and each follow-up delta is lost with probability 1/2.
                let response = views[other].reply_to_digest(&views[one].digest());
                let reply_delta = views[one].delta_for(&response.wanted);
                if random.below(2) == 0 {
                    views[one].merge(response.delta);
                }
                if random.below(2) == 0 {
                    views[other].merge(reply_delta);
                }
            }
        }
        for _ in 0..2 {
            for one in 0..6 {
                for other in (0..6).filter(|other| *other != one) {
                    let (mut first, mut second) = (views[one].clone(), views[other].clone());
                    exchange(&mut first, &mut second);
                    (views[one], views[other]) = (first, second);
                }
            }
        }
        assert!(epochs(&views[0]).len() > 2, "seed {seed}");
        for view in &views {
            assert!(view.log().eq(views[0].log()), "seed {seed}");
            assert_eq!(view.ring(), views[0].ring(), "seed {seed}");
            assert_eq!(view.ring().unwrap().epoch(), *epochs(view).last().unwrap());
        }
    }
}

fn log_entry(epoch: u64, members: usize) -> LogEntry {
    LogEntry {
        epoch,
        hash: epoch,
        members: (0..members).map(id).collect(),
    }
}

fn log_delta(log: Vec<LogEntry>) -> Delta {
    Delta {
        log,
        ..delta(Vec::new())
    }
}

#[test]
fn full_ring_logs_converge_on_the_newest_entries() {
    let (mut first, mut second) = (view(0), view(1));
    let count = LOG_ENTRIES_MAX as u64;
    first.merge(log_delta((1..=count).map(|epoch| log_entry(epoch, 1)).collect()));
    second.merge(log_delta(
        (500..500 + count).map(|epoch| log_entry(epoch, 1)).collect(),
    ));
    exchange(&mut first, &mut second);
    let newest: Vec<u64> = (500..500 + count).collect();
    assert_eq!((epochs(&first), epochs(&second)), (newest.clone(), newest));
    assert!(
        is_in_sync(&first, &second),
        "older rings are not offered again and again"
    );
}

#[test]
fn large_ring_log_is_sent_in_bounded_deltas() {
    let (mut first, mut second) = (view(0), view(1));
    let (size, count) = (99, 300);
    for epoch in 1..=count {
        first.merge(log_delta(vec![log_entry(epoch, size)]));
    }
    let mut exchanges = 0;
    while !is_in_sync(&first, &second) {
        let part = first.reply_to_digest(&second.digest()).delta;
        let members: usize = part.log.iter().map(|entry| entry.members.len()).sum();
        assert!(members <= DELTA_LOG_MEMBERS_MAX);
        exchange(&mut first, &mut second);
        exchanges += 1;
    }
    assert_eq!(exchanges, (300 * 99) / DELTA_LOG_MEMBERS_MAX + 1);
    assert!(first.log().eq(second.log()));
}

#[test]
fn invalid_ring_log_entries_are_rejected() {
    let mut view = view(0);
    let mut disordered = log_entry(3, 2);
    disordered.members.reverse();
    let changes = view.merge(log_delta(vec![log_entry(1, 0), disordered, log_entry(2, 2)]));
    assert_eq!(changes.rejected, [DeltaRejection::Log(1), DeltaRejection::Log(3)]);
    assert!(changes.log);
    assert_eq!(epochs(&view), [2]);
}

fn policy(version: u64, bytes: &'static [u8]) -> PolicyEntry {
    PolicyEntry {
        version,
        bytes: Bytes::from_static(bytes),
    }
}

#[test]
fn policies_propagate_and_the_greater_entry_wins() {
    let (mut first, mut second) = (view(0), view(1));
    assert_eq!(first.put_policy("cart", policy(1, b"a")), Ok(true));
    assert_eq!(first.put_policy("cart", policy(1, b"a")), Ok(false));
    assert_eq!(second.put_policy("cart", policy(1, b"b")), Ok(true));
    assert_eq!(second.put_policy("log", policy(1, b"x")), Ok(true));
    assert_eq!(first.put_policy("log", policy(2, b"")), Ok(true));
    exchange(&mut first, &mut second);
    let expected = [("cart", &policy(1, b"b")), ("log", &policy(2, b""))];
    assert!(first.policies().eq(expected) && second.policies().eq(expected));
    // The views are equal again, so only digests are exchanged.
    assert!(is_in_sync(&first, &second) && is_in_sync(&second, &first));
    // A merge reports each changed policy once.
    let mut third = view(2);
    let changes = third.merge(first.reply_to_digest(&third.digest()).delta);
    assert_eq!(changes.policies, ["cart", "log"]);
    assert_eq!(
        third.merge(second.reply_to_digest(&third.digest()).delta),
        ViewChanges::default()
    );
    assert_eq!(third.policy("log"), Some(&policy(2, b"")));
    assert_eq!(View::decode(third.encode()).unwrap(), third);
    // A node without policy support receives no policies.
    let digest = ViewDigest {
        policies: None,
        ..view(3).digest()
    };
    let response = first.reply_to_digest(&digest);
    assert!(response.delta.policies.is_empty() && !response.wanted.policies);
}

/// The finished upgrade is stored as a policy entry, which the first release can load and recognizes as not
/// being a bucket's policy. The entry does not count against the bucket limit.
#[test]
fn finished_upgrade_propagates_and_is_irreversible() {
    let (mut first, mut second) = (view(0), view(1));
    for number in 0..POLICIES_MAX {
        first
            .put_policy(&format!("b{number:05}"), policy(1, b""))
            .unwrap();
    }
    assert_eq!(first.formats(), Formats::default());
    first.finish_upgrade(FORMATS);
    exchange(&mut first, &mut second);
    assert_eq!(second.formats(), Formats::finished(FORMATS));
    assert_eq!(second.policies().len(), POLICIES_MAX + 1);
    second.finish_upgrade(FORMATS - 1);
    assert_eq!(second.formats(), Formats::finished(FORMATS));
    assert_eq!(View::decode(second.encode()).unwrap(), second);
    assert_eq!(second.policy(FORMATS_NAME), Some(&policy(FORMATS.into(), b"")));
    assert!(
        BucketPolicy::default_for(FORMATS_NAME).check().is_err(),
        "the name is not a valid bucket name"
    );
}

#[test]
fn policy_limits_apply_locally_and_concurrent_excess_converges() {
    let name = |number: usize| format!("b{number:05}");
    let full = |first: usize| {
        let mut view = view(first % 7);
        for number in first..first + POLICIES_MAX {
            view.put_policy(&name(number), policy(1, b"")).unwrap();
        }
        view
    };
    let (mut first, mut second) = (full(0), full(300));
    assert_eq!(
        first.put_policy("zz", policy(1, b"")),
        Err(PolicyEntryError::Full("zz".into()))
    );
    assert_eq!(
        first.put_policy(&name(3), policy(2, b"")),
        Ok(true),
        "a known one may change"
    );
    exchange(&mut first, &mut second);
    assert!(first.policies().eq(second.policies()));
    assert_eq!(first.policies().len(), POLICIES_MAX + 300, "no policy is evicted");
    assert_eq!(second.policy(&name(3)), Some(&policy(2, b"")));

    let mut view = view(0);
    let long = PolicyEntry {
        version: 1,
        bytes: vec![0; POLICY_BYTES_MAX + 1].into(),
    };
    assert!(matches!(
        view.put_policy("b", long),
        Err(PolicyEntryError::TooLong { bytes: 513, .. })
    ));
    assert_eq!(
        view.put_policy("", policy(1, b"")),
        Err(PolicyEntryError::Name(0))
    );
}

#[test]
fn sync_progress_is_announced_every_ten_seconds_unless_idle() {
    let mut view = view(0);
    let mut announcer = Announcer::new(ANNOUNCE_INTERVAL_MS);
    let mut announced = Vec::new();
    for now_ms in (5_000..65_000u64).step_by(100) {
        // The member writes for 30 seconds.
        let synced = now_ms.min(35_000);
        if announcer.announce(&mut view, synced, now_ms) {
            announced.push((now_ms, view.me().synced));
        }
    }
    assert_eq!(ANNOUNCE_INTERVAL_MS, 10_000);
    assert_eq!(
        announced,
        [
            (5_000, 5_000),
            (15_000, 15_000),
            (25_000, 25_000),
            (35_000, 35_000)
        ]
    );
    assert_eq!(view.me().version, 5);
    // Peers receive the announcement, after which there is nothing left to gossip.
    let mut other = super::support::view(1);
    exchange(&mut other, &mut view);
    assert_eq!(other.get(&id(0)).unwrap().synced, 35_000);
    assert!(is_in_sync(&other, &view));
    assert!(
        !announcer.announce(&mut view, 34_000, 1_000_000),
        "it never goes back"
    );
}

const FIRST: Incarnation = Incarnation {
    generation: 1,
    id: 1000,
};
const SECOND: Incarnation = Incarnation { generation: 2, id: 5 };

/// Returns node 0's entry in its first incarnation, with the given synced position.
fn first_incarnation_entry(synced: u64) -> MemberEntry {
    MemberEntry {
        synced,
        version: 9,
        ..entry(0)
    }
}

/// Returns node 0's view in its second incarnation, which found the storage position `recovered` on disk.
fn restarted(recovered: u64) -> View {
    let mut view = view(0);
    view.update_self(|me| {
        me.incarnation = SECOND;
        me.starts = 2;
    });
    view.with_history(SelfHistory {
        previous: Some(FIRST),
        unconfirmed: Vec::new(),
        recovered,
    })
}

/// Before it contacts a peer, the stale copy may have updated its own entry to a higher version than the
/// peers remember.
#[test]
fn stale_copy_is_detected_by_start_count_regardless_of_entry_version() {
    for update_count in 0..5 {
        let (mut member, mut copy, mut peer) = (view(0), view(0), view(1));
        for starts in [2, 3] {
            member.update_self(|me| me.starts = starts);
        }
        exchange(&mut member, &mut peer);
        copy.update_self(|me| me.starts = 2);
        for synced in 0..update_count {
            copy.update_self(|me| me.synced = 100 + synced);
        }
        let is_detected = (0..3).any(|_| {
            let response = peer.reply_to_digest(&copy.digest());
            let reply_delta = copy.delta_for(&response.wanted);
            let changes = copy.merge(response.delta);
            peer.merge(reply_delta);
            changes.self_superseded.is_some()
        });
        assert!(is_detected, "after {update_count} updates");
    }
}

#[test]
fn volume_rollback_is_detected_after_an_unclean_stop() {
    for (recovered, is_detected) in [(99, true), (100, false), (101, false)] {
        // The rollback is detected whichever side starts the exchange, even if the peer has already accepted
        // the new incarnation's entry.
        for peer_is_updated_first in [true, false] {
            let mut me = restarted(recovered);
            let mut peer = view(1);
            peer.merge(delta(vec![first_incarnation_entry(100)]));
            if peer_is_updated_first {
                exchange(&mut peer, &mut me);
                assert_eq!(peer.get(&id(0)).unwrap().incarnation, SECOND);
                peer = View::decode(peer.encode()).unwrap();
            }
            let changes = me.merge(peer.reply_to_digest(&me.digest()).delta);
            assert_eq!(
                changes.self_superseded,
                is_detected.then_some(FIRST),
                "{recovered} {peer_is_updated_first}"
            );
            if is_detected {
                // The node continues as a third incarnation, after which the views converge.
                me.update_self(|me| {
                    me.incarnation = Incarnation { generation: 3, id: 6 };
                });
            }
            exchange(&mut me, &mut peer);
            assert!(is_in_sync(&me, &peer) && is_in_sync(&peer, &me));
        }
    }
}

#[test]
fn volume_rollback_is_detected_within_the_same_incarnation() {
    // The copy was taken mid-incarnation and has a clean-shutdown marker, so the start count does not reveal
    // the rollback.
    for (recovered, is_detected) in [(99, true), (100, false)] {
        let mut me = view(0).with_history(SelfHistory {
            previous: None,
            unconfirmed: Vec::new(),
            recovered,
        });
        let mut peer = view(1);
        peer.merge(delta(vec![first_incarnation_entry(100)]));
        let changes = me.merge(peer.reply_to_digest(&me.digest()).delta);
        assert_eq!(changes.self_superseded, is_detected.then_some(FIRST));
    }
    // The node's own later announcements, echoed by a peer, do not indicate a rollback.
    let mut me = view(0).with_history(SelfHistory {
        previous: None,
        unconfirmed: Vec::new(),
        recovered: 100,
    });
    Announcer::new(ANNOUNCE_INTERVAL_MS).announce(&mut me, 500, 0);
    let mut peer = view(1);
    exchange(&mut me, &mut peer);
    assert!(is_in_sync(&me, &peer));
    let echo = vec![me.me().clone()];
    assert_eq!(me.merge(delta(echo)), ViewChanges::default());
}

#[test]
fn consistent_or_missing_history_reports_no_rollback() {
    let mut me = restarted(100);
    let mut peer = view(1);
    peer.merge(delta(vec![first_incarnation_entry(100)]));
    exchange(&mut me, &mut peer);
    assert!(is_in_sync(&me, &peer) && is_in_sync(&peer, &me));
    // Without a history, the node makes no claim and compares nothing.
    let mut without_history = view(0);
    assert_eq!(without_history.digest().claim, None);
    without_history.update_self(|me| me.incarnation = SECOND);
    let changes = without_history.merge(delta(vec![first_incarnation_entry(100)]));
    assert_eq!(changes.self_superseded, None);
}

/// An incarnation that started empty, because its member left and rejoined, announces a lower position than
/// its predecessor. Peers need that entry to detect a rollback. They also keep the earlier, higher entry,
/// because a rollback may have happened between the two.
#[test]
fn volume_rollback_is_detected_if_an_earlier_incarnation_synced_more() {
    let third = Incarnation { generation: 3, id: 7 };
    let entry_of = |incarnation, synced| MemberEntry {
        incarnation,
        ..first_incarnation_entry(synced)
    };
    let mut peer = view(1);
    for received in [entry_of(FIRST, 800), entry_of(SECOND, 163), entry_of(third, 69)] {
        peer.merge(delta(vec![received]));
        peer = View::decode(peer.encode()).unwrap();
    }
    for (previous, since, recovered, lost) in [
        (SECOND, vec![], 69, Some(SECOND)),
        (SECOND, vec![], 163, None),
        (FIRST, vec![SECOND], 69, Some(FIRST)),
    ] {
        let mut me = view(0);
        me.update_self(|me| me.incarnation = third);
        let mut me = me.with_history(SelfHistory {
            previous: Some(previous),
            unconfirmed: since,
            recovered,
        });
        let changes = me.merge(peer.reply_to_digest(&me.digest()).delta);
        assert_eq!(changes.self_superseded, lost, "{recovered} of {previous}");
    }
}

/// Returns member 2's entry for the first-generation incarnation `id`.
fn incarnation_entry(id: u64) -> MemberEntry {
    MemberEntry {
        incarnation: Incarnation { generation: 1, id },
        ..entry(2)
    }
}

/// Returns member 2's view after a disk wipe, with no knowledge of its earlier incarnations.
fn emptied() -> View {
    View::new(CLUSTER, incarnation_entry(9), None).with_history(SelfHistory {
        previous: None,
        unconfirmed: Vec::new(),
        recovered: 0,
    })
}

/// Incarnation ids are random, so within a generation the incarnation before a disk wipe may have the smaller
/// id. A peer that learns of that incarnation last still remembers it, and sends it with the ring before the
/// wiped member serves requests.
#[test]
fn lower_conflicting_incarnation_is_retained_and_sent_with_the_ring() {
    let mut emptied = emptied();
    let mut intermediary = View::new(CLUSTER, entry(1), Some(Arc::new(ring(3, 1))));
    intermediary.merge(delta(vec![incarnation_entry(9)]));
    intermediary.merge(delta(vec![incarnation_entry(5)]));
    let mut intermediary = View::decode(intermediary.encode()).unwrap();

    let response = intermediary.reply_to_digest(&emptied.digest());
    assert!(
        response.delta.members.contains(&incarnation_entry(5)),
        "to a claim"
    );
    // The wiped member requests the ring in response to a digest that lists its current incarnation.
    let wanted = emptied.reply_to_digest(&intermediary.digest()).wanted;
    assert!(wanted.ring);
    let changes = emptied.merge(intermediary.delta_for(&wanted));
    assert_eq!(changes.self_superseded, Some(incarnation_entry(5).incarnation));
    assert!(changes.ring);
    intermediary.merge(delta(vec![incarnation_entry(5)]));
    assert_eq!(
        intermediary.get(&id(2)),
        Some(&incarnation_entry(9)),
        "the higher id stays current"
    );
}

/// A node that receives its first ring may forward it, so the conflicting incarnations of all members are
/// sent with the ring.
#[test]
fn conflicting_incarnations_are_relayed_with_the_ring() {
    let mut emptied = emptied();
    let mut informed = View::new(CLUSTER, entry(1), Some(Arc::new(ring(3, 1))));
    informed.merge(delta(vec![incarnation_entry(5)]));
    informed.merge(delta(vec![incarnation_entry(9)]));
    let mut relay = View::new(CLUSTER, entry(0), None);

    exchange(&mut relay, &mut informed);
    let response = relay.reply_to_digest(&emptied.digest());
    assert!(response.delta.ring.is_some());
    let changes = emptied.merge(response.delta);
    assert_eq!(changes.self_superseded, Some(incarnation_entry(5).incarnation));
}

/// A rolled-back volume that is started twice before any peer checks it has a later generation than the
/// incarnation it lost. The volume records the incarnations it started since the snapshot, so any other
/// incarnation reveals the rollback.
#[test]
fn twice_started_stale_copy_is_detected_by_an_unknown_incarnation() {
    let make_incarnation = |generation, id| Incarnation { generation, id };
    let (copied, started, present) = (
        make_incarnation(1, 5),
        make_incarnation(2, 6),
        make_incarnation(3, 7),
    );
    let entry = |incarnation| MemberEntry {
        incarnation,
        ..entry(0)
    };
    let superseded_by = |remembered| {
        let mut me = View::new(CLUSTER, entry(present), None).with_history(SelfHistory {
            previous: Some(copied),
            unconfirmed: vec![started],
            recovered: 100,
        });
        me.merge(delta(vec![entry(remembered)])).self_superseded
    };
    assert_eq!(
        superseded_by(make_incarnation(2, 9)),
        Some(make_incarnation(2, 9))
    );
    assert_eq!(
        superseded_by(make_incarnation(3, 9)),
        Some(make_incarnation(3, 9))
    );
    assert_eq!(superseded_by(started), None, "its own");
    assert_eq!(superseded_by(copied), None, "nothing of it is lost");
    assert_eq!(superseded_by(make_incarnation(1, 9)), None, "before the copy");
}

/// Two volumes are rolled back. The second has lost the first one's announcements and learns only of its new
/// incarnation, so it would wrongly confirm that nothing is missing.
#[test]
fn rolled_back_node_cannot_confirm_peers_until_it_contacts_all_members() {
    let first_ring = || Some(Arc::new(ring(3, 1)));
    let mut informed = View::new(CLUSTER, entry(2), first_ring());
    informed.merge(delta(vec![first_incarnation_entry(100)]));
    let mut confirmer = View::new(CLUSTER, entry(1), first_ring());
    confirmer.merge(delta(vec![first_incarnation_entry(99)]));
    for view in [&mut informed, &mut confirmer] {
        assert!(!view.can_confirm_peers(), "a new view is unconfirmed");
        (0..3).for_each(|other| _ = view.on_response_from(&id(other)));
        assert!(view.can_confirm_peers());
    }
    let mut rolled_back = restarted(99);
    exchange(&mut informed, &mut rolled_back);

    confirmer.mark_state_incomplete();
    exchange(&mut confirmer, &mut informed);
    assert_eq!(confirmer.get(&id(0)).unwrap().incarnation, SECOND);
    let members_sent_by = |peer: &View| peer.reply_to_digest(&rolled_back.digest()).delta.members;
    assert!(
        !members_sent_by(&confirmer).contains(&first_incarnation_entry(100)),
        "it cannot know"
    );
    assert!(!confirmer.can_confirm_peers());
    assert!(
        members_sent_by(&informed).contains(&first_incarnation_entry(100)) && informed.can_confirm_peers()
    );

    confirmer.on_response_from(&id(2));
    assert!(!confirmer.can_confirm_peers(), "member 0 is itself unconfirmed");
    confirmer.on_response_from(&id(0));
    assert!(confirmer.can_confirm_peers());
    assert!(
        !View::new(CLUSTER, entry(1), None).can_confirm_peers(),
        "without a ring"
    );
}
