//! Two buckets share a disk that serves one read at a time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use dynamo_proto::{
    admin::{SlowRequestsRequest, TopRequest, diagnostics_client::DiagnosticsClient},
    v1,
};
use futures::FutureExt as _;
use parking_lot::Mutex;

use super::{COLD, disk::Disk};
use crate::harness::{Cluster, ClusterSpec, get, put, until, within_deadline};

const BULK_CALLERS: usize = 64;
const QUEUE_SECONDS: &str = "dynamo_bucket_queue_seconds_total";
const READ_TIME: Duration = Duration::from_millis(2);

static DISK: Mutex<()> = Mutex::new(());
static DISK_QUEUE: AtomicUsize = AtomicUsize::new(0);

const SERIAL: Disk = Disk {
    blocks: true,
    is_cold: |key| key.windows(COLD.len()).any(|part| part == COLD.as_bytes()),
    wait: || {
        DISK_QUEUE.fetch_add(1, Relaxed);
        let disk = DISK.lock();
        // sleep: the simulated duration of a read.
        std::thread::sleep(READ_TIME);
        DISK_QUEUE.fetch_sub(1, Relaxed);
        parking_lot::MutexGuard::unlock_fair(disk);
    },
};

fn cold_get(bucket: &str, index: usize) -> v1::GetRequest {
    v1::GetRequest {
        bucket: bucket.to_owned(),
        absent_ok: true,
        ..get(&format!("{COLD}-{index}"))
    }
}

fn background<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request
        .metadata_mut()
        .insert("dynamo-priority", "background".parse().unwrap());
    request
}

/// Sends background work to node 0, and a light workload to the last node until the disk's queue stays short. All
/// nodes use the same disk.
async fn run_both_workloads(nodes: usize) -> Cluster {
    static EXCLUSIVE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _disk = EXCLUSIVE.lock().await;
    let cluster = Cluster::start(ClusterSpec {
        configure: |config| {
            config.limits.request_timeout_ms = 30_000;
            config.log.slow_request_ms = 2;
        },
        start: |config| dynamo_node::start_on(SERIAL, config).boxed(),
        ..ClusterSpec::new(nodes, 1).with_factor(1)
    })
    .await;
    cluster
        .put_ok(0, background(put("warm", "value", &Bytes::new())))
        .await;
    let stop = Arc::new(AtomicBool::new(false));
    let callers: Vec<_> = (0..BULK_CALLERS)
        .map(|index| {
            let (mut kv, stop) = (cluster.kv(0), Arc::clone(&stop));
            tokio::spawn(async move {
                while !stop.load(Relaxed) {
                    kv.get(background(cold_get("bulk", index))).await.unwrap();
                }
            })
        })
        .collect();
    until("the bulk load alone fills the disk's queue", || async {
        DISK_QUEUE.load(Relaxed) >= 16
    })
    .await;
    assert_eq!(cluster.metric(0, QUEUE_SECONDS, "").await, 0);

    let light_workload = async {
        let mut short_queues = 0;
        while short_queues < 50 {
            let is_short = DISK_QUEUE.load(Relaxed) <= 8;
            short_queues = if is_short { short_queues + 1 } else { 0 };
            cluster.kv(nodes - 1).get(cold_get("light", 0)).await.unwrap();
        }
    };
    within_deadline("the disk's queue stays short", light_workload).await;
    stop.store(true, Relaxed);
    for caller in callers {
        caller.await.unwrap();
    }
    assert!(cluster.metric(0, QUEUE_SECONDS, "bulk").await > 0);
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn background_work_waits_for_a_light_workload_on_another_node() {
    let cluster = run_both_workloads(2).await;
    assert_eq!(cluster.metric(1, QUEUE_SECONDS, "").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn background_work_waits_for_a_light_workload_without_failing_and_diagnostics_name_it() {
    let cluster = run_both_workloads(1).await;
    let mut diagnostics = DiagnosticsClient::new(cluster.channel(0, cluster.node(0).admin));
    let top = diagnostics.top(TopRequest::default()).await.unwrap().into_inner();
    let queue_us = |name: &str| {
        let bucket = top.buckets.iter().find(|bucket| bucket.bucket == name);
        bucket.unwrap().queue_mean_us
    };
    assert!(queue_us("bulk") > 0 && queue_us("light") == 0, "{top:?}");
    assert_eq!(top.clients[0].client, "127.0.0.1");
    let query = SlowRequestsRequest {
        bucket: "light".to_owned(),
        ..SlowRequestsRequest::default()
    };
    let slow = diagnostics.slow_requests(query).await.unwrap().into_inner();
    let newest = &slow.requests[0];
    assert!(newest.disk_us >= READ_TIME.as_micros() as u64, "{newest:?}");
    assert_eq!((newest.queue_us, newest.result.as_str()), (0, "OK"));
}
