//! The gossip of bucket limits, and their independence of the bucket's policy.

use dynamo_core::bucket::{BUCKETS_MAX, BucketPolicy, limits::BucketLimits};
use dynamo_core::membership::{PolicyEntry, View};
use dynamo_core::types::ClusterId;

use super::support::{exchange, view};

const LIMITS: BucketLimits = BucketLimits {
    requests_per_second: 100,
    storage_bytes: 1 << 30,
};

fn limits(view: &View) -> Vec<(String, BucketLimits)> {
    view.bucket_limits().into_iter().collect()
}

fn create(view: &mut View, bucket: &str) {
    view.set_bucket(BucketPolicy::default_for(bucket), true).unwrap();
}

fn limited_view() -> View {
    let mut view = view(0);
    create(&mut view, "a");
    view.set_bucket_limits("a", LIMITS);
    view
}

fn purge(view: &mut View) {
    view.purge_deleted_buckets(view.buckets().0.deleted_version());
}

fn bucket_entries(view: &View) -> Vec<(String, PolicyEntry)> {
    let entries = view.bucket_entries();
    entries
        .map(|(name, entry)| (name.to_owned(), entry.clone()))
        .collect()
}

#[test]
fn limits_spread_and_survive_policy_changes_restarts_and_copies() {
    let (mut first, mut second) = (limited_view(), view(1));
    exchange(&mut first, &mut second);
    let changed = BucketPolicy {
        ttl_ms: Some(1),
        ..BucketPolicy::default_for("a")
    };
    second.set_bucket(changed, false).unwrap();
    create(&mut second, "a");
    let restarted = View::decode(second.encode()).unwrap();
    for view in [&second, &restarted, &second.for_new_cluster(ClusterId([9; 16]))] {
        assert_eq!(limits(view), [("a".to_owned(), LIMITS)]);
    }
    second.set_bucket_limits("a", BucketLimits::default());
    exchange(&mut first, &mut second);
    assert_eq!(limits(&first), []);
}

#[test]
fn limits_need_a_policy() {
    let mut view = view(0);
    create(&mut view, "a");
    view.set_bucket_limits("b", LIMITS);
    let names: Vec<&str> = view.policies().map(|(name, _)| name).collect();
    assert_eq!(names, ["a"]);
}

#[test]
fn limits_are_settings_that_use_no_policy_slot() {
    let mut view = limited_view();
    assert!(view.policy("!region-limits/a").is_some());
    assert_eq!(bucket_entries(&view).len(), 1);
    assert_eq!(view.buckets().1, []);
    (1..BUCKETS_MAX).for_each(|number| create(&mut view, &format!("b{number}")));
}

#[test]
fn limits_survive_the_deletion_of_their_policy_in_another_region() {
    let (mut local, mut remote) = (limited_view(), view(1));
    remote.merge_region_policies(&bucket_entries(&local), &[], 0, false);
    assert!(remote.delete_bucket("a"));
    remote.remove_bucket_limits("a");
    local.merge_region_policies(&bucket_entries(&remote), &[], 0, false);
    assert!(local.buckets().0.get("a").is_none());
    assert_eq!(limits(&local), [("a".to_owned(), LIMITS)]);
    purge(&mut local);
    create(&mut local, "a");
    assert_eq!(limits(&local), [("a".to_owned(), LIMITS)]);
}

#[test]
fn limits_survive_the_deletion_of_their_policy_at_a_node_that_lacks_them() {
    let (mut first, mut stale) = (limited_view(), view(1));
    create(&mut stale, "a");
    assert!(stale.delete_bucket("a"));
    exchange(&mut first, &mut stale);
    for view in [&first, &stale] {
        assert_eq!(limits(view), [("a".to_owned(), LIMITS)]);
    }
}

#[test]
fn recreated_policy_does_not_inherit_removed_limits() {
    let (mut first, mut stale) = (limited_view(), view(1));
    exchange(&mut first, &mut stale);
    first.delete_bucket("a");
    first.remove_bucket_limits("a");
    assert_eq!(limits(&first), []);
    create(&mut first, "a");
    exchange(&mut first, &mut stale);
    assert_eq!((limits(&first), limits(&stale)), (vec![], vec![]));
}

#[test]
fn limits_of_deleted_policies_are_purged_from_all_views() {
    let (mut first, mut second, mut rolled_back) = (limited_view(), view(1), view(2));
    for number in 0..20 {
        let bucket = format!("t{number}");
        create(&mut first, &bucket);
        first.set_bucket_limits(&bucket, LIMITS);
        exchange(&mut first, &mut rolled_back);
        first.delete_bucket(&bucket);
        first.remove_bucket_limits(&bucket);
        exchange(&mut first, &mut second);
        purge(&mut first);
    }
    exchange(&mut first, &mut second);
    exchange(&mut first, &mut rolled_back);
    for view in [&first, &second, &rolled_back] {
        let names: Vec<&str> = view.policies().map(|(name, _)| name).collect();
        assert_eq!(names, ["!floor", "!region-limits/a", "a"]);
        assert_eq!(limits(view), [("a".to_owned(), LIMITS)]);
    }
}

#[test]
fn first_limits_of_an_old_policy_are_not_mistaken_for_purged_ones() {
    let (mut first, mut second) = (limited_view(), view(1));
    create(&mut first, "b");
    first.delete_bucket("a");
    first.remove_bucket_limits("a");
    purge(&mut first);
    exchange(&mut first, &mut second);
    second.set_bucket_limits("b", LIMITS);
    exchange(&mut first, &mut second);
    assert_eq!(limits(&first), [("b".to_owned(), LIMITS)]);
}
