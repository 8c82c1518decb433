//! Helpers that run `dynamoctl` against clusters of real nodes.
#![allow(dead_code, reason = "each test binary uses only some helpers")]

use std::{path::Path, time::Duration};

use dynamo_client::{Client, Context, Error};
use dynamo_local::{LocalRing, Settings};
use dynamo_proto::admin::{MerkleRootRequest, RingRequest, admin_client::AdminClient};
use dynamo_test_cluster::ProcessCluster;
use dynamo_test_support::until_ok;
use serde_json::Value;

use crate::runner::{RunOutput, command, run_with};

pub(crate) async fn ring(nodes: u32, zones: u32, factor: u32, partitions: u32) -> ProcessCluster {
    ring_with(nodes, zones, factor, partitions, |_| {}).await
}

pub(crate) async fn ring_with(
    nodes: u32,
    zones: u32,
    factor: u32,
    partitions: u32,
    configure: impl FnOnce(&mut Settings),
) -> ProcessCluster {
    ProcessCluster::start_with(nodes, zones, |settings| {
        settings.layout.factor = Some(factor);
        settings.layout.partitions = Some(partitions);
        configure(settings);
    })
    .await
}

pub(crate) async fn client(ring: &LocalRing) -> Client {
    let builder = Client::builder().endpoints(ring.endpoints());
    builder.deadline(Duration::from_secs(5)).connect().await.unwrap()
}

/// Runs `dynamoctl` with the addresses of all nodes, including stopped ones.
pub(crate) async fn ctl(ring: &LocalRing, arguments: &[&str]) -> RunOutput {
    run_with(ring_command(ring), arguments, b"").await
}

pub(crate) fn ring_command(ring: &LocalRing) -> tokio::process::Command {
    let mut command = command(&ring.endpoints());
    let admins = ring.nodes().iter().map(|node| node.addresses().admin.to_string());
    command.env("DYNAMO_ADMIN", admins.collect::<Vec<_>>().join(","));
    command
}

/// Retries a put until it is acknowledged, since only acknowledged writes are guaranteed to be readable.
pub(crate) async fn put(client: &Client, key: &str, value: &str, context: &Context) {
    until_ok(&format!("{key} is written"), || {
        client.put(key, value.to_owned(), context)
    })
    .await;
}

pub(crate) async fn values(client: &Client, key: &str) -> Vec<String> {
    let get = async || match client.get(key).await {
        Err(Error::NotFound { .. }) => Ok(None),
        result => result.map(Some),
    };
    let Some(found) = until_ok(&format!("{key} is read"), get).await else {
        return Vec::new();
    };
    let values = found
        .values()
        .map(|value| String::from_utf8(value.to_vec()).unwrap());
    let mut values: Vec<String> = values.collect();
    values.sort();
    values
}

/// Returns the sum of all Merkle tree roots in the cluster, which counts each record's hash N times.
pub(crate) async fn sum_merkle_roots(ring: &LocalRing) -> u64 {
    let mut sum = 0_u64;
    for node in ring.nodes() {
        let mut admin = AdminClient::connect(format!("http://{}", node.addresses().admin))
            .await
            .unwrap();
        let ring = admin
            .ring(RingRequest {})
            .await
            .unwrap()
            .into_inner()
            .ring
            .unwrap();
        for partition in 0..ring.owners.len() as u32 {
            let root = until_ok("the Merkle tree is built", async || {
                match admin.merkle_root(MerkleRootRequest { partition }).await {
                    Ok(root) if root.get_ref().rebuilding => Err("rebuilding"),
                    Ok(root) => Ok(root.into_inner().root),
                    // A node that is not a primary of the partition rejects the request.
                    Err(_) => Ok(0),
                }
            });
            sum = sum.wrapping_add(root.await);
        }
    }
    sum
}

/// Returns the sum of all record hashes according to a backup's manifest.
pub(crate) fn sum_backup_hashes(dir: &Path, name: &str) -> u64 {
    let text = std::fs::read(dir.join("backups").join(name)).unwrap();
    let manifest: Value = serde_json::from_slice(&text).unwrap();
    let slices = manifest["slices"].as_object().unwrap();
    assert_eq!(slices.len(), 256);
    let sums = slices
        .values()
        .map(|slice| u64::from_str_radix(slice["sum"].as_str().unwrap(), 16).unwrap());
    sums.fold(0, u64::wrapping_add)
}

pub(crate) fn files(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten();
    entries
        .map(|file| file.unwrap().file_name().into_string().unwrap())
        .collect()
}
