//! Tests of each client API call on a healthy cluster.

use bytes::Bytes;
use dynamo_history::assert_read;
use dynamo_proto::{admin, fault, v1};
use tonic::Code;
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

use crate::harness::{Cluster, ClusterSpec, detail, get, put, reason_of, until, values};

#[tokio::test(flavor = "multi_thread")]
async fn blind_puts_create_siblings_and_put_with_their_context_replaces_them() {
    let cluster = Cluster::start(ClusterSpec::new(3, 3)).await;
    let mut kv = cluster.kv(0);
    let none = Bytes::new();
    kv.put(put("cart", "potato", &none)).await.unwrap();
    kv.put(put("cart", "onion", &none)).await.unwrap();
    let both = kv.get(get("cart")).await.unwrap().into_inner();
    assert_read!(values(&both), ["onion", "potato"]);
    kv.put(put("cart", "potato, onion", &both.context)).await.unwrap();
    let merged = cluster.kv(2).get(get("cart")).await.unwrap().into_inner();
    assert_read!(values(&merged), ["potato, onion"]);
}

/// If a client's address for a member now belongs to another node, the request is rejected without reading or
/// writing anything.
#[tokio::test(flavor = "multi_thread")]
async fn a_request_for_another_cluster_or_member_is_refused() {
    let cluster = Cluster::start(ClusterSpec::new(3, 0)).await;
    let mut kv = cluster.kv(0);
    let ring = kv.get_ring(v1::GetRingRequest::default()).await.unwrap();
    let cluster_id = uuid::Uuid::from_slice(&ring.into_inner().ring.unwrap().cluster_id).unwrap();
    let put_for_cluster = |cluster: uuid::Uuid| {
        let mut request = tonic::Request::new(put("key", "value", &Bytes::new()));
        let cluster = cluster.to_string().try_into().unwrap();
        request
            .metadata_mut()
            .insert(dynamo_proto::CLUSTER_METADATA, cluster);
        request
    };
    let status = kv.put(put_for_cluster(uuid::Uuid::nil())).await.unwrap_err();
    assert_eq!(
        reason_of(&status),
        (Code::FailedPrecondition, "FOREIGN_CLUSTER".into())
    );
    let status = kv.get(get("key")).await.unwrap_err();
    assert_eq!(status.code(), Code::NotFound);
    kv.put(put_for_cluster(cluster_id)).await.unwrap();

    let replica = |member: &str| v1::ReplicaGetRequest {
        key: "key".into(),
        member_id: member.to_owned(),
        ..v1::ReplicaGetRequest::default()
    };
    let status = kv.replica_get(replica(&Cluster::id(1))).await.unwrap_err();
    assert_eq!(
        reason_of(&status),
        (Code::FailedPrecondition, "WRONG_RECIPIENT".into())
    );
    for member in [String::new(), Cluster::id(0)] {
        kv.replica_get(replica(&member)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_or_foreign_context_is_rejected_and_changes_nothing() {
    let cluster = Cluster::start(ClusterSpec::new(3, 0)).await;
    let mut kv = cluster.kv(0);
    let context = kv
        .put(put("key", "value", &Bytes::new()))
        .await
        .unwrap()
        .into_inner()
        .context;
    let foreign = kv
        .put(put("other", "value", &Bytes::new()))
        .await
        .unwrap()
        .into_inner()
        .context;

    let mut bad = vec![foreign, context.slice(..context.len() - 1), context.slice(1..)];
    for bit in 0..context.len() * 8 {
        let mut bytes = context.to_vec();
        bytes[bit / 8] ^= 1 << (bit % 8);
        bad.push(bytes.into());
    }
    for context in bad {
        let status = kv.put(put("key", "never", &context)).await.unwrap_err();
        assert_eq!(
            reason_of(&status),
            (Code::InvalidArgument, "INVALID_CONTEXT".into())
        );
        let outcome: v1::WriteOutcome = detail(&status, "dynamo.v1.WriteOutcome").unwrap();
        assert_eq!(outcome.state(), v1::write_outcome::State::NotApplied);
        let delete = v1::DeleteRequest {
            key: "key".into(),
            context,
            ..v1::DeleteRequest::default()
        };
        assert_eq!(
            reason_of(&kv.delete(delete).await.unwrap_err()).1,
            "INVALID_CONTEXT"
        );
    }
    assert_read!(values(&kv.get(get("key")).await.unwrap().into_inner()), ["value"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn delete_requires_a_context_and_keeps_concurrent_writes() {
    let cluster = Cluster::start(ClusterSpec::new(3, 0)).await;
    let mut kv = cluster.kv(1);
    let seen = kv
        .put(put("key", "seen", &Bytes::new()))
        .await
        .unwrap()
        .into_inner()
        .context;
    let delete = |context: &Bytes, force| v1::DeleteRequest {
        key: "key".into(),
        context: context.clone(),
        force,
        ..v1::DeleteRequest::default()
    };
    let status = kv.delete(delete(&Bytes::new(), false)).await.unwrap_err();
    assert_eq!(
        reason_of(&status),
        (Code::InvalidArgument, "CONTEXT_REQUIRED".into())
    );

    kv.put(put("key", "concurrent", &Bytes::new())).await.unwrap();
    kv.delete(delete(&seen, false)).await.unwrap();
    let remaining = kv.get(get("key")).await.unwrap().into_inner();
    assert_read!(values(&remaining), ["concurrent"]);
    assert!(remaining.deleted_concurrently);

    kv.delete(delete(&Bytes::new(), true)).await.unwrap();
    let status = kv.get(get("key")).await.unwrap_err();
    assert_eq!(reason_of(&status), (Code::NotFound, "KEY_NOT_FOUND".into()));
    let tombstone: v1::NotFound = detail(&status, "dynamo.v1.NotFound").unwrap();
    kv.put(put("key", "again", &tombstone.context)).await.unwrap();
    let again = kv.get(get("key")).await.unwrap().into_inner();
    assert_read!(values(&again), ["again"]);
    assert!(
        !again.deleted_concurrently,
        "the new value has seen the tombstones"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn never_written_key_is_not_found_with_an_empty_context() {
    let cluster = Cluster::start(ClusterSpec::new(3, 0)).await;
    let status = cluster.kv(0).get(get("nothing")).await.unwrap_err();
    assert_eq!(status.code(), Code::NotFound);
    let not_found: v1::NotFound = detail(&status, "dynamo.v1.NotFound").unwrap();
    assert!(not_found.context.is_empty());
    let forced = v1::DeleteRequest {
        key: "nothing".into(),
        force: true,
        ..v1::DeleteRequest::default()
    };
    assert_eq!(
        cluster.kv(0).delete(forced).await.unwrap_err().code(),
        Code::NotFound
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn values_are_opaque_bytes_and_batches_report_errors_per_key() {
    let cluster = Cluster::start(ClusterSpec::new(3, 3)).await;
    let mut kv = cluster.kv(0);
    let all_bytes: Vec<u8> = (0..=255).collect();
    let mut requests: Vec<v1::PutRequest> = (0..100)
        .map(|i| put(&format!("k{i}"), "", &Bytes::new()))
        .collect();
    for request in &mut requests {
        request.value = all_bytes.clone().into();
    }
    requests[50].context = Bytes::from_static(b"not a context");
    let results = kv
        .batch_put(v1::BatchPutRequest { requests })
        .await
        .unwrap()
        .into_inner()
        .results;
    assert_eq!(results.len(), 100);
    for (index, result) in results.into_iter().enumerate() {
        match result.result.unwrap() {
            v1::put_result::Result::Response(_) => assert_ne!(index, 50),
            v1::put_result::Result::Error(error) => {
                assert_eq!((index, error.reason.as_str()), (50, "INVALID_CONTEXT"));
                assert_eq!(
                    error.outcome.unwrap().state(),
                    v1::write_outcome::State::NotApplied
                );
            }
        }
    }
    let requests = (0..100).map(|i| get(&format!("k{i}"))).collect();
    let results = kv
        .batch_get(v1::BatchGetRequest { requests })
        .await
        .unwrap()
        .into_inner()
        .results;
    for (index, result) in results.into_iter().enumerate() {
        match result.result.unwrap() {
            v1::get_result::Result::Response(response) => assert_eq!(response.versions[0].value, all_bytes),
            v1::get_result::Result::Error(error) => {
                assert_eq!((index, error.code), (50, i32::from(Code::NotFound)));
                assert!(error.not_found.is_some());
            }
        }
    }
    let requests = (0..101).map(|i| get(&format!("k{i}"))).collect();
    let status = kv.batch_get(v1::BatchGetRequest { requests }).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_serves_every_key_with_at_most_one_hop() {
    let cluster = Cluster::start(ClusterSpec::new(6, 3)).await;
    for number in 0..60 {
        let key = format!("key-{number}");
        let receiver = number % 6;
        let (primaries, fallbacks) = cluster.preference_list(key.as_bytes()).await;
        assert_eq!((primaries.len(), fallbacks.len()), (3, 3));
        let mut kv = cluster.kv(receiver);
        let info = kv
            .put(put(&key, "value", &Bytes::new()))
            .await
            .unwrap()
            .into_inner()
            .info
            .unwrap();
        assert!(
            primaries.contains(&info.coordinator),
            "{} is not a primary of {key}",
            info.coordinator
        );
        let local = primaries.contains(&Cluster::id(receiver));
        assert_eq!(info.hops, u32::from(!local));
        let read = kv.get(get(&key)).await.unwrap().into_inner();
        let info = read.info.unwrap();
        assert_eq!((info.coordinator, info.hops), (Cluster::id(receiver), 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_port_serves_grpc_health_checks() {
    let cluster = Cluster::unassigned(ClusterSpec::new(3, 0)).await;
    let channel = tonic::transport::Channel::from_shared(format!("http://{}", cluster.node(0).client))
        .unwrap()
        .connect_lazy();
    let mut health = HealthClient::new(channel.clone());
    let mut serving = async |service: &str| {
        let request = HealthCheckRequest {
            service: service.to_owned(),
        };
        health
            .check(request)
            .await
            .map(|response| response.into_inner().status())
    };
    assert_eq!(
        serving("").await.unwrap(),
        ServingStatus::Serving,
        "the process is live"
    );
    assert_ne!(
        serving("dynamo.v1.KeyValue").await.unwrap(),
        ServingStatus::Serving,
        "unassigned nodes do not serve"
    );
    assert_eq!(
        reason_of(&cluster.kv(0).get(get("key")).await.unwrap_err()).1,
        "NOT_READY"
    );
    cluster.form(cluster.bootstrap_request()).await;
    until("the client service is reported as serving", || {
        let mut health = HealthClient::new(channel.clone());
        async move {
            let request = HealthCheckRequest {
                service: "dynamo.v1.KeyValue".to_owned(),
            };
            health.check(request).await.unwrap().into_inner().status() == ServingStatus::Serving
        }
    })
    .await;
}

/// Of the services whose names start with `dynamo`, each port lists only its own.
#[tokio::test(flavor = "multi_thread")]
async fn reflection_lists_only_the_services_of_each_port() {
    let cluster = Cluster::unassigned(ClusterSpec::new(1, 0)).await;
    let node = cluster.node(0);
    for (port, service) in [
        (node.client, "dynamo.v1.KeyValue"),
        (node.admin, "dynamo.admin.v1.Admin"),
    ] {
        let channel = tonic::transport::Channel::from_shared(format!("http://{port}")).unwrap();
        let request = ServerReflectionRequest {
            message_request: Some(MessageRequest::ListServices(String::new())),
            ..ServerReflectionRequest::default()
        };
        let mut client = ServerReflectionClient::new(channel.connect_lazy());
        let error_details = ServerReflectionRequest {
            message_request: Some(MessageRequest::FileContainingSymbol(
                "google.rpc.ErrorInfo".to_owned(),
            )),
            ..ServerReflectionRequest::default()
        };
        let responses = client.server_reflection_info(futures::stream::iter([error_details, request]));
        let mut responses = responses.await.unwrap().into_inner();
        let file = responses.message().await.unwrap().unwrap().message_response;
        assert!(matches!(file, Some(MessageResponse::FileDescriptorResponse(_))));
        let response = responses.message().await.unwrap();
        let Some(MessageResponse::ListServicesResponse(list)) = response.unwrap().message_response else {
            panic!("not a list of services");
        };
        let listed: Vec<String> = list.service.into_iter().map(|service| service.name).collect();
        let own = listed.iter().filter(|name| name.starts_with("dynamo"));
        assert_eq!(own.collect::<Vec<_>>(), [service]);
        assert!(listed.contains(&"grpc.health.v1.Health".to_owned()), "{listed:?}");
    }
}

/// Development builds contain the fault hooks, and `make run` and `make kube-up` run such builds.
#[tokio::test(flavor = "multi_thread")]
async fn fault_service_is_absent_unless_enabled() {
    let cluster = Cluster::start(ClusterSpec::new(1, 1).with_factor(1)).await;
    let address = format!("http://{}", cluster.node(0).admin);
    let mut faults = fault::fault_client::FaultClient::connect(address).await.unwrap();
    let status = faults.set(fault::SetRequest::default()).await.unwrap_err();
    assert_eq!(status.code(), Code::Unimplemented);
}

#[tokio::test(flavor = "multi_thread")]
async fn status_reports_unreadable_and_unwritable_partitions() {
    let mut cluster = Cluster::start(ClusterSpec::fast(3, 0)).await;
    // A node that has just started counts towards quorums only after a peer has confirmed its store.
    let wait_for_counts = async |cluster: &Cluster, unreadable: u32, unwritable: u32| {
        until("the status has the expected counts", || async move {
            let availability = cluster.status(0).await.availability.unwrap();
            (
                availability.partitions,
                availability.unreadable,
                availability.unwritable,
            ) == (16, unreadable, unwritable)
        })
        .await;
    };
    wait_for_counts(&cluster, 0, 0).await;
    cluster.stop_node(2).await;
    cluster.wait_down(0, 2).await;
    // Two of three are enough.
    wait_for_counts(&cluster, 0, 0).await;
    cluster.stop_node(1).await;
    wait_for_counts(&cluster, 16, 16).await;
    let failed = cluster.status(0).await.availability.unwrap().failed;
    let missing = [1, 2].map(|index| format!("{} unreachable", Cluster::id(index)));
    assert_eq!(failed, missing);
    // An actual put fails, as the status predicts.
    let put = put("key", "value", &Bytes::new());
    assert_eq!(
        cluster.kv(0).put(put).await.unwrap_err().code(),
        Code::Unavailable
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn put_and_update_accept_an_absolute_expiry_time() {
    let cluster = Cluster::start(ClusterSpec::new(3, 0)).await;
    let expires_at_ms = 4_000_000_000_123;
    let put = v1::PutRequest {
        expires_at_ms,
        // Used only by older nodes, which ignore `expires_at_ms`.
        ttl_ms: 5,
        ..put("key", "value", &Bytes::new())
    };
    cluster.put_ok(0, put).await;
    let response = cluster.kv(1).get(get("key")).await.unwrap().into_inner();
    assert_eq!(response.versions[0].expires_at_ms, expires_at_ms);
    let counter = admin::Bucket {
        name: "counters".into(),
        conflict: admin::bucket::Conflict::Counter.into(),
        ttl_ms: 60_000,
        ..admin::Bucket::default()
    };
    let set = admin::SetBucketRequest {
        limits: None,
        bucket: Some(counter),
    };
    cluster.admin(0).set_bucket(set).await.unwrap();
    for requested_ms in [0, expires_at_ms, 0] {
        let add = v1::UpdateRequest {
            bucket: "counters".into(),
            key: "key".into(),
            operation: Some(v1::update_request::Operation::Increment(1)),
            expires_at_ms: requested_ms,
            ..v1::UpdateRequest::default()
        };
        cluster.kv(0).update(add).await.unwrap();
        let request = v1::GetRequest {
            bucket: "counters".into(),
            ..get("key")
        };
        let response = cluster.kv(1).get(request).await.unwrap().into_inner();
        // The last update sets the expiry of the whole value.
        let is_requested = response.typed_expires_at_ms == expires_at_ms;
        assert!(
            response.typed_expires_at_ms > 0 && is_requested == (requested_ms > 0),
            "{response:?}"
        );
    }
}
