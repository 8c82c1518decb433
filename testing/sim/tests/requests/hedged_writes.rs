//! An attempt of a hedged write that arrives after the call has ended changes nothing.

use std::time::Duration;

use bytes::Bytes;
use dynamo_proto::{
    admin::{Bucket, SetBucketRequest, bucket::Conflict},
    v1::{self, put_if_response, request::Request, response::Response},
};
use dynamo_sim::host::{
    self,
    net::{self, LinkFault},
};
use tokio::{sync::mpsc, time::sleep};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

use super::harness::{Cluster, ClusterOptions, add_link_fault, computer, count, get, id, put, run, values};

const HEDGE_AFTER_MS: u32 = 20;

/// A `Serve` stream whose handshake has succeeded.
struct Stream {
    requests: mpsc::UnboundedSender<v1::Requests>,
    responses: Streaming<v1::Responses>,
    /// The timeout of each request, or 0 for the node's default.
    timeout_ms: u32,
}

impl Stream {
    async fn open(cluster: &Cluster, node: usize) -> Self {
        let (requests, receiver) = mpsc::unbounded_channel();
        let call = cluster
            .kv(node)
            .serve(UnboundedReceiverStream::new(receiver))
            .await;
        let responses = call.unwrap().into_inner();
        let mut stream = Self {
            requests,
            responses,
            timeout_ms: 0,
        };
        let handshake = Request::GetRing(v1::GetRingRequest::default());
        let response = stream.call(handshake, host::now_ms()).await;
        assert!(matches!(response, Response::GetRing(ring) if ring.member_id == id(node)));
        stream
    }

    /// Delivers a request that the client has sent at `sent_at_ms`.
    async fn call(&mut self, request: Request, sent_at_ms: u64) -> Response {
        let requests = vec![v1::Request {
            request: Some(request),
            sent_at_ms,
            hedge_after_ms: HEDGE_AFTER_MS,
            timeout_ms: self.timeout_ms,
            ..v1::Request::default()
        }];
        self.requests.send(v1::Requests { requests }).unwrap();
        let mut message = self.responses.message().await.unwrap().unwrap();
        message.responses.remove(0).response.unwrap()
    }
}

/// Returns an attempt of the hedged put.
fn attempt(key: &str, retry_age_ms: u32) -> v1::PutRequest {
    v1::PutRequest {
        op_id: Bytes::from_static(&[1; 16]),
        attempt: Some(v1::Attempt {
            retry_age_ms,
            may_be_retry: false,
        }),
        ..put(key, "hedged", 2)
    }
}

fn overwrite(put: v1::PutRequest) -> v1::OverwriteRequest {
    v1::OverwriteRequest {
        put: Some(put),
        ..v1::OverwriteRequest::default()
    }
}

fn put_if(put: v1::PutRequest) -> Request {
    Request::PutIf(v1::PutIfRequest { put: Some(put) })
}

fn is_written(response: &Response) -> bool {
    let Response::PutIf(response) = response else {
        panic!("{response:?}")
    };
    matches!(response.result, Some(put_if_response::Result::Written(_)))
}

/// Runs `scenario` on three nodes that are past the period in which they distrust first attempts.
fn check(conflict: Conflict, scenario: impl AsyncFnOnce(&Cluster) + 'static) {
    run(ClusterOptions::new(3), 1, async move |cluster| {
        let bucket = Some(Bucket {
            name: "default".into(),
            conflict: conflict.into(),
            ..Bucket::default()
        });
        cluster
            .admin(0)
            .set_bucket(SetBucketRequest { bucket, limits: None })
            .await
            .unwrap();
        sleep(Duration::from_secs(3)).await;
        for node in 0..3 {
            cluster.kv(node).put(put("other", "value", 3)).await.unwrap();
            let from_all = v1::GetRequest {
                r: count(3),
                ..get("other")
            };
            cluster.kv(node).get(from_all).await.unwrap();
        }
        scenario(&cluster).await;
    });
}

/// Applies the hedge at node 1, and a later overwrite at node 2.
async fn overtake(cluster: &Cluster) {
    cluster
        .kv(1)
        .overwrite(overwrite(attempt("k", HEDGE_AFTER_MS)))
        .await
        .unwrap();
    cluster
        .kv(2)
        .overwrite(overwrite(put("k", "later", 2)))
        .await
        .unwrap();
}

async fn read(cluster: &Cluster, key: &str) -> v1::GetResponse {
    let request = v1::GetRequest {
        absent_ok: true,
        ..get(key)
    };
    cluster.kv(2).get(request).await.unwrap().into_inner()
}

/// Node 0 has the later write, but not the receipt of the hedge.
fn check_late_first_attempt(conflict: Conflict, first: Request) {
    check(conflict, async |cluster| {
        let mut stream = Stream::open(cluster, 0).await;
        add_link_fault(id(0), id(1), LinkFault::HoldReplicas);
        let sent_at_ms = host::now_ms();
        sleep(Duration::from_millis(HEDGE_AFTER_MS.into())).await;
        overtake(cluster).await;
        let response = stream.call(first, sent_at_ms).await;
        assert!(matches!(response, Response::Put(_)), "{response:?}");
        assert_eq!(values(&read(cluster, "k").await), ["later"]);
    });
}

#[test]
fn late_overwrite_keeps_a_later_write() {
    check_late_first_attempt(Conflict::Siblings, Request::Overwrite(overwrite(attempt("k", 0))));
}

#[test]
fn retry_that_is_not_marked_keeps_a_later_write() {
    check(Conflict::Siblings, async |cluster| {
        add_link_fault(id(0), id(1), LinkFault::HoldReplicas);
        overtake(cluster).await;
        let unmarked = v1::PutRequest {
            attempt: None,
            ..attempt("k", 0)
        };
        cluster.kv(0).overwrite(overwrite(unmarked)).await.unwrap();
        assert_eq!(values(&read(cluster, "k").await), ["later"]);
    });
}

#[test]
fn late_put_keeps_a_later_write_in_an_lww_bucket() {
    check_late_first_attempt(Conflict::Lww, Request::Put(attempt("k", 0)));
}

/// Node 2 finds no receipt for the search of node 0, and its response is still on its way when the other
/// attempt is acknowledged and a later write follows.
#[test]
fn put_keeps_a_write_that_arrives_during_its_search_in_an_lww_bucket() {
    check(Conflict::Lww, async |cluster| {
        let hold = |from: usize, to: usize| {
            net::add_link_fault(computer(id(from)), computer(id(to)), LinkFault::HoldReplicas);
        };
        let release = |from: usize, to: usize| {
            net::remove_link_fault(computer(id(from)), computer(id(to)), LinkFault::HoldReplicas);
        };
        hold(1, 0);
        hold(2, 0);
        let mut client = cluster.kv(0);
        let (slow, ()) = tokio::join!(client.put(attempt("k", HEDGE_AFTER_MS)), async {
            sleep(Duration::from_millis(20)).await;
            cluster.kv(1).put(attempt("k", 0)).await.unwrap();
            cluster.kv(0).put(put("k", "later", 1)).await.unwrap();
            release(2, 0);
        });
        slow.unwrap();
        release(1, 0);
        cluster.wait_converged("k").await;
        assert_eq!(values(&read(cluster, "k").await), ["later"]);
    });
}

#[test]
fn hedge_of_a_rejected_create_has_no_effect() {
    check(Conflict::Siblings, async |cluster| {
        let (mut first, mut second) = (Stream::open(cluster, 0).await, Stream::open(cluster, 1).await);
        assert!(is_written(
            &first.call(put_if(put("k", "held", 2)), host::now_ms()).await
        ));
        assert!(!is_written(
            &first.call(put_if(attempt("k", 0)), host::now_ms()).await
        ));
        let delete = Some(v1::DeleteRequest {
            key: "k".into(),
            context: read(cluster, "k").await.context,
            ..v1::DeleteRequest::default()
        });
        cluster
            .kv(0)
            .delete_if(v1::DeleteIfRequest { delete })
            .await
            .unwrap();
        let hedge = put_if(attempt("k", HEDGE_AFTER_MS));
        assert!(!is_written(&second.call(hedge, host::now_ms()).await));
        assert_eq!(read(cluster, "k").await.versions, []);
    });
}

#[test]
fn late_touch_does_not_give_a_later_value_its_ttl() {
    check(Conflict::Siblings, async |cluster| {
        let mut stream = Stream::open(cluster, 0).await;
        let sent_at_ms = host::now_ms();
        sleep(Duration::from_millis(HEDGE_AFTER_MS.into())).await;
        cluster.kv(1).put(put("k", "permanent", 3)).await.unwrap();
        let touch = Request::GetAndTouch(v1::GetAndTouchRequest {
            get: Some(get("k")),
            ttl_ms: 60_000,
            ..v1::GetAndTouchRequest::default()
        });
        let response = stream.call(touch.clone(), sent_at_ms).await;
        assert!(
            matches!(&response, Response::Error(error) if error.reason == "WRITE_TIMED_OUT"),
            "{response:?}"
        );
        assert_eq!(read(cluster, "k").await.versions[0].expires_at_ms, 0);
        stream.call(touch, host::now_ms()).await;
        assert_ne!(read(cluster, "k").await.versions[0].expires_at_ms, 0);
    });
}

#[test]
fn conditional_write_of_a_routing_client_takes_over_from_a_frozen_primary_quickly() {
    check(Conflict::Siblings, async |cluster| {
        let key = cluster.find_key(|primaries| primaries[0] == 1).await;
        let mut stream = Stream::open(cluster, 0).await;
        host::pause(computer(id(1)), 10_000);
        let sent_at_ms = host::now_ms();
        assert!(is_written(
            &stream
                .call(put_if(attempt(&key, HEDGE_AFTER_MS)), sent_at_ms)
                .await
        ));
        let elapsed_ms = host::now_ms() - sent_at_ms;
        assert!(elapsed_ms <= 70, "{elapsed_ms}");
    });
}

/// Each proposal takes 600 ms to send, so the hedge's node takes over from a coordinator that is still running.
#[test]
fn hedged_conditional_write_of_a_large_record_does_not_livelock() {
    check(Conflict::Siblings, async |cluster| {
        let key = cluster.find_key(|primaries| primaries[..2] == [0, 1]).await;
        for _ in 0..6 {
            let sibling = put(&key, &"x".repeat(1_000_000), 3);
            cluster.kv(0).put(sibling).await.unwrap();
        }
        let all_siblings = v1::GetRequest {
            reply_bytes_max: 8 << 20,
            ..get(&key)
        };
        let mut client = cluster.kv(0).max_decoding_message_size(8 << 20);
        let context = client.get(all_siblings).await.unwrap().into_inner().context;
        let (first, hedge) = (Stream::open(cluster, 0).await, Stream::open(cluster, 1).await);
        for node in 0..3 {
            add_link_fault(id(node), id((node + 1) % 3), LinkFault::Narrow(10_000_000));
        }
        let send_after = async |mut stream: Stream, age_ms: u32| {
            sleep(Duration::from_millis(age_ms.into())).await;
            let request = put_if(v1::PutRequest {
                context: context.clone(),
                ..attempt(&key, age_ms)
            });
            stream.timeout_ms = 10_000;
            is_written(&stream.call(request, host::now_ms()).await)
        };
        let results = tokio::join!(send_after(first, 0), send_after(hedge, HEDGE_AFTER_MS));
        assert_eq!(results, (true, true));
    });
}

#[test]
fn attempt_that_outlasts_the_receipts_is_rejected() {
    check(Conflict::Siblings, async |cluster| {
        let mut stream = Stream::open(cluster, 0).await;
        let sent_at_ms = host::now_ms();
        overtake(cluster).await;
        sleep(Duration::from_secs(65)).await;
        let response = stream
            .call(Request::Overwrite(overwrite(attempt("k", 0))), sent_at_ms)
            .await;
        assert!(
            matches!(&response, Response::Error(error) if error.reason == "WRITE_TIMED_OUT"),
            "{response:?}"
        );
        assert_eq!(values(&read(cluster, "k").await), ["later"]);
    });
}

#[test]
fn client_whose_clock_was_set_back_succeeds_on_its_next_stream() {
    check(Conflict::Siblings, async |cluster| {
        let mut stream = Stream::open(cluster, 0).await;
        let ring = Request::GetRing(v1::GetRingRequest::default());
        stream.call(ring, host::now_ms() + 3_600_000).await;
        stream.call(Request::Put(attempt("k", 0)), host::now_ms()).await;
        assert!(stream.responses.message().await.unwrap().is_none());
        let mut stream = Stream::open(cluster, 0).await;
        stream.call(Request::Put(attempt("k", 1)), host::now_ms()).await;
        assert_eq!(values(&read(cluster, "k").await), ["hedged"]);
    });
}
