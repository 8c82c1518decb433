//! Tests of the failure detector, with explicit timestamps.

use dynamo_core::membership::detector::{LATENCY_TTL_MS, PROBE_INTERVAL_MS, REASON_BYTES_MAX};
use dynamo_core::membership::{FailureDetector, Gossip, GossipPartner, NoResponse, View};
use dynamo_core::types::MemberId;

use super::support::{CLUSTER, entry, exchange, id, ring, view};

/// Returns a detector with a maximum request timeout of 400 ms.
fn detector() -> FailureDetector {
    FailureDetector::new(400)
}

fn due(detector: &mut FailureDetector, now_ms: u64) -> Vec<MemberId> {
    detector.probes_due(now_ms)
}

#[test]
fn unknown_peers_are_reachable_until_a_request_fails() {
    let mut detector = detector();
    assert!(detector.is_reachable(&id(1)));
    assert_eq!(detector.last_error(&id(1)), None);
    detector.on_failure(&id(1), NoResponse::Refused, (10, 20), "connection refused".into());
    assert!(!detector.is_reachable(&id(1)));
    assert!(detector.is_reachable(&id(2)));
    assert_eq!(detector.last_error(&id(1)), Some("connection refused"));
    assert_eq!(detector.unreachable().collect::<Vec<_>>(), [&id(1)]);
    detector.on_response(&id(1), 30, 31);
    assert!(detector.is_reachable(&id(1)));
    assert_eq!(detector.last_error(&id(1)), None);
}

#[test]
fn inbound_traffic_from_unreachable_peer_triggers_immediate_probe() {
    let mut detector = detector();
    detector.on_peer_activity(&id(1), 5);
    assert_eq!(due(&mut detector, 5), []);
    detector.on_failure(&id(1), NoResponse::Refused, (10, 20), "connection refused".into());
    assert_eq!(due(&mut detector, 20), []);
    detector.on_peer_activity(&id(1), 21);
    // An incoming request does not prove that the peer responds to ours.
    assert!(!detector.is_reachable(&id(1)));
    assert_eq!(due(&mut detector, 21), [id(1)]);
    assert_eq!(due(&mut detector, 22), []);
    assert_eq!(due(&mut detector, 21 + PROBE_INTERVAL_MS), [id(1)]);
}

#[test]
fn failure_is_ignored_if_peer_responded_after_the_request_started() {
    // Columns: time of the last response, request start, request failure, and expected reachability.
    for (response_ms, started_ms, failed_ms, reachable) in [
        (50, 10, 100, true),
        (50, 49, 100, true),
        (50, 50, 100, false),
        (50, 51, 100, false),
    ] {
        let mut detector = detector();
        detector.on_response(&id(1), 0, response_ms);
        detector.on_failure(
            &id(1),
            NoResponse::Refused,
            (started_ms, failed_ms),
            "connection refused".into(),
        );
        assert_eq!(
            detector.is_reachable(&id(1)),
            reachable,
            "heard {response_ms}, began {started_ms}"
        );
    }
    // An earlier response that is reported late does not override a later one.
    let mut detector = detector();
    detector.on_response(&id(1), 0, 50);
    detector.on_response(&id(1), 0, 40);
    detector.on_failure(&id(1), NoResponse::Refused, (45, 60), "connection refused".into());
    assert!(detector.is_reachable(&id(1)));
}

#[test]
fn unreachable_peers_are_probed_once_a_second() {
    let mut detector = detector();
    detector.on_failure(&id(1), NoResponse::Refused, (0, 100), "connection refused".into());
    detector.on_failure(&id(2), NoResponse::Refused, (0, 600), "connection refused".into());
    let mut probes = Vec::new();
    // Poll every 50 ms for five seconds.
    for now_ms in (100..5100).step_by(50) {
        probes.extend(
            due(&mut detector, now_ms)
                .into_iter()
                .map(|member| (now_ms, member)),
        );
    }
    let probe_times = |number| {
        probes
            .iter()
            .filter(|(_, member)| *member == id(number))
            .map(|(at, _)| *at)
            .collect::<Vec<u64>>()
    };
    assert_eq!(probe_times(1), [1100, 2100, 3100, 4100]);
    assert_eq!(probe_times(2), [1600, 2600, 3600, 4600]);
    assert_eq!(PROBE_INTERVAL_MS, 1000);
    // Failed probes do not shift the probe schedule. A response stops the probing.
    detector.on_failure(&id(1), NoResponse::Refused, (5100, 5200), "still".into());
    assert_eq!(due(&mut detector, 5100), [id(1)]);
    assert_eq!(detector.last_error(&id(1)), Some("still"));
    detector.on_response(&id(1), 5300, 5301);
    assert_eq!(due(&mut detector, 60_000), [id(2)]);
    assert_eq!(due(&mut detector, 60_000), []);
}

#[test]
fn error_text_is_truncated_and_removed_members_are_dropped() {
    let mut detector = detector();
    detector.on_failure(&id(1), NoResponse::Refused, (0, 0), "ü".repeat(1000));
    let reason = detector.last_error(&id(1)).unwrap();
    assert!(reason.len() <= REASON_BYTES_MAX && reason.chars().all(|c| c == 'ü'));
    detector.retain(|member| *member != id(1));
    assert!(detector.is_reachable(&id(1)) && detector.unreachable().next().is_none());
}

#[test]
fn reachability_is_local_and_not_gossiped() {
    // A cannot reach B, but C can. Reachability is not gossiped, so each node keeps its own assessment and
    // the views are unaffected.
    let (mut a, mut c) = (view(0), view(2));
    let (mut at_a, mut at_c) = (detector(), detector());
    at_a.on_failure(&id(1), NoResponse::Refused, (0, 10), "connection refused".into());
    at_c.on_response(&id(1), 0, 10);
    exchange(&mut a, &mut c);
    let before = (a.clone(), c.clone());
    assert_eq!(exchange(&mut a, &mut c), 0);
    assert_eq!((a, c), before);
    assert!(!at_a.is_reachable(&id(1)) && at_c.is_reachable(&id(1)));
}

#[test]
fn gossip_prefers_reachable_peers_and_falls_back_to_seeds() {
    let mut view = view(0);
    for number in 1..=4 {
        exchange(&mut super::support::view(number), &mut view);
    }
    let mut detector = detector();
    detector.on_failure(&id(2), NoResponse::Refused, (0, 1), "connection refused".into());
    let draws = |gossip: Gossip, detector: &FailureDetector| {
        let mut counts = std::collections::BTreeMap::new();
        let mut random = super::support::Random::new(7);
        for _ in 0..10_000 {
            let target = gossip.next_target(&view, detector, random.next());
            *counts.entry(format!("{target:?}")).or_insert(0) += 1;
        }
        counts
    };
    let counts = draws(Gossip::new(2), &detector);
    println!("{counts:?}");
    let count_of = |target: &str| counts.get(target).copied().unwrap_or(0);
    let seeds = count_of("Some(Seed(0))") + count_of("Some(Seed(1))");
    assert!(
        (800..1200).contains(&seeds),
        "a seed in one round of ten: {seeds}"
    );
    for number in [1, 3, 4] {
        let count = count_of(&format!("Some(Member(node-0{number}))"));
        assert!((2700..3300).contains(&count), "reachable members alike: {count}");
    }
    assert_eq!(counts.len(), 5, "not the unreachable one, not itself: {counts:?}");

    for number in [1, 3, 4] {
        detector.on_failure(
            &id(number),
            NoResponse::Refused,
            (0, 1),
            "connection refused".into(),
        );
    }
    let counts = draws(Gossip::new(2), &detector);
    assert_eq!(
        counts.keys().collect::<Vec<_>>(),
        ["Some(Seed(0))", "Some(Seed(1))"],
        "only seeds are left"
    );
    assert_eq!(
        draws(Gossip::new(0), &detector).len(),
        4,
        "without seeds, unreachable members are tried"
    );
}

/// Returns the view of member `me`, which has just received its first ring and knows all `members`.
fn view_of_new_member(me: usize, members: usize) -> View {
    let mut view = View::new(CLUSTER, entry(me), Some(ring(members, 1).into()));
    for number in (0..members).filter(|number| *number != me) {
        exchange(&mut super::support::view(number), &mut view);
    }
    view
}

#[test]
fn seed_receives_about_one_round_per_interval_in_a_large_cluster() {
    let (view, detector) = (view_of_new_member(0, 61), detector());
    let mut random = super::support::Random::new(7);
    let targets = (0..6000).map(|_| Gossip::new(1).next_target(&view, &detector, random.next()));
    let seed_rounds = targets.filter(|target| *target == Some(GossipPartner::Seed(0)));
    let seed_rounds = seed_rounds.count();
    assert!((70..130).contains(&seed_rounds), "one round of 60: {seed_rounds}");
}

#[test]
fn new_member_catches_up_with_several_reachable_members_per_round() {
    let (mut view, mut detector) = (view_of_new_member(30, 41), detector());
    detector.on_failure(&id(31), NoResponse::Refused, (0, 1), "connection refused".into());
    let mut round = || {
        let partners = Gossip::catch_up_partners(&view, &detector);
        for partner in &partners {
            view.on_response_from(partner);
        }
        partners
    };
    assert_eq!(round(), (32..41).chain(0..7).map(id).collect::<Vec<_>>());
    assert_eq!(round(), (7..23).map(id).collect::<Vec<_>>());
    assert_eq!(round(), [], "the regular rounds reach the last seven");
}

#[test]
fn node_without_known_peers_gossips_only_with_seeds() {
    let (view, detector) = (view(0), detector());
    assert_eq!(Gossip::new(0).next_target(&view, &detector, 5), None);
    assert!(
        matches!(Gossip::new(3).next_target(&view, &detector, 5), Some(GossipPartner::Seed(index)) if index < 3)
    );
}

/// Records requests to peer 1 that timed out, given as (start time, failure time).
fn record_timeouts(detector: &mut FailureDetector, requests: &[(u64, u64)]) {
    for times in requests {
        detector.on_failure(&id(1), NoResponse::TimedOut, *times, "timed out".into());
    }
}

#[test]
fn three_sequential_timeouts_mark_a_peer_unreachable() {
    for (requests, reachable) in [
        (&[(0, 400), (400, 800)][..], true),
        (&[(0, 400), (400, 800), (800, 1200)], false),
        // Overlapping timeouts count as one.
        (&[(0, 400), (1, 401), (2, 402), (3, 403)], true),
        (&[(0, 400), (1, 401), (400, 800), (700, 1100), (900, 1300)], false),
        // A timeout after a very short wait does not count.
        (&[(0, 199), (200, 399), (400, 599), (600, 799)], true),
        (&[(0, 200), (200, 400), (400, 600)], false),
    ] {
        let mut detector = detector();
        record_timeouts(&mut detector, requests);
        assert_eq!(detector.is_reachable(&id(1)), reachable, "{requests:?}");
    }
}

#[test]
fn slow_peer_is_probed_immediately_and_stays_reachable_while_responding() {
    let mut detector = detector();
    for round in 0..20 {
        let start = round * 1500;
        record_timeouts(&mut detector, &[(start, start + 400), (start + 400, start + 800)]);
        assert_eq!(due(&mut detector, start + 800), [id(1)], "round {round}");
        detector.on_response(&id(1), start + 800, start + 1300);
        // This request was sent before the last response arrived, so its timeout is ignored.
        record_timeouts(&mut detector, &[(start + 1000, start + 1400)]);
        assert!(detector.is_reachable(&id(1)), "round {round}");
        assert_eq!(due(&mut detector, start + 1450), [], "it answers: no probe");
    }
}

#[test]
fn probes_alone_detect_an_unresponsive_peer() {
    let mut detector = detector();
    record_timeouts(&mut detector, &[(0, 400)]);
    let mut probes = Vec::new();
    for now_ms in (400..10_000).step_by(50) {
        if !due(&mut detector, now_ms).is_empty() {
            probes.push(now_ms);
            record_timeouts(&mut detector, &[(now_ms, now_ms + 800)]);
        }
        if !detector.is_reachable(&id(1)) {
            break;
        }
    }
    assert_eq!(probes, [400, 1400]);
    assert!(!detector.is_reachable(&id(1)));
}

#[test]
fn request_timeout_adapts_to_peer_round_trip_time() {
    let mut detector = detector();
    assert_eq!(detector.timeout_ms(&id(1)), 400, "nothing is known");
    for _ in 0..50 {
        detector.record_round_trip(&id(1), 1_000, 0);
        detector.record_round_trip(&id(2), 250_000, 0);
    }
    assert_eq!(detector.timeout_ms(&id(1)), 200, "at least half of the maximum");
    let stable = detector.timeout_ms(&id(2));
    assert!((250..260).contains(&stable), "{stable}");
    // A peer with variable latency gets a longer timeout.
    for number in 0..50 {
        detector.record_round_trip(&id(2), 220_000 + number % 2 * 60_000, number);
    }
    assert!(detector.timeout_ms(&id(2)) > 300);
    // The timeout doubles after each expiry, up to the maximum.
    let mut timeouts = Vec::new();
    for number in 1..=3 {
        record_timeouts(&mut detector, &[(number * 1000, number * 1000 + 400)]);
        timeouts.push(detector.timeout_ms(&id(1)));
    }
    assert_eq!(timeouts, [400, 400, 400]);
    detector.on_response(&id(1), 5000, 5001);
    assert_eq!(detector.timeout_ms(&id(1)), 200);
}

#[test]
fn peer_latency_estimate_tracks_recent_reads_and_expires() {
    let mut detector = FailureDetector::new(1000);
    assert_eq!(detector.latency(&id(1), 0), None, "nothing is known yet");
    for number in 0..100 {
        detector.record_round_trip(&id(1), 400 + number % 2 * 200, 5000);
    }
    let pace = detector.latency(&id(1), 5000 + LATENCY_TTL_MS).unwrap();
    assert!((450..=550).contains(&pace.mean_us), "{pace:?}");
    // The usual deviation from the mean is about 100 us, and four times that counts as late.
    assert!((800..=1000).contains(&pace.late_us), "{pace:?}");
    assert_eq!(
        detector.latency(&id(1), 5001 + LATENCY_TTL_MS),
        None,
        "the estimate expired"
    );
    detector.on_late_read(&id(1));
    assert!(detector.latency(&id(1), 5000).unwrap().is_late);
    detector.record_round_trip(&id(1), 500, 5000);
    assert!(
        !detector.latency(&id(1), 5000).unwrap().is_late,
        "it has answered"
    );
    detector.record_round_trip(&id(1), 50_000, 7000);
    assert!(
        detector.latency(&id(1), 7000).unwrap().mean_us > 5000,
        "one long read is seen at once"
    );
}
