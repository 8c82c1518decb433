//! Tests that gossip and probes do not grow with past rings and removed members.

use std::sync::Arc;

use dynamo_core::membership::{FailureDetector, NoResponse, View};

use super::support::{delta, entry, exchange, id, ring, view};

/// Returns the view of a cluster that has shrunk from 53 members to 3, one member at a time.
fn aged_view() -> View {
    let mut aged = view(0);
    aged.merge(delta((1..53).map(entry).collect()));
    for removed in 0..=50 {
        aged.adopt(Arc::new(ring(53 - removed, 1 + removed as u64)));
    }
    aged
}

#[test]
fn compact_digest_omits_history() {
    let aged = aged_view();
    assert_eq!(aged.unlisted_nodes().count(), 50);
    let digest = aged.compact_digest();
    assert_eq!((digest.members.len(), digest.log.len()), (3, 1));
}

#[test]
fn compact_digest_gets_the_full_reply_or_a_request_for_the_full_digest() {
    let needs_full_digest = |sender: &View, peer: &View| {
        let reply = peer.reply_to_digest(&sender.compact_digest());
        let is_requested = reply.wanted.log.iter().any(|version| version.is_history_hash());
        assert!(is_requested || reply == peer.reply_to_digest(&sender.digest()));
        is_requested
    };
    // Node 1 is a member, and node 40 was removed.
    for number in [1, 40] {
        let (mut aged, mut peer) = (aged_view(), view(number));
        assert!(needs_full_digest(&aged, &peer));
        exchange(&mut aged, &mut peer);
        aged.update_self(|me| me.synced = 7);
        assert!(!needs_full_digest(&aged, &peer));

        let mut rival = entry(40);
        rival.incarnation.id += 1;
        aged.merge(delta(vec![rival]));
        assert!(needs_full_digest(&aged, &peer));
    }
}

#[test]
fn unreachable_removed_members_share_one_probe_per_interval() {
    let mut detector = FailureDetector::new(1000);
    detector.set_unlisted((0..50).map(id).collect());
    assert_eq!(detector.probes_due(0).len(), 50);
    for number in 0..50 {
        detector.on_failure(&id(number), NoResponse::Refused, (0, 0), "refused".into());
    }
    assert_eq!(detector.unreachable().count(), 0);
    let probes: usize = (1..=100)
        .map(|second| detector.probes_due(second * 1000).len())
        .sum();
    assert_eq!(probes, 100);

    // Node 0 is added again, and node 1 sends a request.
    detector.set_unlisted((1..50).map(id).collect());
    detector.on_peer_activity(&id(1), 100_001);
    assert_eq!(detector.probes_due(100_001), [id(0), id(1)]);
    assert_eq!(detector.unreachable().count(), 1);
    assert!(!detector.is_silent(&id(1), 100_002) && detector.is_silent(&id(1), 200_000));
}
