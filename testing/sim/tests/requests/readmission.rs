//! Members that miss a ring change, including their own removal.

use dynamo_proto::{
    admin::{CommitRequest, ForgetRequest, RingTarget, TargetMember, TransitionRequest, TransitionResponse},
    v1::GetRequest,
};
use dynamo_sim::host::net::LinkFault;

use super::harness::{
    Cluster, ClusterOptions, add_link_fault, count, get, id, put, reason_of, remove_link_fault, run,
    wait_until,
};

/// Proposes a ring of the first `members` nodes.
pub(super) async fn propose(cluster: &Cluster, expected_epoch: u64, members: usize, dead: Vec<String>) {
    let members = (0..members).map(|index| TargetMember {
        member_id: id(index),
        ..TargetMember::default()
    });
    let change = CommitRequest {
        target: Some(RingTarget {
            members: members.collect(),
            dead,
            ..RingTarget::default()
        }),
        expected_epoch,
        ..CommitRequest::default()
    };
    wait_until("the ring is proposed", || async {
        cluster.admin(0).commit(change.clone()).await.is_ok()
    })
    .await;
}

pub(super) async fn wait_for_transition(
    cluster: &Cluster,
    node: usize,
    condition: fn(&TransitionResponse) -> bool,
) {
    wait_until("the transition has progressed", || async {
        let progress = cluster.admin(node).transition(TransitionRequest::default()).await;
        progress.is_ok_and(|progress| condition(progress.get_ref()))
    })
    .await;
}

/// The write would miss the key's new primary. A coordinator can also lose the proposal in a disk rollback.
#[test]
fn write_is_rejected_if_its_coordinator_lacks_the_proposed_ring() {
    run(ClusterOptions::new(4), 1, |cluster| async move {
        let key = cluster.find_key(|nodes| !nodes.contains(&2)).await;
        cluster.wait_settled().await;
        (0..3).for_each(|node| add_link_fault(id(3), id(node), LinkFault::HoldGossip));
        propose(&cluster, 1, 3, Vec::new()).await;
        for node in 0..2 {
            wait_for_transition(&cluster, node, |progress| progress.waits_for == [id(3)]).await;
        }

        let status = cluster.kv(3).put(put(&key, "value", 2)).await.unwrap_err();
        assert_eq!(reason_of(&status).1, "QUORUM_NOT_MET", "{status}");

        (0..3).for_each(|node| remove_link_fault(id(3), id(node), LinkFault::HoldGossip));
        cluster.kv(0).put(put(&key, "value", 2)).await.unwrap();
    });
}

/// The member stops while it is leaving, and is then declared dead. When it returns, one peer does not respond.
#[test]
fn member_that_missed_its_removal_serves_no_stale_read() {
    for silent_peer in [1, 2] {
        run(ClusterOptions::new(4), 1, move |cluster| async move {
            let key = cluster.find_key(|nodes| nodes[0] == 3).await;
            cluster.kv(0).put(put(&key, "old", 3)).await.unwrap();
            cluster.wait_settled().await;
            cluster.kill(2);
            propose(&cluster, 1, 3, Vec::new()).await;
            wait_for_transition(&cluster, 3, |progress| progress.next_epoch == 2).await;
            cluster.stop(3);
            cluster.wait_stopped(3).await;
            cluster.start(2);
            propose(&cluster, 2, 3, vec![id(3)]).await;
            for node in 0..3 {
                wait_for_transition(&cluster, node, |progress| progress.base_epoch == 3).await;
            }
            cluster.kv(0).put(put(&key, "new", 3)).await.unwrap();

            add_link_fault(id(3), id(silent_peer), LinkFault::Hold);
            cluster.start(3);
            wait_until("the member exits", || async {
                let request = GetRequest {
                    r: count(1),
                    ..get(&key)
                };
                let response = cluster.kv(3).get(request).await;
                assert!(response.is_err(), "{response:?}");
                cluster.has_stopped(3)
            })
            .await;
        });
    }
}

/// A member that crashes in the cluster's first seconds has a store that no peer has confirmed.
#[test]
fn dead_member_serves_nothing_while_its_peers_are_slow_to_respond() {
    for is_settled in [true, false] {
        run(ClusterOptions::new(4), 1, move |cluster| async move {
            let key = cluster.find_key(|nodes| nodes[0] == 3).await;
            cluster.kv(0).put(put(&key, "old", 3)).await.unwrap();
            if is_settled {
                cluster.wait_settled().await;
            }
            cluster.kill(3);
            propose(&cluster, 1, 3, vec![id(3)]).await;
            for node in 0..3 {
                wait_for_transition(&cluster, node, |progress| progress.base_epoch == 2).await;
                add_link_fault(id(3), id(node), LinkFault::Hold);
            }

            cluster.start(3);
            wait_until("the member runs", || async { cluster.status(3).await.is_ok() }).await;
            let request = GetRequest {
                r: count(1),
                ..get(&key)
            };
            cluster.kv(3).get(request).await.unwrap_err();
            let status = cluster.kv(3).put(put(&key, "lost", 1)).await.unwrap_err();
            assert_eq!(reason_of(&status).1, "NOT_READY");

            (0..3).for_each(|node| remove_link_fault(id(3), id(node), LinkFault::Hold));
            wait_until("the member exits", || async { cluster.has_stopped(3) }).await;
        });
    }
}

/// The hints would resurrect keys that were garbage-collected in the member's absence.
#[test]
fn member_that_missed_its_removal_restarts_without_its_hints() {
    run(ClusterOptions::new(4), 1, |cluster| async move {
        let hints = async || cluster.status(3).await.ok().map(|status| status.hints);
        let key = cluster.find_key(|nodes| !nodes[..3].contains(&3)).await;
        cluster.kill(2);
        wait_until("the fallback has a hint", || async {
            cluster.kv(0).put(put(&key, "v", 3)).await.is_ok()
        })
        .await;
        assert_eq!(hints().await, Some(1));
        cluster.kill(3);
        cluster.start(2);
        propose(&cluster, 1, 3, vec![id(3)]).await;
        wait_for_transition(&cluster, 0, |progress| progress.base_epoch == 2).await;
        let member_id = id(3);
        cluster
            .admin(0)
            .forget(ForgetRequest { member_id })
            .await
            .unwrap();
        propose(&cluster, 2, 4, Vec::new()).await;
        // Only node 0 certainly has the proposal, and the hint's owner must not receive the hint.
        cluster.kill(1);
        cluster.kill(2);
        cluster.start(3);
        wait_until("the member has learned of its removal", || async {
            cluster
                .http(3, 7700, "GET /v1/default/key")
                .await
                .contains("handing off")
        })
        .await;
        // It gives up the handoff once most members have refused it.
        cluster.start(1);
        wait_until("the member exits", || async { cluster.has_stopped(3) }).await;
        cluster.start(3);
        wait_until("the member has restarted", || async { hints().await.is_some() }).await;
        assert_eq!(hints().await, Some(0));
    });
}
