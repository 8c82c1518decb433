//! The region state in a view, and the merging of bucket policies between regions.

use dynamo_core::bucket::{BucketPolicy, Conflict};
use dynamo_core::membership::View;
use dynamo_core::regions::{RegionName, RegionStage, Registration, Roster};
use dynamo_core::types::ClusterId;

use super::support::{exchange, view};

fn register(view: &mut View, generation: u32, is_unlinked: bool, heartbeat: u64) -> Registration {
    let registration = Registration {
        generation,
        is_unlinked,
        cluster: ClusterId([9; 16]),
        heartbeat,
    };
    view.update_roster(|roster| {
        roster
            .registrations
            .insert(RegionName::new("us").unwrap(), registration)
    });
    registration
}

fn set(view: &mut View, name: &str, conflict: Conflict) {
    let policy = BucketPolicy {
        conflict,
        ..BucketPolicy::default_for(name)
    };
    view.set_bucket(policy, false).unwrap();
}

fn pull_policies(view: &mut View, from: &View, remote_wins: bool) {
    let entries: Vec<_> = from
        .bucket_entries()
        .map(|(name, entry)| (name.to_owned(), entry.clone()))
        .collect();
    let edits: Vec<_> = from
        .policy_edit_entries()
        .map(|(name, entry)| (name.to_owned(), entry.clone()))
        .collect();
    view.merge_region_policies(&entries, &edits, from.policy_floor(), remote_wins);
}

#[test]
fn gossip_keeps_the_newest_registration_and_stage() {
    for (older, newer) in [
        ((1, false, 255), (1, false, 256)),
        ((1, false, 9), (1, true, 0)),
        ((1, true, 9), (2, false, 0)),
    ] {
        let (mut first, mut second) = (view(0), view(1));
        register(&mut first, older.0, older.1, older.2);
        first.update_roster(|roster| roster.decide(false));
        let newest = register(&mut second, newer.0, newer.1, newer.2);
        second.update_roster(Roster::found_database);
        exchange(&mut first, &mut second);
        let roster = View::decode(first.encode()).unwrap().roster();
        assert_eq!(roster, second.roster());
        assert_eq!(roster.stage, RegionStage::Complete(first.cluster_id()));
        assert_eq!(roster.registrations.into_values().collect::<Vec<_>>(), [newest]);
        assert_eq!(first.buckets().1, [], "the entries are not mistaken for policies");
    }
}

#[test]
fn region_state_is_not_inherited_by_cloned_volumes() {
    let mut original = view(0);
    original.update_roster(Roster::found_database);
    register(&mut original, 1, false, 0);
    let clone = ClusterId([3; 16]);
    assert_eq!(original.for_new_cluster(clone).roster(), Roster::new(clone));
}

#[test]
fn joining_region_adopts_existing_policies_and_keeps_its_own_despite_an_earlier_purge() {
    let (mut eu, mut us) = (view(0), view(1));
    set(&mut eu, "likes", Conflict::Counter);
    set(&mut eu, "purged", Conflict::Set);
    eu.delete_bucket("purged");
    eu.purge_deleted_buckets(eu.buckets().0.deleted_version());
    set(&mut us, "likes", Conflict::Set);
    set(&mut us, "likes", Conflict::Lww);
    set(&mut us, "sessions", Conflict::Lww);
    set(&mut us, "deleted", Conflict::Lww);
    us.delete_bucket("deleted");

    pull_policies(&mut us, &eu, true);
    pull_policies(&mut eu, &us, false);
    assert_eq!(eu.buckets_digest(), us.buckets_digest());
    let (buckets, _) = eu.buckets();
    let rules: Vec<_> = buckets
        .iter()
        .map(|policy| (policy.name.as_str(), policy.conflict))
        .collect();
    assert_eq!(rules, [("likes", Conflict::Counter), ("sessions", Conflict::Lww)]);
}

const BUCKET: &str = "orders";

/// Returns linked regions that share a policy with a TTL.
fn regions<const N: usize>() -> [View; N] {
    let mut first = view(0);
    set(&mut first, BUCKET, Conflict::Lww);
    edit(&mut first, 0, |policy| policy.ttl_ms = Some(1000));
    std::array::from_fn(|index| {
        let mut view = first.for_new_cluster(ClusterId([index as u8; 16]));
        register(&mut view, 1, false, 0);
        view
    })
}

fn edit(view: &mut View, now_ms: u64, change: impl FnOnce(&mut BucketPolicy)) {
    let mut policy = view.buckets().0.policy(BUCKET);
    change(&mut policy);
    view.edit_policy(BUCKET, now_ms, |view| view.set_bucket(policy, false))
        .unwrap();
}

fn delete(view: &mut View, now_ms: u64) {
    view.edit_policy(BUCKET, now_ms, |view| view.delete_bucket(BUCKET));
}

/// Exchanges policies, and returns the common policy and the settings with a conflict.
fn converge(first: &mut View, second: &mut View) -> (Option<BucketPolicy>, Vec<&'static str>) {
    pull_policies(first, second, false);
    pull_policies(second, first, false);
    assert_eq!(first.buckets_digest(), second.buckets_digest());
    assert_eq!(first.policy_conflicts(), second.policy_conflicts());
    let conflicts = first
        .policy_conflicts()
        .into_iter()
        .map(|(_, setting, _)| setting);
    (first.buckets().0.get(BUCKET).cloned(), conflicts.collect())
}

#[test]
fn changes_of_different_settings_in_two_regions_merge() {
    let [mut eu, mut us] = regions();
    for (now_ms, w) in [(10, 3), (20, 1)] {
        edit(&mut eu, now_ms, |policy| policy.w = Some(w));
    }
    edit(&mut us, 30, |policy| policy.ttl_ms = None);
    let (policy, conflicts) = converge(&mut us, &mut eu);
    let policy = policy.unwrap();
    assert_eq!((policy.w, policy.ttl_ms, conflicts), (Some(1), None, vec![]));
}

#[test]
fn later_change_of_a_setting_wins_and_only_a_concurrent_one_is_a_conflict() {
    let [mut eu, mut us] = regions();
    for now_ms in [10, 11, 12] {
        edit(&mut eu, now_ms, |policy| policy.ttl_ms = Some(now_ms));
    }
    edit(&mut us, 20, |policy| policy.ttl_ms = None);
    let (policy, conflicts) = converge(&mut eu, &mut us);
    assert_eq!((policy.unwrap().ttl_ms, conflicts), (None, vec!["ttl"]));
    // The clock of eu is behind, but its change follows the other.
    edit(&mut eu, 15, |policy| policy.ttl_ms = Some(7));
    let (policy, conflicts) = converge(&mut us, &mut eu);
    assert_eq!((policy.unwrap().ttl_ms, conflicts), (Some(7), vec![]));
}

#[test]
fn repeated_removal_of_a_ttl_reaches_other_regions_and_overrides_no_change() {
    let [mut eu, mut us] = regions();
    let removed_at =
        |time_ms| move |policy: &mut BucketPolicy| (policy.ttl_ms, policy.ttl_removed_ms) = (None, time_ms);
    edit(&mut eu, 1000, removed_at(2000));
    converge(&mut us, &mut eu);
    // The other region has the higher version.
    edit(&mut us, 3000, removed_at(4000));
    for (now_ms, w) in [(3100, 3), (3200, 1)] {
        edit(&mut eu, now_ms, |policy| policy.w = Some(w));
    }
    let (policy, conflicts) = converge(&mut us, &mut eu);
    assert_eq!((policy.unwrap().ttl_removed_ms, conflicts), (4000, vec![]));

    edit(&mut eu, 5000, |policy| {
        (policy.ttl_ms, policy.ttl_removed_ms) = (Some(7), 0);
    });
    for now_ms in [6000, 7000] {
        edit(&mut us, now_ms, removed_at(now_ms + 1000));
    }
    let (policy, conflicts) = converge(&mut us, &mut eu);
    let policy = policy.unwrap();
    assert_eq!(
        (policy.ttl_ms, policy.ttl_removed_ms, conflicts),
        (Some(7), 0, vec![])
    );
}

#[test]
fn change_that_one_member_has_pulled_does_not_undo_a_later_change_at_another_member() {
    let [mut eu, mut us] = regions();
    let mut peer = view(1).for_new_cluster(eu.cluster_id());
    exchange(&mut peer, &mut eu);
    for (now_ms, w) in [(10, 3), (20, 1)] {
        edit(&mut us, now_ms, |policy| policy.w = Some(w));
    }
    pull_policies(&mut eu, &us, false);
    edit(&mut peer, 30, |policy| policy.ttl_ms = None);
    exchange(&mut peer, &mut eu);
    assert_eq!(peer.buckets_digest(), eu.buckets_digest());
    let (policy, conflicts) = converge(&mut us, &mut eu);
    let policy = policy.unwrap();
    assert_eq!((policy.w, policy.ttl_ms, conflicts), (Some(1), None, vec![]));
}

#[test]
fn deletion_of_a_policy_is_ordered_with_a_change_as_a_whole() {
    for (deleted_ms, rule, conflict) in [(10, Some(Conflict::Lww), "ttl"), (30, None, "deletion")] {
        let [mut eu, mut us] = regions();
        delete(&mut eu, deleted_ms);
        edit(&mut us, 20, |policy| policy.ttl_ms = None);
        let (policy, conflicts) = converge(&mut eu, &mut us);
        assert_eq!(
            (policy.map(|policy| policy.conflict), conflicts),
            (rule, vec![conflict])
        );
    }
}

#[test]
fn random_changes_in_three_regions_converge_and_the_last_one_holds() {
    for seed in 1..200_u64 {
        let mut state = seed;
        let mut below = |bound: u64| {
            state = dynamo_core::types::digest_u64(&state.to_be_bytes());
            state % bound
        };
        let mut views: [View; 3] = regions();
        for now_ms in 1..30 {
            let source = views[below(3) as usize].clone();
            let view = &mut views[below(3) as usize];
            match below(8) {
                0 => delete(view, now_ms),
                1 | 2 => edit(view, now_ms, |policy| policy.w = Some(1 + below(3) as u32)),
                3 | 4 => edit(view, now_ms, |policy| policy.ttl_ms = Some(1 + below(3))),
                _ => pull_policies(view, &source, false),
            }
        }
        edit(&mut views[below(3) as usize], 1000, |policy| {
            policy.ttl_ms = Some(99);
        });
        for step in 0..12 {
            let source = views[step % 3].clone();
            pull_policies(&mut views[(step + 1) % 3], &source, false);
        }
        for view in &views {
            assert_eq!(view.buckets_digest(), views[0].buckets_digest(), "seed {seed}");
            assert_eq!(view.buckets().0.policy(BUCKET).ttl_ms, Some(99), "seed {seed}");
        }
    }
}
