//! The region state in a view, and the merging of bucket policies between regions.

use dynamo_core::bucket::{BucketPolicy, Conflict};
use dynamo_core::formats::FORMATS;
use dynamo_core::membership::View;
use dynamo_core::regions::{RegionName, RegionStage, Registration, Roster};
use dynamo_core::types::ClusterId;

use super::support::{exchange, view};

fn upgraded(number: usize) -> View {
    let mut view = view(number);
    view.finish_upgrade(FORMATS);
    view
}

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
    view.merge_region_policies(&entries, from.policy_floor(), remote_wins);
}

#[test]
fn gossip_keeps_the_newest_registration_and_stage() {
    for (older, newer) in [
        ((1, false, 255), (1, false, 256)),
        ((1, false, 9), (1, true, 0)),
        ((1, true, 9), (2, false, 0)),
    ] {
        let (mut first, mut second) = (upgraded(0), upgraded(1));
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
fn region_state_is_neither_written_before_the_upgrade_nor_inherited_by_cloned_volumes() {
    let mut unfinished = view(0);
    unfinished.update_roster(Roster::found_database);
    assert_eq!(unfinished.policies().count(), 0);

    let mut original = upgraded(0);
    original.update_roster(Roster::found_database);
    register(&mut original, 1, false, 0);
    let clone = ClusterId([3; 16]);
    assert_eq!(original.for_new_cluster(clone).roster(), Roster::new(clone));
}

#[test]
fn joining_region_adopts_existing_policies_and_keeps_its_own_despite_an_earlier_purge() {
    let (mut eu, mut us) = (upgraded(0), upgraded(1));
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
