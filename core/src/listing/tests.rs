//! Tests of range listings, positions and scan buffers.

use std::collections::BTreeSet;

use super::*;
use crate::types::Zone;
use crate::version::{Actor, Content, Dot, Sibling, Stamp};

/// A replica's records in ring order.
type Replica = BTreeMap<Position, KeyState>;

const NODES: usize = 3;

fn member(index: usize) -> MemberId {
    MemberId::new(format!("node-{index}")).unwrap()
}

fn candidates(reachable: [bool; NODES]) -> Vec<Candidate> {
    let all = reachable.into_iter().enumerate();
    all.map(|(index, reachable)| Candidate {
        member: member(index),
        zone: Zone::default(),
        reachable,
    })
    .collect()
}

fn dot(counter: u64) -> Dot {
    Dot {
        actor: Actor {
            incarnation: 1,
            epoch: 0,
        },
        counter,
    }
}

fn state(context: &[Dot], dot: Dot, content: Content) -> KeyState {
    let sibling = Sibling {
        stamp: Stamp(0),
        expires_at_ms: None,
        op_id: None,
        content,
        has_own_expiry: false,
    };
    KeyState::from_write(&context.iter().copied().collect(), dot, sibling)
}

fn value() -> KeyState {
    state(&[], dot(1), Content::Value(Bytes::from_static(b"x")))
}

fn tombstone() -> KeyState {
    state(&[dot(1)], dot(2), Content::Tombstone)
}

fn position(key: u32) -> Position {
    Position::new("default", &key.to_be_bytes()).unwrap()
}

/// Returns the response of a replica that scans `page_size` records per page.
fn page(replica: &Replica, after: Option<&Position>, page_size: usize) -> ScanPage {
    let remaining = replica
        .iter()
        .filter(|(position, _)| after.is_none_or(|after| *position > after));
    let records: Vec<_> = remaining.take(page_size).collect();
    let scanned = |(position, state): &(&Position, &KeyState)| ScannedKey {
        position: (*position).clone(),
        state: state.without_values(),
    };
    ScanPage {
        entries: records.iter().map(scanned).collect(),
        position: records.last().map(|(position, _)| (*position).clone()),
        done: records.len() < page_size,
    }
}

/// Runs a listing to completion. `respond` returns the page or the failure for each request.
fn run(
    listing: &mut RangeListing,
    mut respond: impl FnMut(&PageRequest) -> Result<ScanPage, FailureKind>,
) -> (Vec<Position>, ListingStep) {
    let mut keys = Vec::new();
    for _ in 0..10_000 {
        for request in listing.next_requests() {
            let page = respond(&request);
            listing.add_page(&request.member, page);
        }
        while let Some(key) = listing.next_key() {
            keys.push(key.position);
        }
        if listing.progress() != ListingStep::Pages {
            return (keys, listing.progress());
        }
    }
    panic!("the listing does not end");
}

fn index_of(member: &MemberId) -> usize {
    member.as_str().trim_start_matches("node-").parse().unwrap()
}

struct XorShift(u64);

impl XorShift {
    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % bound as u64) as usize
    }
}

/// Each put and delete reaches at least W = 2 of 3 replicas, page sizes are random, and one replica may fail
/// at any time. The listing must return exactly the live keys, in order and without duplicates.
#[test]
fn quorum_listing_reflects_all_acknowledged_puts_and_deletes() {
    let mut random = XorShift(0x5eed_1157);
    for round in 0..500 {
        let mut replicas = [Replica::new(), Replica::new(), Replica::new()];
        let mut live = BTreeSet::new();
        for key in 0..random.below(60) as u32 {
            let deleted = random.below(3) == 0;
            let misses = (random.below(NODES), random.below(NODES));
            for (node, replica) in replicas.iter_mut().enumerate() {
                let record = replica.entry(position(key)).or_default();
                if node != misses.0 {
                    record.merge(&value());
                }
                if deleted && node != misses.1 {
                    record.merge(&tombstone());
                }
            }
            if !deleted {
                live.insert(position(key));
            }
        }
        for replica in &mut replicas {
            replica.retain(|_, record| *record != KeyState::new());
        }
        let failing_node = random.below(2 * NODES);
        let mut pages_before_failure = random.below(6);
        let mut listing = RangeListing::new(candidates([true; NODES]), 2, None, 0);
        let (keys, end) = run(&mut listing, |request| {
            let node = index_of(&request.member);
            if node == failing_node && pages_before_failure == 0 {
                return Err(FailureKind::Unreachable);
            }
            pages_before_failure = pages_before_failure.saturating_sub(1);
            Ok(page(&replicas[node], request.after.as_ref(), 1 + random.below(8)))
        });
        assert_eq!(end, ListingStep::Done, "round {round}");
        assert_eq!(keys, live.into_iter().collect::<Vec<_>>(), "round {round}");
    }
}

#[test]
fn listing_resumes_after_the_given_position() {
    let replica: Replica = (0..20).map(|key| (position(key), value())).collect();
    let all: Vec<Position> = replica.keys().cloned().collect();
    for after in [0, 7, 19] {
        let mut listing = RangeListing::new(candidates([true; NODES]), 2, Some(all[after].clone()), 0);
        let (keys, end) = run(&mut listing, |request| {
            Ok(page(&replica, request.after.as_ref(), 3))
        });
        assert_eq!((keys.as_slice(), end), (&all[after + 1..], ListingStep::Done));
    }
}

#[test]
fn next_page_is_requested_only_from_the_lagging_replica() {
    let long: Replica = (0..100).map(|key| (position(key), value())).collect();
    let mut listing = RangeListing::new(candidates([true; NODES]), 2, None, 0);
    let requests = listing.next_requests();
    assert_eq!(requests.len(), 2);
    assert_eq!(listing.next_requests(), [], "each page is asked for once");
    listing.add_page(&member(0), Ok(page(&long, None, 10)));
    assert_eq!(listing.next_key(), None, "the other one has not looked yet");
    assert_eq!(listing.next_requests(), []);
    let behind = page(&long, None, 4);
    listing.add_page(&member(1), Ok(behind.clone()));
    let requests = listing.next_requests();
    assert_eq!(
        requests,
        [PageRequest {
            member: member(1),
            after: behind.position
        }]
    );
    assert_eq!(std::iter::from_fn(|| listing.next_key()).count(), 4);
}

#[test]
fn listing_reports_unavailable_with_too_few_replicas() {
    let mut listing = RangeListing::new(candidates([true, false, false]), 2, None, 0);
    assert_eq!(listing.next_requests(), []);
    let unreachable = |index| FailedReplica {
        member: member(index),
        kind: FailureKind::Unreachable,
    };
    let failed = vec![unreachable(2), unreachable(1)];
    assert_eq!(
        listing.progress(),
        ListingStep::Unavailable {
            needed: 2,
            got: 1,
            failed
        }
    );
}

#[test]
fn page_that_does_not_advance_counts_as_replica_failure() {
    let replica: Replica = (0..9).map(|key| (position(key), value())).collect();
    let good = page(&replica, None, 5);
    let stuck = ScanPage {
        entries: Vec::new(),
        position: None,
        done: false,
    };
    let backwards = ScanPage {
        entries: good.entries.iter().rev().cloned().collect(),
        ..good.clone()
    };
    let beyond = ScanPage {
        position: good.entries.first().map(|entry| entry.position.clone()),
        ..good
    };
    for bad in [stuck, backwards, beyond] {
        let mut listing = RangeListing::new(candidates([true; NODES]), 1, None, 0);
        let (keys, end) = run(&mut listing, |request| match index_of(&request.member) {
            0 => Ok(bad.clone()),
            _ => Ok(page(&replica, request.after.as_ref(), 5)),
        });
        assert_eq!((keys.len(), end), (9, ListingStep::Done));

        let mut alone = RangeListing::new(candidates([true, false, false]), 1, None, 0);
        let (keys, end) = run(&mut alone, |_| Ok(bad.clone()));
        assert!(
            keys.is_empty()
                && matches!(
                    end,
                    ListingStep::Unavailable {
                        needed: 1,
                        got: 0,
                        ..
                    }
                )
        );
    }
}

#[test]
fn listing_yields_no_keys_without_a_quorum_of_pages() {
    let replica: Replica = (0..9).map(|key| (position(key), value())).collect();
    let mut listing = RangeListing::new(candidates([true, true, false]), 2, None, 0);
    assert_eq!(listing.next_requests().len(), 2);
    listing.add_page(&member(0), Ok(page(&replica, None, 20)));
    listing.add_page(&member(1), Err(FailureKind::TimedOut));
    assert_eq!(listing.next_key(), None, "the other one may hold a delete");
    assert!(matches!(
        listing.progress(),
        ListingStep::Unavailable {
            needed: 2,
            got: 1,
            ..
        }
    ));
}

#[test]
fn late_and_unknown_pages_are_ignored() {
    let mut listing = RangeListing::new(candidates([true; NODES]), 1, None, 0);
    listing.add_page(&member(0), Err(FailureKind::TimedOut));
    listing.add_page(
        &member(2),
        Ok(ScanPage {
            entries: Vec::new(),
            position: None,
            done: true,
        }),
    );
    assert_eq!(listing.progress(), ListingStep::Pages);
}

#[test]
fn positions_round_trip_and_sort_by_hash_bucket_and_key() {
    let keys = [b"".as_slice(), b"a", b"a\0", b"ab", b"\0", b"\xff\xff"];
    let buckets = ["a", "a-b", "ab", "default"];
    let mut all: Vec<Position> = buckets
        .iter()
        .flat_map(|bucket| keys.iter().map(|key| Position::new(bucket, key).unwrap()))
        .collect();
    for position in &all {
        assert_eq!(position.hash(), KeyHash::of(position.bucket(), &position.key()));
        assert_eq!(
            Position::decode(position.as_bytes().clone()).as_ref(),
            Ok(position)
        );
    }
    all.sort();
    let parts = |position: &Position| {
        (
            position.hash(),
            position.bucket().len(),
            position.bucket().to_owned(),
            position.key(),
        )
    };
    assert!(all.windows(2).all(|pair| parts(&pair[0]) < parts(&pair[1])));
    assert!(all.windows(2).all(|pair| pair[0].as_bytes() < pair[1].as_bytes()));
    assert!(Position::new(&"b".repeat(255), b"").is_ok() && Position::new(&"b".repeat(256), b"").is_err());
}

/// Splits a scan of the whole hash space into 16 partitions, of which every third is skipped.
#[test]
fn scan_buffer_yields_exactly_the_keys_of_each_requested_partition() {
    let replica: Replica = (0..100).map(|key| (position(key), value())).collect();
    for page_keys in [1, 3, 50, 1000] {
        let mut buffer = ScanBuffer::new(page(&replica, None, page_keys), None).unwrap();
        for partition in (0..16_u64).filter(|partition| partition % 3 != 1) {
            let hashes = partition << 60..=(partition << 60) | (u64::MAX >> 4);
            let mut listing = RangeListing::new(candidates([true, false, false]), 1, None, 0);
            let (keys, end) = run(&mut listing, |request| {
                loop {
                    if let Some(page) = buffer.take_page(&hashes, request.after.as_ref()) {
                        return Ok(page);
                    }
                    let after = buffer.continuation().cloned();
                    buffer = ScanBuffer::new(page(&replica, after.as_ref(), page_keys), after).unwrap();
                }
            });
            let expected = replica.keys().filter(|key| hashes.contains(&key.hash().0));
            assert_eq!(keys, expected.cloned().collect::<Vec<_>>());
            assert_eq!(end, ListingStep::Done);
        }
    }
    let mut unordered = page(&replica, None, 10);
    unordered.entries.swap(2, 3);
    assert!(ScanBuffer::new(unordered, None).is_none());
}
