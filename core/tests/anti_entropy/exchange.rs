//! Tests of anti-entropy exchanges without failures.

use bytes::Bytes;
use dynamo_core::anti_entropy::exchange::{HASHES_PER_MESSAGE, KEYS_PER_MESSAGE};
use dynamo_core::anti_entropy::{ExchangeEffect, ExchangeEvent, ExchangeMode, has_changes_for};
use dynamo_core::listing::Position;
use dynamo_core::version::{Content, KeyState};

use super::support::{Random, Replica, Session, Traffic, equal_pair, exchange, exchange_while, keys};

/// The number of diverged keys, by type of divergence.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Diverged {
    /// Keys for which `a` is stale.
    a_behind: u64,
    /// Keys for which `b` is stale.
    b_behind: u64,
    /// Keys for which each side has a write that the other lacks.
    concurrent: u64,
}

fn diverge(a: &mut Replica, b: &mut Replica, keys: &[Position], random: &mut Random) -> Diverged {
    let mut diverged = Diverged::default();
    for key in keys {
        match random.below(6) {
            0 => a.put(key, "newer at a"),
            1 => a.write(key, Content::Tombstone, None, false),
            2 => b.put(key, "newer at b"),
            3 => b.set(key, None),
            4 => a.set(key, None),
            _ => {
                a.put(key, "at a");
                b.put(key, "at b");
            }
        }
        match (a.records.get(key), b.records.get(key)) {
            (None, Some(_)) => diverged.a_behind += 1,
            (Some(_), None) => diverged.b_behind += 1,
            (Some(local), Some(remote)) => {
                match (has_changes_for(remote, local), has_changes_for(local, remote)) {
                    (true, true) => diverged.concurrent += 1,
                    (true, false) => diverged.a_behind += 1,
                    (false, _) => diverged.b_behind += 1,
                }
            }
            (None, None) => unreachable!("one replica keeps the key"),
        }
    }
    diverged
}

fn merged(states: [Option<&KeyState>; 2]) -> KeyState {
    let mut all = KeyState::new();
    for state in states.into_iter().flatten() {
        all.merge(state);
    }
    all
}

/// Comparing equal trees takes one small message.
#[test]
fn exchange_of_equal_trees_takes_one_message() {
    for count in [0, 1, 20_000] {
        let (mut a, mut b) = equal_pair(&keys(count));
        let traffic = exchange(&mut a, &mut b, ExchangeMode::Both);
        assert!(traffic.report.complete && traffic.report.finished);
        assert_eq!((traffic.messages, traffic.report.hashes_compared), (1, 1));
        assert_eq!(traffic.report.keys_compared, 0);
        assert!(traffic.bytes <= 8 << 10, "{} bytes", traffic.bytes);
    }
}

/// An exchange repairs both sides to the merge of their states. Each differing key is transferred once, or
/// twice if both sides have new writes.
#[test]
fn divergent_replicas_converge_in_one_exchange() {
    let all = keys(3000);
    for seed in 0..30 {
        let mut random = Random::new(seed);
        let (mut a, mut b) = equal_pair(&all);
        // The number of differing keys ranges from one to all.
        let count = [1, 10, 300, 3000][seed as usize % 4];
        let begin = random.below(all.len() + 1 - count);
        let differing = &all[begin..begin + count];
        let diverged = diverge(&mut a, &mut b, differing, &mut random);
        let expected: Vec<KeyState> = all
            .iter()
            .map(|key| merged([a.records.get(key), b.records.get(key)]))
            .collect();
        let Traffic { report, .. } = exchange(&mut a, &mut b, ExchangeMode::Both);
        assert!(report.complete && report.finished, "seed {seed}");
        for (key, expected) in all.iter().zip(expected) {
            assert_eq!(a.records.get(key), Some(&expected), "seed {seed}: a");
            assert_eq!(b.records.get(key), Some(&expected), "seed {seed}: b");
        }
        assert_eq!(a.tree(), b.tree());
        assert_eq!(
            report.keys_pulled,
            diverged.a_behind + diverged.concurrent,
            "seed {seed}: {diverged:?}"
        );
        assert_eq!(
            report.keys_pushed,
            diverged.b_behind + diverged.concurrent,
            "seed {seed}: {diverged:?}"
        );
        assert_eq!(
            exchange(&mut a, &mut b, ExchangeMode::Both).messages,
            1,
            "then they are equal"
        );
    }
}

/// When one replica has missed updates, only those keys are transferred, whichever side starts the exchange.
#[test]
fn transfer_volume_is_proportional_to_divergent_keys() {
    let all = keys(20_000);
    for stale_initiates in [true, false] {
        let (mut behind, mut ahead) = equal_pair(&all);
        let diverged = 1000;
        for key in all.iter().step_by(all.len() / diverged) {
            ahead.put(key, "missed by the other");
        }
        let Traffic { report, bytes, .. } = if stale_initiates {
            exchange(&mut behind, &mut ahead, ExchangeMode::Both)
        } else {
            exchange(&mut ahead, &mut behind, ExchangeMode::Both)
        };
        assert_eq!(behind.records, ahead.records);
        let transferred = report.keys_pulled + report.keys_pushed;
        assert!(
            transferred <= diverged as u64 * 105 / 100,
            "{transferred} keys for {diverged} that diverged"
        );
        assert!(
            report.keys_compared <= 40 * diverged as u64,
            "{} keys listed",
            report.keys_compared
        );
        assert!(bytes <= 1 << 20, "{bytes} bytes");
    }
}

/// A small difference costs only the descent to the affected leaves.
#[test]
fn single_divergent_key_is_repaired_in_six_messages() {
    let all = keys(20_000);
    let (mut a, mut b) = equal_pair(&all);
    b.put(&all[77], "newer");
    let traffic = exchange(&mut a, &mut b, ExchangeMode::Both);
    // One message for the root, three for the levels, one for the key list and one for the record.
    assert_eq!(traffic.messages, 6);
    assert_eq!(traffic.report.hashes_compared, 1 + 3 * 16);
    assert_eq!((traffic.report.keys_pulled, traffic.report.keys_pushed), (1, 0));
    assert!(traffic.bytes <= 8 << 10, "{} bytes", traffic.bytes);
}

/// The leaves have more keys than fit in one message, on one side or both. `Session::perform` checks the size
/// of every effect.
#[test]
fn long_lists_are_read_page_by_page() {
    let all = keys(30_000);
    assert!(
        all.len() / 4096 * 64 > KEYS_PER_MESSAGE,
        "64 leaves do not fit into a message"
    );
    let (mut a, mut b) = equal_pair(&all);
    let mut empty = Replica::new(3);
    let traffic = exchange(&mut empty, &mut b, ExchangeMode::Both);
    assert_eq!(traffic.report.keys_pulled, all.len() as u64);
    assert_eq!(traffic.report.keys_pushed, 0);
    assert_eq!(empty.records, b.records);

    let mut empty = Replica::new(4);
    let traffic = exchange(&mut a, &mut empty, ExchangeMode::Both);
    assert_eq!(traffic.report.keys_pushed, all.len() as u64);
    assert_eq!(empty.records, a.records);

    for (number, key) in all.iter().enumerate() {
        if number % 3 == 0 {
            a.put(key, "newer");
        }
        if number % 4 == 0 {
            b.set(key, None);
        }
    }
    let traffic = exchange(&mut a, &mut b, ExchangeMode::Both);
    assert_eq!(traffic.report.keys_pushed, 15_000, "newer, missing or both");
    assert_eq!(traffic.report.keys_pulled, 0);
    assert_eq!(a.records, b.records);
    assert!(traffic.report.hashes_compared > 4096 && HASHES_PER_MESSAGE == 256);
}

/// A suspect store may hold records that its peers have garbage-collected, so it must not push any.
#[test]
fn pull_only_never_pushes() {
    let all = keys(500);
    for seed in 0..10 {
        let mut random = Random::new(seed);
        let (mut a, mut b) = equal_pair(&all);
        a.suspect = true;
        diverge(&mut a, &mut b, &all, &mut random);
        let (local, before) = (a.records.clone(), b.records.clone());
        let Traffic { report, .. } = exchange(&mut a, &mut b, ExchangeMode::PullOnly);
        assert!(report.complete);
        assert_eq!(report.keys_pushed, 0);
        assert!(report.keys_pulled > 0);
        assert_eq!(b.records, before, "seed {seed}: the peer is unchanged");
        for key in &all {
            let expected = merged([local.get(key), before.get(key)]);
            assert_eq!(a.records[key], expected, "seed {seed}: everything was pulled");
        }
    }
}

#[test]
fn push_only_delivers_everything_and_stores_nothing() {
    let all = keys(500);
    let (mut a, mut b) = equal_pair(&all);
    diverge(&mut a, &mut b, &all, &mut Random::new(1));
    let (local, before) = (a.records.clone(), b.records.clone());
    let Traffic { report, .. } = exchange(&mut a, &mut b, ExchangeMode::PushOnly);
    assert!(report.complete && report.keys_pushed > 0);
    assert_eq!(a.records, local);
    for key in &all {
        assert_eq!(b.records[key], merged([local.get(key), before.get(key)]));
    }
}

/// Both replicas accept writes and garbage-collect records during the exchange. All of the peer's initial
/// data still arrives, and collected records do not reappear.
#[test]
fn exchange_completes_under_concurrent_writes_and_tombstone_gc() {
    let all = keys(2000);
    for seed in 0..40 {
        let mut random = Random::new(seed);
        let (mut a, mut b) = equal_pair(&all[..1800]);
        diverge(&mut a, &mut b, &all[..600], &mut random);
        let before = b.records.clone();
        let mut collected = Vec::new();
        let traffic = exchange_while(&mut a, &mut b, ExchangeMode::Both, |a, b| {
            for _ in 0..20 {
                let key = &all[random.below(all.len())];
                match random.below(4) {
                    0 => a.put(key, "meanwhile at a"),
                    1 => b.put(key, "meanwhile at b"),
                    2 => b.write(key, Content::Value(Bytes::from_static(b"beside")), None, true),
                    _ => {
                        // Keys 1600..1800 are garbage-collected on both replicas at once.
                        let key = &all[1600 + random.below(200)];
                        a.set(key, None);
                        b.set(key, None);
                        collected.push(key.clone());
                    }
                }
            }
            // A key written after garbage collection is a new record.
            collected.retain(|key| !a.records.contains_key(key) && !b.records.contains_key(key));
        });
        assert!(traffic.report.complete, "seed {seed}");
        for (key, remote) in &before {
            let index = all.iter().position(|other| other == key).unwrap();
            if !(1600..1800).contains(&index) {
                let mut local = a.records[key].clone();
                assert!(
                    !local.merge(remote),
                    "seed {seed}: {key:?} was there at the beginning"
                );
            }
        }
        assert!(!collected.is_empty());
        for key in &collected {
            assert!(
                !a.records.contains_key(key) && !b.records.contains_key(key),
                "seed {seed}"
            );
        }
        assert_eq!(*a.tree(), a.build_tree());
        exchange(&mut a, &mut b, ExchangeMode::Both);
        assert_eq!(
            a.records, b.records,
            "seed {seed}: an exchange without writes converges"
        );
    }
}

/// Both replicas garbage-collect the keys between the key listing and the transfer.
#[test]
fn key_removed_during_exchange_is_not_an_error() {
    let all = keys(40);
    let (mut a, mut b) = (Replica::new(1), Replica::new(2));
    for key in &all[..20] {
        a.put(key, "only here");
    }
    for key in &all[20..] {
        b.put(key, "only there");
    }
    let mut messages = 0;
    let traffic = exchange_while(&mut a, &mut b, ExchangeMode::Both, |a, b| {
        messages += 1;
        // The differing keys span at most 40 leaves, so the hashes take five effects and the key lists two.
        if messages == 8 {
            for key in &all {
                a.set(key, None);
                b.set(key, None);
            }
        }
    });
    assert!(messages >= 9, "keys were to be pulled and pushed");
    assert!(traffic.report.complete);
    assert_eq!((traffic.report.keys_pulled, traffic.report.keys_pushed), (0, 0));
    assert!(
        a.records.is_empty() && b.records.is_empty(),
        "no record is resurrected"
    );
}

/// The peer is ahead in garbage-collecting a record and must not receive the record again.
#[test]
fn key_garbage_collected_by_the_peer_is_not_pushed_back() {
    let all = keys(30);
    let (mut a, mut b) = equal_pair(&all);
    for key in &all {
        a.put(key, "here");
        b.put(key, "there");
    }
    let mut session = Session::new(&a, ExchangeMode::Both);
    let mut effect = session.step(ExchangeEvent::Start);
    while !matches!(effect, ExchangeEffect::Done(_)) {
        if matches!(effect, ExchangeEffect::Pull { .. }) {
            for key in &all {
                b.set(key, None);
            }
        }
        let event = session.perform(effect, &mut a, &mut b);
        effect = session.step(event);
    }
    let report = session.traffic.report;
    assert!(report.complete);
    assert_eq!((report.keys_pulled, report.keys_pushed), (0, 0));
    assert!(b.records.is_empty());
}

/// Records that both replicas have marked for garbage collection are excluded from trees and key lists.
#[test]
fn records_marked_for_gc_are_not_exchanged() {
    let all = keys(50);
    let (mut a, mut b) = equal_pair(&all);
    for key in &all[..10] {
        a.mark(key);
        b.mark(key);
    }
    // One replica has proceeded to the second phase and removed the records.
    for key in &all[..10] {
        b.set(key, None);
    }
    b.put(&all[20], "newer");
    let traffic = exchange(&mut a, &mut b, ExchangeMode::Both);
    assert!(traffic.report.complete);
    assert_eq!((traffic.report.keys_pulled, traffic.report.keys_pushed), (1, 0));
    assert_eq!(b.records.len(), 40, "collected records were not resurrected");
}

/// For all pairs of states in a random history, `has_changes_for` is true exactly if a merge would change the
/// receiver.
#[test]
fn has_news_for_predicts_whether_merge_changes_state() {
    let key = &keys(1)[0];
    for seed in 0..50 {
        let mut random = Random::new(seed);
        let mut replicas = [Replica::new(1), Replica::new(2), Replica::new(3)];
        let mut states = Vec::new();
        for _ in 0..12 {
            let (target, other) = (random.below(3), random.below(3));
            match random.below(4) {
                0 => replicas[target].put(key, "value"),
                1 => replicas[target].write(key, Content::Tombstone, None, random.percent_chance(50)),
                2 => replicas[target].write(key, Content::Value(Bytes::from_static(b"beside")), None, true),
                _ => {
                    if let Some(state) = replicas[other].records.get(key).cloned() {
                        replicas[target].merge(key, &state);
                    }
                }
            }
            states.extend(replicas[target].records.get(key).cloned());
        }
        for local in &states {
            for remote in states.iter().filter(|remote| *remote != local) {
                let changes = remote.clone().merge(local);
                assert_eq!(has_changes_for(local, remote), changes, "seed {seed}");
                assert_eq!(
                    has_changes_for(local, &remote.without_values()),
                    changes,
                    "seed {seed}"
                );
            }
        }
    }
}
