//! Deletion of bucket policies: tombstones, the purge, and compatibility with older releases.

use std::collections::BTreeMap;

use dynamo_core::bucket::{BUCKETS_MAX, BucketPolicy, Conflict, PolicyError};
use dynamo_core::membership::{Delta, DeltaRequest, View};

use super::support::{Random, exchange, view};

fn counter(name: &str) -> BucketPolicy {
    BucketPolicy {
        conflict: Conflict::Counter,
        ..BucketPolicy::default_for(name)
    }
}

fn names(view: &View) -> Vec<String> {
    view.buckets()
        .0
        .iter()
        .map(|policy| policy.name.clone())
        .collect()
}

fn all_policies(view: &View) -> Delta {
    view.delta_for(&DeltaRequest {
        policies: true,
        ..DeltaRequest::default()
    })
}

fn full_view() -> View {
    let mut view = view(0);
    for number in 0..BUCKETS_MAX {
        view.set_bucket(counter(&format!("b{number}")), false).unwrap();
    }
    view
}

fn purge(view: &mut View) {
    view.purge_deleted_buckets(view.buckets().0.deleted_version());
}

#[test]
fn deleted_policies_free_their_slots_once_they_are_purged() {
    let mut view = full_view();
    assert!(view.delete_bucket("b0") && !view.delete_bucket("b0"));
    assert_eq!(view.set_bucket(counter("t0"), false), Err(PolicyError::TooMany));
    assert!(
        view.clone().set_bucket(counter("b0"), false).is_ok(),
        "reuses its own slot"
    );
    for number in 0..50 {
        purge(&mut view);
        let name = format!("t{number}");
        view.set_bucket(counter(&name), false).unwrap();
        assert_eq!(view.set_bucket(counter("more"), false), Err(PolicyError::TooMany));
        assert_eq!(view.policies().len(), BUCKETS_MAX + 1, "and the floor");
        assert!(view.delete_bucket(&name));
    }
    assert_eq!(View::decode(view.encode()).unwrap(), view);
}

#[test]
fn outdated_view_does_not_bring_back_a_purged_policy() {
    let mut current = view(0);
    for name in ["gone", "stays"] {
        current.set_bucket(counter(name), false).unwrap();
    }
    let mut outdated = view(1);
    exchange(&mut outdated, &mut current);
    current.delete_bucket("gone");
    purge(&mut current);
    assert!(current.policy("gone").is_none());
    let mut new_node = view(2);
    exchange(&mut new_node, &mut current);
    exchange(&mut outdated, &mut new_node);
    for view in [&current, &outdated, &new_node] {
        assert_eq!(names(view), ["stays"]);
    }
}

#[test]
fn purge_keeps_a_policy_created_after_the_last_tombstone_was_replaced() {
    let (mut purger, mut other) = (view(0), view(1));
    purger.set_bucket(counter("again"), false).unwrap();
    purger.delete_bucket("again");
    exchange(&mut purger, &mut other);
    for name in ["again", "new"] {
        other.set_bucket(counter(name), false).unwrap();
    }
    purge(&mut purger);
    exchange(&mut purger, &mut other);
    assert_eq!(names(&purger), ["again", "new"]);
    assert_eq!(names(&other), ["again", "new"]);
}

#[test]
fn concurrent_policies_over_the_limit_are_stored() {
    let (mut first, mut second) = (full_view(), view(1));
    second.set_bucket(counter("a"), false).unwrap();
    exchange(&mut first, &mut second);
    assert_eq!(names(&second).len(), BUCKETS_MAX + 1);
    assert_eq!(View::decode(second.encode()).unwrap(), second);
}

#[test]
fn excess_policies_of_an_older_store_are_loaded_unless_they_were_purged() {
    let mut other = view(1);
    other.set_bucket(counter("z"), false).unwrap();
    let entry = other.policy("z").unwrap();
    // The number of entries, then the name, version and contents.
    let prefix = [1, 1, b'z', entry.version as u8, entry.bytes.len() as u8];
    let excess = [&prefix[..], &entry.bytes].concat();

    let mut loaded = full_view();
    loaded.merge_excess_policies(excess.clone().into()).unwrap();
    assert_eq!(
        (names(&loaded).len(), loaded.policy("z")),
        (BUCKETS_MAX + 1, Some(entry))
    );
    assert!(loaded.delete_bucket("z"));
    purge(&mut loaded);
    loaded.merge_excess_policies(excess.into()).unwrap();
    assert!(loaded.policy("z").is_none(), "the outdated record is ignored");
}

/// Each bucket is changed on one node only, so its last change is the expected outcome. Changes, gossip,
/// delayed messages and purge steps on all nodes interleave at random.
#[test]
fn random_changes_and_purges_converge_with_monotonic_versions() {
    const NODES: usize = 4;
    let mut purges = 0;
    for seed in 0..100 {
        let mut random = Random::new(seed);
        let mut views: Vec<View> = (0..NODES).map(view).collect();
        let (mut expected, mut versions) = (BTreeMap::new(), BTreeMap::new());
        let mut delayed = vec![all_policies(&views[0])];
        // For each node, the version that it is about to purge and the next member to exchange with.
        let mut purging = [(0, 0); NODES];
        let sync = |views: &mut [View], from: usize, to: usize| {
            for (from, to) in [(from, to), (to, from)] {
                let delta = all_policies(&views[from]);
                views[to].merge(delta);
            }
        };
        for step in 1..300 {
            let node = random.below(NODES);
            let name = format!("n{node}-{}", random.below(3));
            match random.below(8) {
                0 => {
                    let policy = BucketPolicy {
                        ttl_ms: Some(step),
                        ..counter(&name)
                    };
                    expected.insert(name, views[node].set_bucket(policy, false).unwrap());
                }
                1 => assert_eq!(
                    views[node].delete_bucket(&name),
                    expected.remove(&name).is_some(),
                    "seed {seed}"
                ),
                2 => delayed.push(all_policies(&views[node])),
                3 => drop(views[node].merge(delayed[random.below(delayed.len())].clone())),
                _ if purging[node].1 == NODES => {
                    views[node].purge_deleted_buckets(purging[node].0);
                    purges += usize::from(purging[node].0 > 0);
                    purging[node] = (views[node].buckets().0.deleted_version(), 0);
                }
                _ => {
                    sync(&mut views, node, purging[node].1);
                    purging[node].1 += 1;
                }
            }
            let buckets = views[node].buckets().0;
            for name in (0..NODES * 3).map(|number| format!("n{}-{}", number / 3, number % 3)) {
                let version = buckets.policy(&name).version;
                assert!(
                    versions.insert((node, name), version) <= Some(version),
                    "seed {seed}"
                );
            }
        }
        for other in (1..NODES).chain(1..NODES) {
            sync(&mut views, 0, other);
        }
        for view in &views {
            assert!(view.buckets().0.iter().eq(expected.values()), "seed {seed}");
            assert!(view.policies().eq(views[0].policies()), "seed {seed}");
        }
    }
    assert!(purges > 1000, "{purges}");
}
