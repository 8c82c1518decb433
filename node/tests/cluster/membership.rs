//! Tests of bootstrap, join and gossip (§4.8). The core crate tests the gossip state machine with 32 members.

use std::net::SocketAddr;

use bytes::Bytes;
use dynamo_history::assert_read;
use dynamo_proto::{
    admin::{BootstrapRequest, JoinRequest, MembershipLogRequest, RingRequest},
    peer::{self, replica_request::Request, replica_response::Response as ResponseBody},
};
use prost::Message as _;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tonic::Code;

use crate::harness::{CLUSTER_ID, Cluster, ClusterSpec, get, put, reason_of, until, values};

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_converge_on_one_ring_without_a_leader() {
    let mut cluster = Cluster::start(ClusterSpec::new(5, 3)).await;
    // The bootstrap node has no special role afterwards.
    cluster.stop_node(0).await;
    let mut rings = Vec::new();
    let mut logs = Vec::new();
    for index in 1..5 {
        let ring = cluster
            .admin(index)
            .ring(RingRequest {})
            .await
            .unwrap()
            .into_inner()
            .ring
            .unwrap();
        rings.push((ring.epoch, ring.hash, ring.owners, ring.members.len()));
        logs.push(
            cluster
                .admin(index)
                .membership_log(MembershipLogRequest {})
                .await
                .unwrap()
                .into_inner(),
        );
    }
    assert!(
        rings.iter().all(|ring| *ring == rings[0]),
        "the same ring everywhere"
    );
    assert!(
        logs.iter().all(|log| *log == logs[0] && log.entries.len() == 1),
        "the same history everywhere"
    );
    for number in 0..20 {
        let key = format!("key-{number}");
        cluster
            .kv(1 + number % 4)
            .put(put(&key, "value", &Bytes::new()))
            .await
            .unwrap();
        assert_read!(
            values(&cluster.kv(1).get(get(&key)).await.unwrap().into_inner()),
            ["value"]
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_happens_once_and_is_idempotent() {
    let cluster = Cluster::unassigned(ClusterSpec::new(3, 3)).await;
    let request = cluster.bootstrap_request();
    let first = cluster
        .admin(0)
        .bootstrap(request.clone())
        .await
        .unwrap()
        .into_inner();
    assert!(first.created);
    let repeated = cluster
        .admin(0)
        .bootstrap(request.clone())
        .await
        .unwrap()
        .into_inner();
    assert_eq!((repeated.created, repeated.ring_hash), (false, first.ring_hash));

    let other_members = BootstrapRequest {
        partitions: 32,
        ..request.clone()
    };
    let status = cluster.admin(0).bootstrap(other_members).await.unwrap_err();
    assert_eq!(
        reason_of(&status),
        (Code::AlreadyExists, "ALREADY_BOOTSTRAPPED".into())
    );
    let other_cluster = BootstrapRequest {
        cluster_id: vec![1; 16].into(),
        ..request
    };
    let status = cluster.admin(0).bootstrap(other_cluster).await.unwrap_err();
    assert_eq!(
        reason_of(&status),
        (Code::AlreadyExists, "ALREADY_BOOTSTRAPPED".into())
    );

    assert!(
        cluster
            .admin(1)
            .join(cluster.join_request(1))
            .await
            .unwrap()
            .into_inner()
            .joined
    );
    assert!(
        !cluster
            .admin(1)
            .join(cluster.join_request(1))
            .await
            .unwrap()
            .into_inner()
            .joined
    );
    let renamed = JoinRequest {
        member_id: "node-9".into(),
        ..cluster.join_request(1)
    };
    let status = cluster.admin(1).join(renamed).await.unwrap_err();
    assert_eq!(
        reason_of(&status),
        (Code::FailedPrecondition, "ALREADY_ASSIGNED".into())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_bootstraps_on_two_nodes_produce_the_same_ring() {
    let cluster = Cluster::unassigned(ClusterSpec::new(3, 3)).await;
    let request = cluster.bootstrap_request();
    let second = BootstrapRequest {
        member_id: Cluster::id(1),
        ..request.clone()
    };
    let (mut a, mut b) = (cluster.admin(0), cluster.admin(1));
    let (first, second) = tokio::join!(a.bootstrap(request), b.bootstrap(second));
    assert_eq!(
        first.unwrap().into_inner().ring_hash,
        second.unwrap().into_inner().ring_hash
    );
    cluster.join(2).await;
    cluster.wait_ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_bootstraps_are_refused_with_the_reason() {
    let cluster = Cluster::unassigned(ClusterSpec::new(3, 0)).await;
    let good = cluster.bootstrap_request();
    let mut duplicate = good.clone();
    duplicate.members[1].member_id = duplicate.members[0].member_id.clone();
    for (bad, part) in [
        (
            BootstrapRequest {
                cluster_id: Bytes::from_static(b"short"),
                ..good.clone()
            },
            "16",
        ),
        (
            BootstrapRequest {
                partitions: 100,
                ..good.clone()
            },
            "power of two",
        ),
        (
            BootstrapRequest {
                factor: 4,
                ..good.clone()
            },
            "4",
        ),
        (
            BootstrapRequest {
                factor: 8,
                ..good.clone()
            },
            "1..=7",
        ),
        (
            BootstrapRequest {
                member_id: "stranger".into(),
                ..good.clone()
            },
            "stranger",
        ),
        (duplicate, "node-0"),
    ] {
        let status = cluster.admin(0).bootstrap(bad).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{}", status.message());
        assert!(
            status.message().contains(part),
            "{part:?} is missing in {:?}",
            status.message()
        );
    }
    assert!(
        cluster
            .admin(0)
            .bootstrap(good)
            .await
            .unwrap()
            .into_inner()
            .created,
        "nothing was changed"
    );
}

fn read_with_header(header: Option<peer::Header>) -> peer::ReplicaRequests {
    let read = peer::ReadRequest {
        key: "key".into(),
        ..peer::ReadRequest::default()
    };
    with_header(header, Request::Read(read))
}

fn with_header(header: Option<peer::Header>, request: Request) -> peer::ReplicaRequests {
    let request = peer::ReplicaRequest {
        id: 1,
        request: Some(request),
        traceparent: String::new(),
    };
    peer::ReplicaRequests {
        header,
        requests: vec![request],
    }
}

/// Sends requests over the replica stream protocol in `peer.proto` and waits for all responses.
async fn send_replica_requests(
    peer: SocketAddr,
    messages: &[peer::ReplicaRequests],
) -> Vec<peer::ReplicaResponse> {
    let mut connection = TcpStream::connect(peer).await.unwrap();
    connection.write_all(b"dynamo replica stream 1\n").await.unwrap();
    for message in messages {
        let length = u32::try_from(message.encoded_len()).unwrap();
        connection.write_u32(length).await.unwrap();
        connection.write_all(&message.encode_to_vec()).await.unwrap();
    }
    let requests: usize = messages.iter().map(|message| message.requests.len()).sum();
    let mut responses = Vec::new();
    while responses.len() < requests {
        let length = connection.read_u32().await.unwrap();
        let mut message = vec![0; length as usize];
        connection.read_exact(&mut message).await.unwrap();
        responses.extend(peer::ReplicaResponses::decode(&message[..]).unwrap().responses);
    }
    responses
}

/// The write arrives late, for a ring that the node has left. If the node kept it, no delete would ever reach
/// that copy.
#[tokio::test(flavor = "multi_thread")]
async fn early_write_is_discarded_when_the_next_ring_omits_the_receiver() {
    let mut cluster = Cluster::start(ClusterSpec::fast(5, 0).with_ring_size(3)).await;
    cluster.put_ok(0, put("key", "value", &Bytes::new())).await;
    // The quorum may have been met without node 0.
    cluster.wait_equal("", "key").await;
    let header = |to, newest| {
        Some(peer::Header {
            ring_epoch: 1,
            newest,
            ..cluster.peer(to, 0).1
        })
    };
    let read = send_replica_requests(cluster.node(0).peer, &[read_with_header(header(0, None))])
        .await
        .remove(0);
    let Some(ResponseBody::Read(read)) = read.response else {
        panic!("{read:?}")
    };
    let write = Request::Write(peer::WriteRequest {
        key: "key".into(),
        state: read.state.unwrap(),
        ..peer::WriteRequest::default()
    });
    let next = Some(peer::RingVersion { epoch: 2, hash: 0 });
    for early in [3, 4] {
        let message = [with_header(header(early, next), write.clone())];
        until("the node has ring 1 and accepts the write", || async {
            let reply = send_replica_requests(cluster.node(early).peer, &message)
                .await
                .remove(0);
            matches!(reply.response, Some(ResponseBody::Write(_)))
        })
        .await;
    }
    assert!(cluster.has_record(3, "key").await);
    let incarnation = cluster.status(4).await.incarnation_id;

    let epoch = cluster.commit(0, &cluster.target(&[0, 1, 2, 4])).await;
    cluster.wait_for_exit(3).await;
    cluster.start_node(3).await;
    cluster.wait_for_ring(epoch, &[0, 1, 2, 4]).await;
    assert!(!cluster.has_record(3, "key").await);
    assert_eq!(
        cluster.status(4).await.incarnation_id,
        incarnation,
        "a node in the next ring keeps its incarnation"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn node_of_another_cluster_is_rejected() {
    let mut spec = ClusterSpec::new(1, 0).with_factor(1);
    let first = Cluster::unassigned(spec.clone()).await;
    spec.nodes = 1;
    let second = Cluster::unassigned(spec).await;
    let mut request = second.join_request(0);
    request.cluster_id = vec![3; 16].into();
    request.seeds = vec![first.node(0).peer.to_string()];
    // The join would be rejected if its seed already had a cluster.
    second.admin(0).join(request).await.unwrap();
    first.form(first.bootstrap_request()).await;
    let header_of = |sender: &str, cluster: &[u8], recipient: &str| {
        Some(peer::Header {
            cluster_id: Bytes::copy_from_slice(cluster),
            member_id: sender.into(),
            ring_epoch: 1,
            recipient: recipient.into(),
            formats_read: dynamo_core::formats::FORMATS,
            ..peer::Header::default()
        })
    };
    let header = |cluster: &[u8], recipient: &str| header_of("node-0", cluster, recipient);
    let messages = [
        header(&[3; 16], "node-0"),
        header(&CLUSTER_ID, "node-5"),
        header(&CLUSTER_ID, "node-0"),
        // A former member, or one that was never admitted.
        header_of("node-7", &CLUSTER_ID, "node-0"),
    ]
    .map(read_with_header);
    let responses = send_replica_requests(first.node(0).peer, &messages).await;
    let outcomes: Vec<_> = responses
        .into_iter()
        .map(|response| match response.response {
            Some(ResponseBody::Refusal(refusal)) => refusal.reason,
            reply => format!("{reply:?}"),
        })
        .collect();
    let absent = ResponseBody::Read(peer::ReadResponse::default());
    let expected = [
        "FOREIGN_CLUSTER",
        "WRONG_RECIPIENT",
        &format!("{:?}", Some(absent)),
        "NOT_A_MEMBER",
    ];
    assert_eq!(outcomes, expected);
    // The foreign node gossips with its only seed within a second, and learns nothing from it.
    until("the foreign node has tried its seed", || async {
        second
            .status(0)
            .await
            .not_ready_reason
            .contains("waiting for a ring")
    })
    .await;
    assert_eq!(
        first
            .admin(0)
            .peers(dynamo_proto::admin::PeersRequest {})
            .await
            .unwrap()
            .into_inner()
            .peers
            .len(),
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn handshake_negotiates_the_protocol_version() {
    let cluster = Cluster::start(ClusterSpec::new(1, 0).with_factor(1)).await;
    let (mut peer, header) = cluster.peer(0, 7);
    let hello = |min, max| peer::HandshakeRequest {
        header: Some(header.clone()),
        protocol_version_min: min,
        protocol_version_max: max,
        state_format_version: 1,
        release: "9.9.9".into(),
        ..peer::HandshakeRequest::default()
    };
    let reply = peer.handshake(hello(1, 5)).await.unwrap().into_inner();
    assert_eq!((reply.protocol_version, reply.state_format_version), (1, 1));
    let status = peer.handshake(hello(2, 5)).await.unwrap_err();
    assert_eq!(
        reason_of(&status),
        (Code::FailedPrecondition, "UNSUPPORTED_PROTOCOL".into())
    );
    assert!(status.message().contains("9.9.9"), "{}", status.message());
}
