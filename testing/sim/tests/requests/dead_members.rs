//! Members that are declared dead although they are only cut off, and still acknowledge writes.

use dynamo_proto::{admin::ForgetRequest, v1::PutRequest};
use dynamo_sim::host::{
    self, ComputerIx,
    net::{self, LinkFault::Cut},
};
use dynamo_storage::{DataKey, records};

use super::{
    harness::{Cluster, ClusterOptions, World, computer, get, id, put, run, values, wait_until},
    readmission::{propose, wait_for_transition},
};

const KEYS: usize = 20;
const WAIT_MS: u64 = 60_000;
const OPTIONS: ClusterOptions = ClusterOptions {
    nodes: 6,
    configure: |config| {
        config.background.gc_grace_ms = 2000;
        config.background.dead_member_wait_ms = WAIT_MS;
    },
};
/// The members that are cut off, and the others.
const DEAD: [usize; 2] = [4, 5];
const LIVE: [usize; 4] = [0, 1, 2, 3];

/// Returns the links between the computers that now have the names of the two groups.
fn links() -> Vec<(ComputerIx, ComputerIx)> {
    let pairs = DEAD.into_iter().flat_map(|dead| LIVE.map(|live| (dead, live)));
    let pairs = pairs.map(|(dead, live)| (computer(id(dead)), computer(id(live))));
    pairs
        .flat_map(|(dead, live)| [(dead, live), (live, dead)])
        .collect()
}

async fn write(cluster: &Cluster, node: usize, request: PutRequest) {
    wait_until("the put succeeds", || async {
        cluster.kv(node).put(request.clone()).await.is_ok()
    })
    .await;
}

/// Writes the keys `old-*`, cuts off two members, declares them dead, writes `new-*` there, and deletes
/// `old-*`.
async fn declare_dead_and_write(cluster: &Cluster) {
    cluster.wait_settled().await;
    for key in 0..KEYS {
        write(cluster, 0, put(&format!("old-{key}"), "deleted", 3)).await;
    }
    for (from, to) in links() {
        net::add_link_fault(from, to, Cut);
    }
    propose(cluster, 1, LIVE.len(), DEAD.map(id).into()).await;
    for node in LIVE {
        wait_for_transition(cluster, node, |progress| progress.base_epoch == 2).await;
    }
    for key in 0..KEYS {
        write(cluster, DEAD[key % 2], put(&format!("new-{key}"), "kept", 2)).await;
        let response = cluster
            .http(0, 7700, &format!("DELETE /v1/default/old-{key}"))
            .await;
        assert!(response.starts_with("HTTP/1.1 204"), "{response}");
    }
}

fn has_tombstones(cluster: &Cluster) -> bool {
    (0..KEYS).any(|key| {
        let key = DataKey::new("default", format!("old-{key}").as_bytes()).unwrap();
        let is_stored = |node| {
            records::read(&cluster.volume(node).data.memory(), &key)
                .unwrap()
                .is_some()
        };
        LIVE.into_iter().any(is_stored)
    })
}

/// Reconnects the dead members, and returns the number of their writes that the cluster has afterwards.
async fn reconnect(cluster: &Cluster, links: Vec<(ComputerIx, ComputerIx)>) -> usize {
    for (from, to) in links {
        net::remove_link_fault(from, to, Cut);
    }
    for node in DEAD {
        wait_until("the dead member exits", || async { cluster.has_stopped(node) }).await;
    }
    let mut kept = 0;
    for key in 0..KEYS {
        let read = async |name| cluster.kv(key % 4).get(get(&format!("{name}-{key}"))).await;
        let deleted = read("old")
            .await
            .map(|response| response.into_inner().versions.len());
        assert_eq!(
            deleted.unwrap_or_else(|status| usize::from(status.code() != tonic::Code::NotFound)),
            0
        );
        kept += usize::from(
            read("new")
                .await
                .is_ok_and(|response| values(response.get_ref()) == ["kept"]),
        );
    }
    kept
}

async fn awaited(cluster: &Cluster, node: usize) -> Vec<String> {
    let members = cluster.status(node).await.unwrap().awaited_dead;
    members.into_iter().map(|member| member.member_id).collect()
}

#[test]
fn returning_members_hand_off_their_writes_and_resurrect_nothing() {
    run(OPTIONS, 1, |cluster| async move {
        declare_dead_and_write(&cluster).await;
        // The wait survives restarts.
        for node in LIVE {
            cluster.kill(node);
            cluster.start(node);
        }
        host::sleep(20_000).await;
        assert!(has_tombstones(&cluster));
        assert_eq!(awaited(&cluster, 1).await, DEAD.map(id));

        assert_eq!(reconnect(&cluster, links()).await, KEYS);
        assert!(awaited(&cluster, 1).await.is_empty());
        wait_until("the tombstones are collected", || async {
            !has_tombstones(&cluster)
        })
        .await;
    });
}

/// The new nodes have the same host names, as pods do, or other ones.
#[test]
fn members_whose_ids_were_reused_hand_off_their_writes() {
    for prefix in ["", "new-"] {
        let mut world = World::new(OPTIONS, 1);
        world.client("user", async move |cluster| {
            cluster.bootstrap().await;
            declare_dead_and_write(&cluster).await;
            let (mut links, old) = (links(), DEAD.map(|node| computer(id(node))));
            for node in DEAD {
                let host_name = format!("{prefix}{}", id(node));
                let new = host::add_computer(&host_name);
                for (from, to) in old.into_iter().flat_map(|old| [(old, new), (new, old)]) {
                    net::add_link_fault(from, to, Cut);
                    links.push((from, to));
                }
                cluster.replace_while_running(node, &host_name).await;
            }
            propose(&cluster, 2, 6, Vec::new()).await;
            wait_for_transition(&cluster, 0, |progress| progress.base_epoch == 3).await;
            host::sleep(10_000).await;
            assert!(has_tombstones(&cluster));

            assert_eq!(reconnect(&cluster, links).await, KEYS);
            wait_until("the tombstones are collected", || async {
                !has_tombstones(&cluster)
            })
            .await;
            if !prefix.is_empty() {
                let node = DEAD[0];
                cluster.start(node);
                wait_until("the old node runs without an identity", || async {
                    let status = cluster.status(node).await;
                    status.is_ok_and(|status| status.not_ready_reason.starts_with("unassigned"))
                })
                .await;
            }
        });
        world.run();
    }
}

#[test]
fn forgetting_resumes_garbage_collection() {
    run(OPTIONS, 1, |cluster| async move {
        declare_dead_and_write(&cluster).await;
        for (node, was_awaited) in [(4, true), (4, false), (5, true)] {
            let response = cluster
                .admin(2)
                .forget(ForgetRequest { member_id: id(node) })
                .await;
            let response = response.unwrap().into_inner();
            assert_eq!(
                (response.was_awaited, response.unreached),
                (was_awaited, Vec::new())
            );
        }
        wait_until("the tombstones are collected", || async {
            !has_tombstones(&cluster)
        })
        .await;
        assert_eq!(reconnect(&cluster, links()).await, 0);
    });
}

#[test]
fn isolated_members_reject_writes_before_the_wait_ends() {
    let mut world = World::new(OPTIONS, 1);
    world.client("user", async move |cluster| {
        cluster.bootstrap().await;
        declare_dead_and_write(&cluster).await;
        while !awaited(&cluster, 0).await.is_empty() {
            host::sleep(500).await;
        }
        for node in DEAD {
            let status = cluster.kv(node).put(put("late", "lost", 1)).await.unwrap_err();
            assert!(status.message().contains("deadMemberWaitMs"), "{status}");
        }
        wait_until("the tombstones are collected", || async {
            !has_tombstones(&cluster)
        })
        .await;
    });
    world.run();
}
