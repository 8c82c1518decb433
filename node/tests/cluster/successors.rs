//! Tests that the cluster keeps serving while one ring change replaces all members.

use bytes::Bytes;
use dynamo_history::assert_read;
use dynamo_proto::v1;

use crate::harness::{Cluster, ClusterSpec, put, until};

#[tokio::test(flavor = "multi_thread")]
async fn successors_are_ready_while_the_members_that_they_replace_still_serve() {
    let spec = ClusterSpec {
        configure_node: |_, config| config.leave_s = 600,
        ..ClusterSpec::fast(6, 3).with_ring_size(3)
    };
    let cluster = Cluster::start(spec).await;
    cluster.put_ok(0, put("key", "value", &Bytes::new())).await;
    cluster.commit(0, &cluster.target(&[3, 4, 5])).await;
    for index in 3..6 {
        until("the successor is ready", || async {
            cluster.http(index, "/readyz").await.0 == 200
        })
        .await;
        assert_read!(cluster.read(index, "key").await, Some(vec!["value".to_owned()]));
        cluster
            .put_ok(index, put(&format!("key-{index}"), "value", &Bytes::new()))
            .await;
    }
    // A leaver learns by gossip that all have synced, and then stays at this step for `leave_s`.
    until("a leaver is at the last step", || async {
        cluster.transition(0).await.step == "reading"
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn former_members_can_vote_while_they_rejoin() {
    let mut cluster = Cluster::start(ClusterSpec::fast(6, 3)).await;
    cluster.commit(0, &cluster.target(&[0, 1, 2])).await;
    for index in 3..6 {
        cluster.wait_for_exit(index).await;
    }
    cluster.start_node(3).await;
    cluster.start_node(4).await;
    cluster.start_wiped(5).await;
    for index in 3..6 {
        until("the member has nothing to recover", || async {
            let status = cluster.status(index).await;
            status.incarnation_generation > 1
                && !dynamo_proto::health::names(&status).contains(&"Recovering".to_owned())
        })
        .await;
        cluster.pause(index, "transfer", true).await;
    }
    cluster.commit(0, &cluster.target(&[3, 4, 5])).await;
    until("the new members pull", || async {
        cluster.transition(0).await.step == "synced"
    })
    .await;
    let request = v1::PutIfRequest {
        put: Some(put("key", "value", &Bytes::new())),
    };
    cluster.kv(0).put_if(request).await.unwrap();
}
