//! Opens the stores and restores the backups that earlier releases wrote. `testing/released/README.md`
//! describes the fixtures.

mod contents;
mod fixtures;

use std::{fs, process::Command};

use dynamo_local::LocalRing;
use dynamo_proto::admin::{
    LocalGetRequest, LocalGetResponse, PreferenceListRequest, PreferenceListResponse, RepairRequest,
    admin_client::AdminClient,
};
use dynamo_test_cluster::{
    ProcessCluster, binary, http_get, lock_exclusive, set_node_config, wait_for_hint_delivery,
};
use dynamo_test_support::{until, until_ok};
use tonic::transport::Channel;

use self::fixtures::{
    Fixture, GENERATION_1, GENERATION_2, GENERATION_4, GENERATION_4_WITH_LIMITS, GENERATION_5, Source,
};

/// The member that was killed before the last writes.
const STALE_MEMBER: &str = "node-3";
/// The number of partitions of every fixture's ring.
const PARTITIONS: u32 = 8;

#[tokio::test(flavor = "multi_thread")]
async fn generation_1_stores_open() {
    open_stores(&GENERATION_1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn generation_2_stores_open() {
    open_stores(&GENERATION_2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn generation_2_backup_is_restored() {
    restore_backup(&GENERATION_2, &["backup/latest"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn generation_4_stores_open() {
    open_stores(&GENERATION_4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn generation_4_backup_is_restored() {
    restore_backup(&GENERATION_4, &["backup/latest"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn generation_4_stores_with_limits_open() {
    open_stores(&GENERATION_4_WITH_LIMITS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn generation_4_encrypted_backup_is_restored() {
    let args = ["encrypted/latest", "--identity-file", "test-key"];
    restore_backup(&GENERATION_4_WITH_LIMITS, &args).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn generation_5_stores_open() {
    open_stores(&GENERATION_5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn generation_5_backup_is_restored() {
    restore_backup(&GENERATION_5, &["backup/latest"]).await;
}

/// Starts current nodes on a copy of the fixture's stores, at new addresses, and checks all data.
async fn open_stores(fixture: &Fixture) {
    let _exclusive = lock_exclusive().await;
    let ring = ProcessCluster::start_with(fixture.nodes, fixture.nodes, |settings| {
        fixture.unpack(settings.dir.parent().unwrap());
        settings.dir.set_file_name("data");
        // Background anti-entropy could hide a lost hint, and garbage collection would remove the tombstone.
        let yaml = "background: {exchangeIntervalMs: 86400000, gcIntervalMs: 86400000}";
        set_node_config(settings, yaml);
    })
    .await;
    assert!(!ring.created());

    // Before any get, which would trigger read repair.
    if fixture.hints > 0 {
        wait_for_delivered_hints(&ring, fixture.hints).await;
    } else {
        repair_stale_member(&ring).await;
    }
    check_missed_writes(&ring).await;

    for member in primaries(&ring, "default", "gone").await {
        let record = local_get(&ring, &member, "default", "gone").await.state.unwrap();
        let is_tombstone: Vec<bool> = record.siblings.iter().map(|sibling| sibling.tombstone).collect();
        assert_eq!(is_tombstone, [true], "the deleted key on {member}");
    }
    if fixture.has_generation_5_data {
        // Only the checkpoint shows that this context has seen a part of the compacted increments.
        let token = fs::read_to_string(ring.scratch_dir().join("context-before-compaction")).unwrap();
        let args = ["update", "map", "compacted", "visits", "--drop", "--bucket=users"];
        let output = dynamoctl(&ring)
            .args(args)
            .args(["--context", token.trim()])
            .output();
        let errors = String::from_utf8(output.unwrap().stderr).unwrap();
        assert!(errors.contains("INVALID_CONTEXT"), "{errors}");
    }
    contents::check(&ring, fixture, Source::Stores).await;
}

/// Restores the fixture's backup into a ring with other members, zones, N and Q, and checks all data. Paths in
/// `args` are relative to the archive.
async fn restore_backup(fixture: &Fixture, args: &[&str]) {
    let _exclusive = lock_exclusive().await;
    let ring = ProcessCluster::start_with(2, 1, |settings| {
        settings.layout.factor = Some(2);
        settings.layout.partitions = Some(2 * PARTITIONS);
    })
    .await;
    fixture.unpack(ring.scratch_dir());
    let output = dynamoctl(&ring).args(["backup", "restore"]).args(args).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{output:?}");
    contents::check(&ring, fixture, Source::Backup).await;
}

/// Waits until no hint is left, and the other members have delivered exactly `count` since they started.
async fn wait_for_delivered_hints(ring: &LocalRing, count: u64) {
    wait_for_hint_delivery(ring).await;
    until_ok("the nodes count the delivered hints", async || {
        // Until its store is confirmed, the stale member also keeps a hint of each write that it receives.
        let holders = ring.nodes().iter().filter(|node| node.member() != STALE_MEMBER);
        let counts = holders.map(|node| {
            let metrics = http_get(node.addresses().http, "/metrics");
            let mut lines = metrics.lines();
            let value = lines.find_map(|line| line.strip_prefix("dynamo_hints_delivered_total "));
            value.unwrap().parse::<u64>().unwrap()
        });
        let delivered: u64 = counts.sum();
        if delivered == count {
            Ok(())
        } else {
            Err(delivered)
        }
    })
    .await;
}

/// Runs anti-entropy between the stale member and both other members, for every partition.
async fn repair_stale_member(ring: &LocalRing) {
    let mut admin = admin(ring, STALE_MEMBER).await;
    for partition in 0..PARTITIONS {
        // An exchange fails until both nodes have built their Merkle trees.
        until("the partition is repaired", async || {
            let response = admin.repair(RepairRequest { partition }).await;
            response.is_ok_and(|response| response.get_ref().exchanged.len() == 2)
        })
        .await;
    }
}

/// Checks that the stale member's own store has the writes that it missed.
async fn check_missed_writes(ring: &LocalRing) {
    let mut checked_keys = 0;
    for number in 201..=220 {
        let key = format!("k{number}");
        let primaries = primaries(ring, "default", &key).await;
        if primaries.iter().any(|member| member == STALE_MEMBER) {
            let versions = local_get(ring, STALE_MEMBER, "default", &key).await.versions;
            let values: Vec<_> = versions.into_iter().map(|version| version.value).collect();
            assert_eq!(values, [format!("value {number}")], "{key} on {STALE_MEMBER}");
            checked_keys += 1;
        }
    }
    assert!(checked_keys > 0);
}

/// Returns a `dynamoctl` command for the ring, which runs in the directory of the extracted archive.
fn dynamoctl(ring: &ProcessCluster) -> Command {
    let addresses = ring.nodes()[0].addresses();
    let mut command = Command::new(binary("dynamoctl"));
    command
        .current_dir(ring.scratch_dir())
        .arg("--timeout=1m")
        .env("DYNAMO_ENDPOINT", addresses.client.to_string())
        .env("DYNAMO_ADMIN", addresses.admin.to_string());
    command
}

async fn admin(ring: &LocalRing, member: &str) -> AdminClient<Channel> {
    let node = ring.nodes().iter().find(|node| node.member() == member);
    ring.admin(node.unwrap()).await.unwrap()
}

async fn local_get(ring: &LocalRing, member: &str, bucket: &str, key: &str) -> LocalGetResponse {
    let request = LocalGetRequest {
        bucket: bucket.to_owned(),
        key: key.to_owned().into(),
    };
    let response = admin(ring, member).await.local_get(request).await;
    response.unwrap().into_inner()
}

async fn preference_list(ring: &LocalRing, bucket: &str, key: &str) -> PreferenceListResponse {
    let request = PreferenceListRequest {
        bucket: bucket.to_owned(),
        key: key.to_owned().into(),
    };
    let response = admin(ring, "node-1").await.preference_list(request).await;
    response.unwrap().into_inner()
}

async fn primaries(ring: &LocalRing, bucket: &str, key: &str) -> Vec<String> {
    let entries = preference_list(ring, bucket, key).await.entries.into_iter();
    let primaries: Vec<String> = entries
        .filter_map(|entry| entry.primary.then_some(entry.member_id))
        .collect();
    assert_eq!(primaries.len(), ring.layout().factor as usize);
    primaries
}
