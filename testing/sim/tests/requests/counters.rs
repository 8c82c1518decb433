//! An increment counts once even if one of its attempts stays hidden while a busy counter evicts the op ID of
//! the other.

use std::{ops::Range, time::Duration};

use dynamo_core::crdt::OP_IDS_MAX;
use dynamo_proto::{
    admin::{Bucket, SetBucketRequest, bucket::Conflict},
    v1::{self, typed_value::Value, update_request::Operation},
};
use dynamo_sim::host::{
    self,
    net::{
        self,
        LinkFault::{self, Cut, Slow},
    },
};
use futures::{StreamExt as _, future::join_all, stream};
use tokio::time::sleep;

use super::harness::{Cluster, ClusterOptions, computer, count, get, id, put, run, with_timeout};

/// The op ID of the increment that has two attempts.
const RETRIED: u64 = 0;
/// The op IDs of enough other increments to evict it.
const OTHERS: Range<u64> = 1..OP_IDS_MAX as u64 + 20;
/// The op IDs of the retries that are ahead of it in a coordinator's queue.
const QUEUED: Range<u64> = 1000..1003;
/// How long a search waits for a primary: the default peer timeout.
const SEARCH_MS: u64 = 500;

fn first_attempt(op_id: u64) -> v1::UpdateRequest {
    v1::UpdateRequest {
        bucket: "visits".into(),
        key: "home".into(),
        operation: Some(Operation::Increment(1)),
        op_id: u128::from(op_id).to_be_bytes().to_vec().into(),
        attempt: Some(v1::Attempt::default()),
        ..v1::UpdateRequest::default()
    }
}

fn retry(op_id: u64) -> v1::UpdateRequest {
    let attempt = v1::Attempt {
        retry_age_ms: 500,
        may_be_retry: false,
    };
    v1::UpdateRequest {
        attempt: Some(attempt),
        ..first_attempt(op_id)
    }
}

/// Returns true if the node acknowledges the update in time.
async fn send(cluster: &Cluster, node: usize, request: v1::UpdateRequest, timeout_ms: u64) -> bool {
    let request = with_timeout(Duration::from_millis(timeout_ms), request);
    cluster.kv(node).update(request).await.is_ok()
}

/// Sends the other increments to node 0, which acknowledges them without its peers.
async fn send_others(cluster: &Cluster) {
    let client = cluster.kv(0);
    let others = stream::iter(OTHERS).for_each_concurrent(16, async |op_id| {
        let request = v1::UpdateRequest {
            w: count(1),
            ..first_attempt(op_id)
        };
        let request = with_timeout(Duration::from_secs(10), request);
        client.clone().update(request).await.unwrap();
    });
    others.await;
}

/// Makes node 0 apply the first attempt after its deadline, so that no peer gets its receipt. Also applies one
/// other increment, which occupies the stalled writer. Later writes queue behind a metadata write.
async fn hide_first_attempt(cluster: &Cluster) {
    cluster.stall_disk(0, 200);
    let metadata_write = async {
        sleep(Duration::from_millis(10)).await;
        let bucket = Some(Bucket {
            name: "unused".into(),
            ..Bucket::default()
        });
        cluster
            .admin(0)
            .set_bucket(SetBucketRequest { bucket, limits: None })
            .await
            .unwrap();
    };
    let (_, (), is_acknowledged) = tokio::join!(
        send(cluster, 0, first_attempt(OTHERS.end), 2000),
        metadata_write,
        async {
            sleep(Duration::from_millis(20)).await;
            send(cluster, 0, first_attempt(RETRIED), 100).await
        }
    );
    assert!(!is_acknowledged);
}

/// Sends the retry to node 1, behind others that each wait for all nodes.
async fn send_queued_retry(cluster: &Cluster) {
    let queued = |op_id| v1::UpdateRequest {
        w: count(3),
        ..retry(op_id)
    };
    let queued = join_all(QUEUED.map(|op_id| send(cluster, 1, queued(op_id), 20_000)));
    let (queued, retried) = tokio::join!(queued, async {
        sleep(Duration::from_millis(20)).await;
        send(cluster, 1, retry(RETRIED), 20_000).await
    });
    assert!(retried && !queued.contains(&false));
}

/// Adds or removes a fault on the links from `node` to its peers.
fn set_outgoing_fault(node: usize, fault: LinkFault, is_active: bool) {
    let set = if is_active {
        net::add_link_fault
    } else {
        net::remove_link_fault
    };
    for peer in (0..3).filter(|peer| *peer != node) {
        set(computer(id(node)), computer(id(peer)), fault);
    }
}

/// Runs `scenario` on three nodes, and checks that the counter ends at `expected`.
fn check(expected: usize, scenario: impl AsyncFnOnce(&Cluster) + 'static) {
    run(ClusterOptions::new(3), 1, async move |cluster| {
        let bucket = Some(Bucket {
            name: "visits".into(),
            conflict: Conflict::Counter.into(),
            ..Bucket::default()
        });
        let request = SetBucketRequest { bucket, limits: None };
        cluster.admin(0).set_bucket(request).await.unwrap();
        // Opens all connections between the replicas.
        for node in 0..3 {
            cluster.kv(node).put(put("other", "value", 3)).await.unwrap();
        }
        cluster.wait_settled().await;
        scenario(&cluster).await;
        cluster.wait_settled().await;
        let request = v1::GetRequest {
            bucket: "visits".into(),
            r: count(3),
            ..get("home")
        };
        let counter = cluster.kv(0).get(request).await.unwrap().into_inner().typed;
        let expected = i64::try_from(expected).unwrap();
        assert_eq!(counter.unwrap().value, Some(Value::Counter(expected)));
    });
}

#[test]
fn first_attempt_that_arrives_after_the_search_of_its_retry_counts_once() {
    check(1 + OTHERS.count(), async |cluster| {
        // Node 1 is cut off between its search and the replication of the retry.
        set_outgoing_fault(0, Slow(50), true);
        let (is_acknowledged, ()) = tokio::join!(send(cluster, 1, retry(RETRIED), 500), async {
            sleep(Duration::from_millis(40)).await;
            set_outgoing_fault(1, Cut, true);
        });
        assert!(!is_acknowledged);
        set_outgoing_fault(0, Slow(50), false);
        assert!(send(cluster, 0, first_attempt(RETRIED), 2000).await);
        send_others(cluster).await;
        set_outgoing_fault(1, Cut, false);
    });
}

/// Both attempts look alike, as over HTTP, so only the search of the first can mark the second as a retry.
#[test]
fn unmarked_attempt_at_a_member_that_has_just_been_cut_off_counts_once() {
    check(1 + OTHERS.count(), async |cluster| {
        let unmarked = v1::UpdateRequest {
            attempt: None,
            ..first_attempt(RETRIED)
        };
        set_outgoing_fault(1, Cut, true);
        assert!(!send(cluster, 1, unmarked.clone(), 800).await);
        assert!(send(cluster, 0, unmarked, 2000).await);
        send_others(cluster).await;
        set_outgoing_fault(1, Cut, false);
    });
}

#[test]
fn crash_hides_no_more_increments_than_the_counter_retains_op_ids() {
    check(OTHERS.count(), async |cluster| {
        set_outgoing_fault(0, Cut, true);
        let first_attempts = join_all(OTHERS.map(|op_id| send(cluster, 0, first_attempt(op_id), 2000)));
        tokio::join!(first_attempts, async {
            sleep(Duration::from_millis(400)).await;
            cluster.kill(0);
        });
        set_outgoing_fault(0, Cut, false);
        for op_id in OTHERS.take(100) {
            assert!(send(cluster, 1, retry(op_id), 2000).await);
        }
        cluster.start(0);
        cluster.wait_healthy().await;
        for op_id in OTHERS.skip(100) {
            assert!(send(cluster, 1, retry(op_id), 2000).await);
        }
    });
}

#[test]
fn retry_that_has_waited_long_repeats_a_search_that_missed_a_primary() {
    check(2 + OTHERS.count() + QUEUED.count(), async |cluster| {
        hide_first_attempt(cluster).await;
        send_others(cluster).await;
        set_outgoing_fault(2, Slow(200), true);
        host::pause(computer(id(0)), SEARCH_MS + 40);
        send_queued_retry(cluster).await;
        set_outgoing_fault(2, Slow(200), false);
    });
}

#[test]
fn node_that_was_frozen_waits_for_retries_before_it_evicts_op_ids() {
    check(2 + OTHERS.count() + QUEUED.count(), async |cluster| {
        set_outgoing_fault(2, Slow(130), true);
        tokio::join!(hide_first_attempt(cluster), async {
            sleep(Duration::from_millis(40)).await;
            host::pause(computer(id(0)), SEARCH_MS + 40);
            tokio::join!(send_queued_retry(cluster), async {
                sleep(Duration::from_millis(SEARCH_MS + 50)).await;
                send_others(cluster).await;
            });
        });
        set_outgoing_fault(2, Slow(130), false);
    });
}

#[test]
fn update_at_a_restarted_replica_returns_the_writes_that_it_missed() {
    let options = ClusterOptions {
        nodes: 3,
        configure: |config| config.background.exchange_interval_ms = 3_600_000,
    };
    run(options, 1, |cluster| async move {
        let add = async |node: usize, user: usize| {
            let request = format!("POST /v1/limits/{user}?add=1&initial_ttl=15m");
            cluster
                .http(node, 7700, &request)
                .await
                .lines()
                .last()
                .unwrap()
                .to_owned()
        };
        cluster.http(0, 7700, "PUT /v1/limits?conflict=counter").await;
        cluster.wait_settled().await;
        // The replica has an older value of one key, and none of the other.
        assert_eq!(add(1, 0).await, "1");
        cluster.stop(1);
        cluster.wait_stopped(1).await;
        for user in [0, 1, 1, 0, 1] {
            add(0, user).await;
        }
        host::sleep(5000).await;
        cluster.start(1);
        cluster.wait_settled().await;
        for expected in ["4", "5"] {
            assert_eq!([add(1, 0).await, add(1, 1).await], [expected; 2]);
        }
    });
}
