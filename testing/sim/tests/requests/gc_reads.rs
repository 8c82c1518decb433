//! Garbage collection reads in proportion to the garbage, not to the data.

use dynamo_proto::v1;
use dynamo_sim::host;
use dynamo_storage::{DataKey, records};

use super::harness::{Cluster, ClusterOptions, put, run, wait_until};

const VALUE_BYTES: usize = 4000;
const OPTIONS: ClusterOptions = ClusterOptions {
    nodes: 3,
    configure: |config| {
        config.background.gc_grace_ms = 2000;
        config.background.exchange_interval_ms = 3_600_000;
    },
};

async fn send(cluster: &Cluster, request: &str) {
    let response = cluster.http(0, 7700, request).await;
    assert!(response.starts_with("HTTP/1.1 20"), "{response}");
}

/// Returns the record bytes that all nodes scan in the next ten garbage collection intervals.
async fn wait_for_scans(cluster: &Cluster) -> usize {
    let total = || {
        (0..3)
            .map(|node| cluster.volume(node).data.scanned_bytes())
            .sum::<usize>()
    };
    let before = total();
    host::sleep(10_000).await;
    total() - before
}

fn is_stored(cluster: &Cluster, key: &str) -> bool {
    let key = DataKey::new("files", key.as_bytes()).unwrap();
    (0..3).any(|node| {
        records::read(&cluster.volume(node).data.memory(), &key)
            .unwrap()
            .is_some()
    })
}

#[test]
fn scans_read_only_garbage() {
    run(OPTIONS, 1, |cluster| async move {
        for number in 0..100_u64 {
            let request = v1::PutRequest {
                bucket: "files".into(),
                ttl_ms: number % 2 * 86_400_000,
                ..put(&format!("key-{number}"), &"v".repeat(VALUE_BYTES), 3)
            };
            cluster.kv(0).put(request).await.unwrap();
        }
        send(&cluster, "PUT /v1/sets?conflict=set").await;
        send(&cluster, &format!("POST /v1/sets/large?add={}", "m".repeat(1000))).await;
        wait_for_scans(&cluster).await;
        assert_eq!(wait_for_scans(&cluster).await, 0, "idle");

        send(&cluster, "DELETE /v1/files/key-0?w=all").await;
        send(&cluster, "PUT /v1/files/key-1?ttl=4s&w=all").await;
        assert!(wait_for_scans(&cluster).await < VALUE_BYTES);
        assert!(!is_stored(&cluster, "key-0") && !is_stored(&cluster, "key-1"));

        cluster.kill(2);
        wait_for_scans(&cluster).await;
        wait_for_scans(&cluster).await;
        // The set may be checked once more, at the end of its retry window.
        assert!(wait_for_scans(&cluster).await < VALUE_BYTES, "a member is down");
    });
}

#[test]
fn garbage_from_before_a_restart_is_collected() {
    run(OPTIONS, 1, |cluster| async move {
        send(&cluster, "PUT /v1/files/brief?ttl=20s&w=all").await;
        wait_for_scans(&cluster).await;
        for node in 0..3 {
            cluster.kill(node);
            cluster.start(node);
        }
        assert!(is_stored(&cluster, "brief"));
        wait_until("the record is collected", || async {
            !is_stored(&cluster, "brief")
        })
        .await;
    });
}
