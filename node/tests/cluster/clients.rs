//! Tests of server features for clients in any language: a maximum connection age, and update responses that
//! include the new value.

use std::{net::SocketAddr, time::Duration};

use dynamo_client::{Client, Context, Error, Typed};
use dynamo_proto::{
    admin::{self, bucket::Conflict},
    v1::{
        self, request::Request as RequestBody, response::Response as ResponseBody, typed_value::Value,
        update_request::Operation,
    },
};
use futures::{SinkExt as _, channel::mpsc};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use crate::harness::{Cluster, ClusterSpec, count, get, within_deadline};

/// Sends the HTTP/2 preface and waits for the node's GOAWAY frame.
async fn wait_for_goaway(address: SocketAddr) {
    const GOAWAY: u8 = 7;
    let mut stream = TcpStream::connect(address).await.unwrap();
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    stream.write_all(preface).await.unwrap();
    loop {
        let mut head = [0; 9];
        stream.read_exact(&mut head).await.unwrap();
        if head[3] == GOAWAY {
            return;
        }
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let mut frame = vec![0; length as usize];
        stream.read_exact(&mut frame).await.unwrap();
    }
}

/// Behind a load balancer, a client reaches another node only through a new connection.
#[tokio::test(flavor = "multi_thread")]
async fn isolated_node_closes_its_client_connections_gracefully() {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 3)).await;
    cluster.stop_node(1).await;
    cluster.stop_node(2).await;
    for _ in 0..2 {
        within_deadline("the node sends GOAWAY", wait_for_goaway(cluster.node(0).client)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_age_limit_does_not_interrupt_calls_or_streams() {
    let cluster = Cluster::start(ClusterSpec {
        configure: |config| config.limits.connection_age_s = 1,
        ..ClusterSpec::fast(1, 1).with_factor(1)
    })
    .await;
    let address = cluster.node(0).client;
    let client = Client::builder()
        .endpoint(address.to_string())
        .deadline(Duration::from_mins(1));
    let client = client.connect().await.unwrap();
    client.put("key", "value", &Context::none()).await.unwrap();
    let (mut sender, outgoing) = mpsc::unbounded();
    let mut responses = cluster.kv(0).serve(outgoing).await.unwrap().into_inner();
    for id in 1..=3 {
        // Connections opened before this one also reach their maximum age during this wait.
        wait_for_goaway(address).await;
        let request = v1::Request {
            id,
            request: Some(RequestBody::Get(get("key"))),
            ..v1::Request::default()
        };
        let requests = vec![request];
        sender.send(v1::Requests { requests }).await.unwrap();
        let response = responses.message().await.unwrap().unwrap().responses.remove(0);
        assert!(
            matches!(response.response, Some(ResponseBody::Get(_))),
            "{response:?}"
        );
        client.get("key").await.unwrap();
        client.refresh_ring().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn update_returns_the_new_value_from_any_node_and_on_retry() {
    let cluster = Cluster::start(ClusterSpec::fast(4, 0)).await;
    cluster
        .set_bucket(admin::Bucket {
            name: "visits".into(),
            conflict: Conflict::Counter.into(),
            ..admin::Bucket::default()
        })
        .await;
    let increment = |op_id: u8| v1::UpdateRequest {
        bucket: "visits".into(),
        key: "home".into(),
        operation: Some(Operation::Increment(1)),
        op_id: vec![op_id; 16].into(),
        return_value: true,
        // Write to all replicas, so that the next update's coordinator has seen this one.
        w: count(3),
        ..v1::UpdateRequest::default()
    };
    let value_of = |typed: Option<v1::TypedValue>| typed.and_then(|typed| typed.value);
    // One of the four nodes is not a primary and forwards the update.
    for at in 0..4_u8 {
        for node in [at, (at + 1) % 4] {
            let response = cluster.kv(node.into()).update(increment(at + 1)).await.unwrap();
            let value = value_of(response.into_inner().typed);
            assert_eq!(value, Some(Value::Counter(i64::from(at) + 1)), "{at} at {node}");
        }
    }
    let without_value = v1::UpdateRequest {
        return_value: false,
        ..increment(1)
    };
    assert_eq!(
        cluster
            .kv(0)
            .update(without_value)
            .await
            .unwrap()
            .into_inner()
            .typed,
        None
    );

    let client = Client::builder().endpoint(cluster.node(0).client.to_string());
    let client = client.connect().await.unwrap();
    let updated = client
        .update("visits", "home")
        .returning()
        .increment(6)
        .await
        .unwrap();
    assert_eq!(updated.value, Some(Typed::Counter(10)));
    // Conditional updates return the value too, on every node.
    for at in 0..4_u8 {
        let key = format!("page-{at}");
        for _ in 0..2 {
            let update = v1::UpdateRequest {
                key: key.clone().into(),
                ..increment(at + 1)
            };
            let request = v1::UpdateIfRequest { update: Some(update) };
            let response = cluster
                .kv(at.into())
                .update_if(request)
                .await
                .unwrap()
                .into_inner();
            let Some(v1::update_if_response::Result::Written(written)) = response.result else {
                panic!("{response:?}");
            };
            assert_eq!(value_of(written.typed), Some(Value::Counter(1)));
        }
    }
    // The advice differs for the default bucket, where other applications may store plain values.
    for (bucket, advice) in [
        (
            "limits",
            "to count in bucket \"limits\": dynamoctl bucket set limits --conflict counter",
        ),
        (
            "",
            "use a separate bucket: dynamoctl bucket set NAME --conflict counter",
        ),
    ] {
        let error = client.update(bucket, "plain").increment(1).await.unwrap_err();
        assert_eq!(error.reason(), "WRONG_KIND");
        assert!(error.to_string().contains(advice), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn logout_wins_over_a_concurrent_session_renewal() {
    let cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    let client = Client::builder().endpoint(cluster.node(0).client.to_string());
    let client = client.deadline(Duration::from_secs(20)).connect().await.unwrap();
    let sessions = client.with_bucket("sessions");
    let ttl = Duration::from_mins(30);
    sessions
        .ensure_bucket(dynamo_client::Conflict::LastWriteWins, Some(ttl))
        .await
        .unwrap();
    let other = sessions
        .ensure_bucket(dynamo_client::Conflict::Counter, None)
        .await
        .unwrap_err();
    assert_eq!(other.reason(), "OTHER_POLICY");
    for session in 0..150 {
        let session = format!("s-{session}");
        sessions.put(&session, "alice", &Context::none()).await.unwrap();
        let session_state = sessions.get(&session).await.unwrap();
        let options = dynamo_client::WriteOptions::default();
        let (touch_result, delete_result) = tokio::join!(
            sessions.touch(&session, &session_state, ttl),
            sessions.delete_with(&session, None, &options)
        );
        delete_result.unwrap();
        if let Err(error) = touch_result {
            assert!(matches!(error, Error::Conflict { .. }), "{error}");
        }
        let session_state = sessions.find(&session).await.unwrap();
        assert!(
            session_state.versions.is_empty() && !session_state.context.is_none(),
            "{session}: {session_state:?}"
        );
    }
}
