//! Tests of administrative features (locating a key's copies, background tasks, the ring history) and of the
//! guarantees of each durability mode.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use dynamo_history::assert_read;
use dynamo_node::config::DurabilityMode;
use dynamo_proto::{
    admin::{LocateRequest, MembershipLogRequest, PauseTaskRequest, TasksRequest},
    v1::{self, located_copy::Role},
};
use tonic::Code;

use crate::harness::{Cluster, ClusterSpec, count, fast, put, until, until_every};

#[tokio::test(flavor = "multi_thread")]
async fn locate_finds_every_copy_and_queries_each_node_once() {
    let mut cluster = Cluster::start(ClusterSpec::fast(6, 0)).await;
    let key = cluster.key_with(|primaries, _| primaries[0] != 0).await;
    let (primaries, fallbacks) = cluster.placement(&key).await;
    cluster.stop_node(primaries[0]).await;
    let request = v1::PutRequest {
        w: count(3),
        ..put(&key, "value", &Bytes::new())
    };
    cluster.kv(primaries[1]).put(request).await.unwrap();
    for index in cluster.running() {
        cluster.wait_down(index, primaries[0]).await;
    }
    let locate = |ttl| LocateRequest {
        bucket: String::new(),
        key: Bytes::copy_from_slice(key.as_bytes()),
        ttl,
    };
    // Each node queries three others, so four hops reach all five.
    let response = cluster
        .admin(fallbacks[2])
        .locate(locate(4))
        .await
        .unwrap()
        .into_inner();
    let role = |copy: &v1::LocatedCopy| (copy.member_id.clone(), copy.role(), copy.hint_for.clone());
    let copies: BTreeSet<_> = response
        .copies
        .iter()
        .map(|copy| format!("{:?}", role(copy)))
        .collect();
    let expected = [
        (Cluster::id(primaries[1]), Role::Primary, String::new()),
        (Cluster::id(primaries[2]), Role::Primary, String::new()),
        (Cluster::id(fallbacks[0]), Role::Hint, Cluster::id(primaries[0])),
    ];
    assert_eq!(copies, expected.iter().map(|copy| format!("{copy:?}")).collect());
    assert_eq!(response.copies.len(), 3, "each once");
    assert_eq!(response.asked, 5, "each once");
    let digests: BTreeSet<_> = response.copies.iter().map(|copy| copy.digest).collect();
    assert_eq!(digests.len(), 1);
    let one_hop = cluster
        .admin(fallbacks[2])
        .locate(locate(1))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(one_hop.asked, 4, "itself and three others");
    let status = cluster.admin(0).locate(locate(17)).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_background_task_does_no_work_until_resumed() {
    let cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    let exchanges = async || {
        let tasks = cluster
            .admin(0)
            .tasks(TasksRequest {})
            .await
            .unwrap()
            .into_inner()
            .tasks;
        let task = tasks.into_iter().find(|task| task.name == "exchange").unwrap();
        (task.paused, task.operations)
    };
    until("exchanges run", || async { exchanges().await.1 > 0 }).await;
    cluster.pause(0, "exchange", true).await;
    // Running exchanges continue to their next pause point. The count must then stay constant for several
    // intervals.
    let mut previous = None;
    until_every(Duration::from_secs(1), "exchanges pause", async || {
        let now = exchanges().await;
        previous.replace(now) == Some(now)
    })
    .await;
    let last = previous.unwrap();
    assert!(last.0);
    cluster.pause(0, "exchange", false).await;
    until("exchanges resume", || async { exchanges().await.1 > last.1 }).await;
    let request = PauseTaskRequest {
        name: "everything".into(),
        paused: true,
    };
    let status = cluster.admin(0).pause_task(request).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
    assert!(
        status.message().contains("hints"),
        "the error lists the tasks: {status}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn membership_log_is_identical_on_all_nodes_and_survives_full_restart() {
    let mut cluster = Cluster::start(ClusterSpec::fast(4, 2)).await;
    let mut histories = Vec::new();
    for _ in 0..2 {
        for index in 0..4 {
            let log = cluster
                .admin(index)
                .membership_log(MembershipLogRequest {})
                .await
                .unwrap()
                .into_inner();
            assert!(!log.entries.is_empty());
            histories.push(log);
        }
        for index in 0..4 {
            cluster.stop_node(index).await;
        }
        for index in 0..4 {
            cluster.start_node(index).await;
        }
        cluster.wait_ready().await;
    }
    assert!(histories.iter().all(|log| *log == histories[0]));
}

async fn start_with(configure: fn(&mut dynamo_node::Config)) -> Cluster {
    Cluster::start(ClusterSpec {
        configure,
        ..ClusterSpec::new(3, 0)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn buffered_writes_are_readable_before_sync_and_dw_forces_a_sync() {
    let mut cluster = start_with(|config| {
        fast(config);
        config.durability.mode = DurabilityMode::Buffered;
        config.durability.interval_ms = 60_000;
    })
    .await;
    crate::rebuilds::wait_until_confirmed(&cluster).await;
    let syncs = cluster.metric_sum("dynamo_writer_syncs", "").await;
    let reply = cluster.put_ok(0, put("key", "value", &Bytes::new())).await;
    let outcome = reply.outcome.unwrap();
    assert!(outcome.acks >= 2 && outcome.durable == 0, "{outcome:?}");
    for index in 0..3 {
        assert_read!(cluster.read(index, "key").await.unwrap(), ["value"]);
    }
    assert_eq!(
        cluster.metric_sum("dynamo_writer_syncs", "").await,
        syncs,
        "nothing was synced for it"
    );
    let durable = v1::PutRequest {
        dw: count(1),
        ..put("key", "next", &reply.context)
    };
    let outcome = cluster.put_ok(1, durable).await.outcome.unwrap();
    assert!(outcome.durable >= 1, "{outcome:?}");
    // A clean stop flushes buffered writes.
    for index in 0..3 {
        cluster.stop_node(index).await;
    }
    for index in 0..3 {
        cluster.start_node(index).await;
    }
    cluster.wait_ready().await;
    assert_read!(cluster.read(2, "key").await.unwrap(), ["next"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_n_mode_syncs_each_write_on_at_least_one_node() {
    let cluster = start_with(|config| {
        fast(config);
        config.durability.mode = DurabilityMode::OneOfN;
        config.durability.interval_ms = 60_000;
    })
    .await;
    // The put does not wait for a sync (§5), but at least one node syncs soon afterwards.
    for number in 0..20 {
        let syncs = cluster.metric_sum("dynamo_writer_syncs", "").await;
        let request = put(&format!("key-{number}"), "value", &Bytes::new());
        cluster.kv(number % 3).put(request).await.unwrap();
        until("one node syncs it", || async {
            cluster.metric_sum("dynamo_writer_syncs", "").await > syncs
        })
        .await;
    }
}
