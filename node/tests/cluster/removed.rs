//! Tests that removed members disappear from the member list, on which `dynamoctl status --all` is based.

use dynamo_proto::admin::PeersRequest;

use crate::harness::{Cluster, ClusterSpec};

async fn list_peers(cluster: &Cluster) -> Vec<String> {
    let response = cluster.admin(0).peers(PeersRequest {}).await.unwrap();
    let peers = response.into_inner().peers;
    peers.into_iter().map(|peer| peer.member_id).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_node_is_listed_only_while_it_is_a_member() {
    let mut cluster = Cluster::start(ClusterSpec::fast(4, 0)).await;
    let members = [0, 1, 2];
    let epoch = cluster.commit(0, &cluster.target(&members)).await;
    cluster.wait_for_ring(epoch, &members).await;
    // The removed member may be exiting by itself.
    cluster.take_node(3).stop().await.unwrap();
    cluster.stop_node(2).await;
    assert_eq!(list_peers(&cluster).await, members.map(Cluster::id));

    cluster.stop_node(0).await;
    cluster.start_node(0).await;
    assert_eq!(list_peers(&cluster).await, members.map(Cluster::id));
}
