//! Tests that restarts and transfers do no more work than a large member can afford.

use std::{fs, os::unix::fs::FileExt as _};

use bytes::Bytes;
use dynamo_history::assert_read;
use dynamo_node::Config;
use dynamo_proto::{
    admin::{TasksRequest, bucket::Conflict},
    v1::{self, update_request::Operation},
};
use futures::future::join_all;

use crate::{
    conditional::{expect_written, put_if, put_with_op_id, set_policy},
    harness::{Cluster, ClusterSpec, count, put, until},
};

const RECORDS: u64 = 3000;
const VALUE_BYTES: u64 = 100;

fn with_checkpoints(config: &mut Config) {
    config.background.checkpoint_bytes = 1 << 10;
}

fn value(number: u64) -> String {
    format!("{number:0width$}", width = VALUE_BYTES as usize)
}

/// Writes the records to all replicas.
async fn load(cluster: &Cluster, ttl_ms: u64) {
    let request = |number: u64| v1::PutRequest {
        ttl_ms,
        w: count(3),
        ..put(&format!("key-{number}"), &value(number), &Bytes::new())
    };
    for first in (0..RECORDS).step_by(50) {
        join_all((first..first + 50).map(|number| cluster.put_ok(0, request(number)))).await;
    }
}

/// Returns the work of building Merkle trees since the node started, in operations of 8 records.
async fn rebuild_operations(cluster: &Cluster, index: usize) -> u64 {
    let response = cluster.admin(index).tasks(TasksRequest {}).await.unwrap();
    let mut tasks = response.into_inner().tasks.into_iter();
    tasks.find(|task| task.name == "rebuild").unwrap().operations
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_with_a_checkpoint_replays_no_log_and_builds_no_tree() {
    let mut cluster = Cluster::start(ClusterSpec {
        configure_node: |index, config| {
            if index == 0 {
                with_checkpoints(config);
            }
        },
        ..ClusterSpec::new(3, 3)
    })
    .await;
    load(&cluster, 0).await;
    cluster.stop_node(0).await;
    let files = fs::read_dir(cluster.dir(0).join("data"))
        .unwrap()
        .map(Result::unwrap);
    let logs = files.filter(|file| {
        file.path()
            .extension()
            .is_some_and(|extension| extension == "log")
    });
    assert_eq!(logs.map(|log| log.metadata().unwrap().len()).sum::<u64>(), 0);
    cluster.start_node(0).await;
    cluster.restart_node(1).await;
    cluster.wait_equal_trees().await;
    assert_eq!(rebuild_operations(&cluster, 0).await, 0);
    assert!(rebuild_operations(&cluster, 1).await > RECORDS / 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn scrub_finds_a_block_that_no_request_reads() {
    let mut cluster = Cluster::start(ClusterSpec {
        configure: |config| {
            with_checkpoints(config);
            config.background.scrub_interval_ms = 10_000;
            config.background.recovery_delay_ms = 500;
        },
        ..ClusterSpec::new(3, 3)
    })
    .await;
    load(&cluster, 0).await;
    // Moves the records from the log into a table file.
    cluster.stop_node(0).await;
    let files = fs::read_dir(cluster.dir(0).join("data")).unwrap();
    let has_records = |path: &std::path::PathBuf| {
        let (bytes, digits) = (fs::read(path).unwrap(), value(0));
        bytes
            .windows(digits.len())
            .any(|window| window == digits.as_bytes())
    };
    let table = files.map(|file| file.unwrap().path()).find(has_records).unwrap();
    let table = fs::OpenOptions::new().write(true).open(table).unwrap();
    table
        .write_all_at(b"damage", table.metadata().unwrap().len() / 2)
        .unwrap();

    cluster.start_node(0).await;
    cluster.wait_for_exit(0).await;
    cluster.start_node(0).await;
    until("the store is rebuilt", || async {
        cluster.status(0).await.keys_estimate >= RECORDS
    })
    .await;
    cluster.wait_equal_trees().await;
    assert_read!(cluster.local_values(0, "key-7").await, [value(7).as_str()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_of_counters_and_conditional_keys_resumes_after_both_sides_restart() {
    let spec = ClusterSpec {
        partitions: 8,
        configure_node: |index, config| {
            config.background.bytes_per_s_max = (index == 3).then_some(64 << 10);
        },
        ..ClusterSpec::new(5, 0).with_ring_size(3)
    };
    let mut cluster = Cluster::start(spec).await;
    set_policy(&cluster, "counters", Conflict::Counter).await;
    let write = async |number: u64| {
        let key = format!("key-{number}");
        let conditional = put_with_op_id("default", &key, &value(number), &Bytes::new());
        expect_written(put_if(&cluster, 0, conditional).await.unwrap());
        let increment = v1::UpdateRequest {
            bucket: "counters".into(),
            key: key.into(),
            operation: Some(Operation::Increment(1)),
            ..v1::UpdateRequest::default()
        };
        cluster.kv(0).update(increment).await.unwrap();
    };
    for first in (0..RECORDS / 2).step_by(20) {
        join_all((first..first + 20).map(&write)).await;
    }
    cluster.wait_equal_trees().await;
    let pulled = async |cluster: &Cluster, index| {
        cluster
            .metric(index, "dynamo_pulled_bytes_total", "by=\"run\"")
            .await
    };

    let epoch = cluster.commit(0, &cluster.target(&[0, 1, 3])).await;
    until("a partition is copied", || async {
        pulled(&cluster, 3).await > 0
    })
    .await;
    let before = pulled(&cluster, 3).await;
    for index in [3, 2] {
        cluster.restart_node(index).await;
    }
    cluster.wait_for_ring(epoch, &[0, 1, 3]).await;
    let after = pulled(&cluster, 3).await;

    let epoch = cluster.commit(0, &cluster.target(&[0, 1, 4])).await;
    cluster.wait_for_ring(epoch, &[0, 1, 4]).await;
    let total = pulled(&cluster, 4).await;
    assert_eq!(
        cluster
            .metric(4, "dynamo_pulled_bytes_total", "by=\"exchange\"")
            .await,
        0
    );
    assert!(
        total > RECORDS / 2 * VALUE_BYTES && before + after <= total,
        "{before} + {after} of {total}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn expiring_records_are_transferred_once_as_files() {
    let spec = ClusterSpec {
        partitions: 8,
        configure: with_checkpoints,
        ..ClusterSpec::new(4, 0).with_ring_size(3)
    };
    let mut cluster = Cluster::start(spec).await;
    load(&cluster, 3_600_000).await;
    let epoch = cluster.commit(0, &cluster.target(&[0, 1, 3])).await;
    cluster.wait_for_ring(epoch, &[0, 1, 3]).await;
    let pulled = |label| cluster.metric(3, "dynamo_pulled_bytes_total", label);
    assert_eq!(
        (pulled("by=\"exchange\"").await, pulled("by=\"page\"").await),
        (0, 0)
    );
    let bytes_per_record = pulled("by=\"run\"").await / RECORDS;
    assert!(
        (VALUE_BYTES..2 * VALUE_BYTES).contains(&bytes_per_record),
        "{bytes_per_record}"
    );
    cluster.restart_node(3).await;
    cluster.wait_equal_trees().await;
    assert_eq!(rebuild_operations(&cluster, 3).await, 0);
}
