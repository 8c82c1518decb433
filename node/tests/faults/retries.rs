//! Tests of retries and conditional writes whose first attempt is hidden by a network fault.

use bytes::Bytes;
use dynamo_proto::{
    admin::{Bucket, bucket::Conflict},
    fault::PeerFault,
    v1::{self, put_if_response::Result as Decision, typed_value::Value, update_request::Operation},
};
use futures::{StreamExt as _, stream};

use crate::{
    cut,
    harness::{Cluster, ClusterSpec, count, get, no_repair, put, until, values},
    heal, peer_faults, set_faults,
};

async fn start() -> Cluster {
    let configure = |config: &mut dynamo_node::Config| {
        no_repair(config);
        config.limits.peer_timeout_ms = 500;
    };
    Cluster::start(ClusterSpec {
        configure,
        ..ClusterSpec::new(3, 0)
    })
    .await
}

/// Cuts all links of one node, in both directions.
async fn isolate(cluster: &Cluster, index: usize) {
    let fault = PeerFault {
        drop_arrivals: true,
        ..cut()
    };
    set_faults(
        cluster,
        index,
        peer_faults((0..3).filter(|other| *other != index), &fault),
    )
    .await;
}

/// The amount of the increment whose first attempt is hidden.
const HIDDEN: i64 = 1_000_000;

/// Returns an increment that is a first attempt if `retry_age_ms` is 0.
fn increment(op_id: u16, amount: i64, retry_age_ms: u32) -> v1::UpdateRequest {
    v1::UpdateRequest {
        bucket: "visits".into(),
        key: "home".into(),
        operation: Some(Operation::Increment(amount)),
        op_id: u128::from(op_id).to_be_bytes().to_vec().into(),
        attempt: Some(v1::Attempt {
            retry_age_ms,
            may_be_retry: false,
        }),
        ..v1::UpdateRequest::default()
    }
}

/// Starts a cluster whose isolated node 0 has the first attempt of an increment, and node 1 its retry.
async fn start_with_hidden_increment() -> Cluster {
    let cluster = start().await;
    cluster
        .set_bucket(Bucket {
            name: "visits".into(),
            conflict: Conflict::Counter.into(),
            ..Bucket::default()
        })
        .await;
    isolate(&cluster, 0).await;
    let first = v1::UpdateRequest {
        w: count(1),
        ..increment(0, HIDDEN, 0)
    };
    cluster.kv(0).update(first).await.unwrap();
    cluster.kv(1).update(increment(0, HIDDEN, 500)).await.unwrap();
    cluster
}

/// Reads the counter from all replicas.
async fn total(cluster: &Cluster) -> Option<Value> {
    let all = v1::GetRequest {
        bucket: "visits".into(),
        r: count(3),
        ..get("home")
    };
    let response = cluster.kv(1).get(all).await.unwrap();
    response.into_inner().typed.unwrap().value
}

/// The first attempt surfaces after the counter has dropped the op IDs of all ordinary increments from that
/// time.
#[tokio::test(flavor = "multi_thread")]
async fn increment_that_surfaces_after_its_retry_counts_once_on_a_busy_counter() {
    const OTHERS: u16 = 600;
    let cluster = start_with_hidden_increment().await;
    let others = stream::iter(1..=OTHERS).for_each_concurrent(16, async |op_id| {
        cluster.kv(1).update(increment(op_id, 1, 0)).await.unwrap();
    });
    others.await;
    heal(&cluster).await;
    cluster.wait_ready().await;
    assert_eq!(
        total(&cluster).await,
        Some(Value::Counter(HIDDEN + i64::from(OTHERS)))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_report_unknown_before_they_evict_the_op_id_of_a_hidden_attempt() {
    const RETRIES: u16 = 300;
    let cluster = start_with_hidden_increment().await;
    cluster.wait_down(1, 0).await;
    let mut rejected = Vec::new();
    for op_id in 1..=RETRIES {
        if let Err(error) = cluster.kv(1).update(increment(op_id, 1, 500)).await {
            assert_eq!(error.metadata().get("dynamo-outcome").unwrap(), "unknown");
            rejected.push(op_id);
        }
    }
    assert_eq!(rejected, (256..=RETRIES).collect::<Vec<_>>());
    // First attempts stay available.
    cluster.kv(1).update(increment(RETRIES + 1, 1, 0)).await.unwrap();
    heal(&cluster).await;
    cluster.wait_ready().await;
    for op_id in rejected {
        until("the retry is accepted", || async {
            cluster.kv(1).update(increment(op_id, 1, 500)).await.is_ok()
        })
        .await;
    }
    let expected = HIDDEN + i64::from(RETRIES) + 1;
    assert_eq!(total(&cluster).await, Some(Value::Counter(expected)));
}

#[tokio::test(flavor = "multi_thread")]
async fn put_that_surfaces_after_its_retry_was_overwritten_does_not_return() {
    let cluster = start().await;
    let placed = v1::PutRequest {
        op_id: vec![1; 16].into(),
        ..put("order", "placed", &Bytes::new())
    };
    isolate(&cluster, 0).await;
    cluster
        .put_ok(
            0,
            v1::PutRequest {
                w: count(1),
                ..placed.clone()
            },
        )
        .await;
    let context = cluster.put_ok(1, placed).await.context;
    cluster.put_ok(1, put("order", "shipped", &context)).await;
    heal(&cluster).await;
    cluster.wait_ready().await;
    until("read repair has removed the first attempt", || async {
        let all = v1::GetRequest {
            r: count(3),
            ..get("order")
        };
        values(cluster.kv(1).get(all).await.unwrap().get_ref()) == ["shipped"]
    })
    .await;
}

/// The first coordinator applies the create, but none of its responses reaches the forwarding node.
#[tokio::test(flavor = "multi_thread")]
async fn conditional_write_fails_over_from_a_silent_coordinator_and_finds_its_own_attempt() {
    let cluster = start().await;
    let (primaries, _) = cluster.placement("name").await;
    let silent = PeerFault {
        drop_replies: true,
        ..PeerFault::default()
    };
    set_faults(&cluster, primaries[0], peer_faults([primaries[2]], &silent)).await;
    let request = v1::PutIfRequest {
        put: Some(put("name", "mine", &Bytes::new())),
    };
    let result = cluster
        .kv(primaries[2])
        .put_if(request)
        .await
        .unwrap()
        .into_inner()
        .result;
    let Some(Decision::Written(written)) = result else {
        panic!("{result:?}")
    };
    assert_ne!(written.info.unwrap().coordinator, Cluster::id(primaries[0]));
}

/// The first coordinator applies the create silently, and the forwarding node then finds no majority.
#[tokio::test(flavor = "multi_thread")]
async fn failed_failover_does_not_report_an_applied_write_as_not_applied() {
    let cluster = start().await;
    let (primaries, _) = cluster.placement("name").await;
    let silent = PeerFault {
        drop_replies: true,
        ..PeerFault::default()
    };
    set_faults(&cluster, primaries[0], peer_faults([primaries[2]], &silent)).await;
    set_faults(&cluster, primaries[2], peer_faults([primaries[1]], &cut())).await;
    let request = v1::PutIfRequest {
        put: Some(put("name", "mine", &Bytes::new())),
    };
    let error = cluster.kv(primaries[2]).put_if(request).await.unwrap_err();
    assert_eq!(
        error.metadata().get("dynamo-outcome").unwrap(),
        "partial",
        "{error}"
    );
    assert_eq!(cluster.read(primaries[1], "name").await.unwrap(), ["mine"]);
}
