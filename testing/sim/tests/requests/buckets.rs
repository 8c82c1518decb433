//! Bucket policies that are created concurrently, or changed while a member is absent.

use std::collections::BTreeSet;

use dynamo_proto::admin::{
    Bucket, CommitRequest, HandHintsRequest, ListBucketsRequest, PauseTaskRequest, PreferenceListRequest,
    RingTarget, SetBucketRequest, TargetMember, TasksRequest, TransitionRequest, backup_client::BackupClient,
};
use dynamo_proto::v1::{
    EnsureBucketRequest, ListKeysRequest, ReplicaGetRequest, SetUpdate, UpdateRequest,
    ensure_bucket_request::Conflict, update_request::Operation,
};
use dynamo_sim::host::{
    self,
    net::LinkFault::{Cut, HoldGossip, HoldReplicas, Slow},
};
use futures::future::{join, join_all};
use tonic::Code;

use super::harness::{
    Cluster, ClusterOptions, World, add_link_fault, channel, get, id, put, remove_link_fault, run, values,
    wait_until,
};

/// Node 1 receives the policy of node 0 while the concurrent policy of node 2 is still in flight.
#[test]
fn ensure_bucket_never_accepts_a_policy_that_loses_against_a_concurrent_one() {
    run(ClusterOptions::new(3), 1, |cluster| async move {
        for node in [0, 1] {
            add_link_fault(id(node), id(2), Slow(60));
        }
        cluster.wait_settled().await;
        for (near, far) in [
            (Conflict::Set, Conflict::Counter),
            (Conflict::Counter, Conflict::Set),
        ] {
            for delay_ms in (0..300).step_by(30) {
                let bucket = format!("bucket-{}-{delay_ms}", i32::from(near));
                let ensure = async |(node, conflict, after_ms): (usize, Conflict, u64)| {
                    host::sleep(after_ms).await;
                    let request = EnsureBucketRequest {
                        bucket: bucket.clone(),
                        conflict: conflict.into(),
                        ttl_ms: 0,
                    };
                    cluster
                        .kv(node)
                        .ensure_bucket(request)
                        .await
                        .ok()
                        .map(|_| conflict)
                };
                let followers = (0..15).map(|nth| (1, near, delay_ms + 130 + 10 * nth));
                let calls = followers.chain([(2, far, 0), (0, near, delay_ms)]);
                let accepted: BTreeSet<_> = join_all(calls.map(ensure)).await.into_iter().flatten().collect();
                assert_eq!(accepted.len(), 1, "{bucket}: {accepted:?}");
            }
        }
    });
}

/// Sets the default bucket's N and W to `replicas`, and its R to 1.
async fn set_replicas(cluster: &Cluster, replicas: u32) {
    set_quorum(cluster, replicas, replicas).await;
}

/// Sets the default bucket's N and W, and the lowest R that overlaps W.
async fn set_quorum(cluster: &Cluster, replicas: u32, write_quorum: u32) {
    let bucket = Some(Bucket {
        name: "default".into(),
        replicas,
        read_quorum: replicas - write_quorum + 1,
        write_quorum,
        ..Bucket::default()
    });
    let request = SetBucketRequest { bucket, limits: None };
    cluster.admin(0).set_bucket(request).await.unwrap();
}

#[test]
fn libraries_can_read_the_conflict_rule_while_the_write_quorum_changes() {
    let options = ClusterOptions {
        nodes: 3,
        configure: |config| config.background.exchange_interval_ms = 3_600_000,
    };
    run(options, 1, |cluster| async move {
        set_quorum(&cluster, 3, 2).await;
        cluster.kv(0).put(put("key", "v", 2)).await.unwrap();
        set_quorum(&cluster, 3, 3).await;
        let read = async |key: &'static str| {
            let request = ReplicaGetRequest {
                key: key.into(),
                ..ReplicaGetRequest::default()
            };
            cluster.kv(0).replica_get(request).await
        };
        assert_eq!(read("key").await.unwrap_err().code(), Code::FailedPrecondition);
        let probe = read("\0").await.unwrap().into_inner();
        assert!(probe.suspect && !probe.rules.unwrap().last_write_wins);
    });
}

async fn assert_joiner_finds(cluster: &Cluster, keys: impl Iterator<Item = u32>) {
    for key in keys.map(|number| number.to_string()) {
        wait_until("the joiner serves reads", || async {
            let response = cluster.kv(3).get(get(&key)).await;
            match &response {
                Ok(found) => assert_eq!(values(found.get_ref()), ["v"], "key {key}"),
                Err(status) => assert_ne!(status.code(), Code::NotFound, "key {key}"),
            }
            response.is_ok()
        })
        .await;
    }
}

/// Each stage reads its own keys, because a read repairs its key.
#[test]
fn listing_and_later_joiner_find_writes_of_a_former_policy() {
    let options = ClusterOptions {
        nodes: 4,
        configure: |config| {
            config.background.exchange_interval_ms = 3_600_000;
            config.leave_s = 15;
        },
    };
    let mut world = World::new(options, 1);
    world.client("user", |cluster| async move {
        cluster.bootstrap_first(3).await;
        for index in 0..3 {
            wait_until("all members accept writes", || async {
                cluster.kv(index).put(put("probe", "v", 3)).await.is_ok()
            })
            .await;
        }
        set_replicas(&cluster, 1).await;
        for key in 0..120 {
            cluster.kv(0).put(put(&key.to_string(), "v", 1)).await.unwrap();
        }
        set_replicas(&cluster, 3).await;
        let listing = ListKeysRequest {
            bucket: "default".into(),
            ..ListKeysRequest::default()
        };
        let mut pages = cluster.kv(0).list_keys(listing).await.unwrap().into_inner();
        let mut key_count = 0;
        while let Some(page) = pages.message().await.unwrap() {
            key_count += page.keys.len();
        }
        assert_eq!(key_count, 121, "120 keys and the probe");
        cluster.join(3).await;
        let members =
            [(0, String::new()), (1, String::new()), (3, id(2))].map(|(index, replaces)| TargetMember {
                member_id: id(index),
                replaces,
                ..TargetMember::default()
            });
        let change = CommitRequest {
            target: Some(RingTarget {
                members: members.into(),
                ..RingTarget::default()
            }),
            expected_epoch: 1,
            ..CommitRequest::default()
        };
        wait_until("the ring is proposed", || async {
            cluster.admin(0).commit(change.clone()).await.is_ok()
        })
        .await;
        let progress = || async {
            let response = cluster.admin(3).transition(TransitionRequest::default()).await;
            response.map_or_default(tonic::Response::into_inner)
        };
        wait_until("only the leaver reads from the old ring", || async {
            let progress = progress().await;
            progress.step == "reading" && progress.waits_for == [id(2)]
        })
        .await;
        assert_joiner_finds(&cluster, 0..30).await;
        wait_until("the change is complete", || async {
            progress().await.base_epoch == 2
        })
        .await;
        assert_joiner_finds(&cluster, 30..60).await;
        cluster.kill(3);
        cluster.start(3);
        assert_joiner_finds(&cluster, 60..90).await;
        // Under N = 1, only the first primary has stored a key, so the wipe destroys the joiner's own keys.
        let mut survivors = Vec::new();
        for key in 90..120_u32 {
            let request = PreferenceListRequest {
                bucket: String::new(),
                key: key.to_string().into(),
            };
            let list = cluster
                .admin(0)
                .preference_list(request)
                .await
                .unwrap()
                .into_inner();
            if list.entries[0].member_id != id(3) {
                survivors.push(key);
            }
        }
        assert!(!survivors.is_empty());
        cluster.wipe(3).await;
        assert_joiner_finds(&cluster, survivors.into_iter()).await;
    });
    world.run();
}

const WITHOUT_ANTI_ENTROPY: ClusterOptions = ClusterOptions {
    nodes: 3,
    configure: |config| config.background.exchange_interval_ms = 3_600_000,
};

#[test]
fn member_that_skipped_a_policy_finds_its_writes() {
    run(WITHOUT_ANTI_ENTROPY, 1, |cluster| async move {
        // The default policy's quorum is covered by any two primaries, and node 1 responds first.
        add_link_fault(id(0), id(2), Slow(20));
        set_replicas(&cluster, 3).await;
        let key = cluster.find_key(|primaries| primaries[0] == 0).await;
        for node in [0, 1] {
            add_link_fault(id(node), id(2), Cut);
        }
        set_replicas(&cluster, 1).await;
        cluster.kv(0).put(put(&key, "v", 1)).await.unwrap();
        set_replicas(&cluster, 3).await;
        for node in [0, 1] {
            remove_link_fault(id(node), id(2), Cut);
        }
        cluster.wait_settled().await;
        // Changes nothing, but pushes the policies.
        set_replicas(&cluster, 3).await;
        let found = cluster.kv(2).get(get(&key)).await.unwrap();
        assert_eq!(values(found.get_ref()), ["v"]);
    });
}

#[test]
fn status_reports_reads_that_a_former_policy_blocks() {
    run(WITHOUT_ANTI_ENTROPY, 1, |cluster| async move {
        let key = cluster.find_key(|primaries| primaries[0] == 2).await;
        set_replicas(&cluster, 1).await;
        cluster.kill(2);
        set_replicas(&cluster, 3).await;
        wait_until("the status reports unreadable partitions", || async {
            for node in [0, 1] {
                cluster.kv(node).get(get(&key)).await.unwrap_err();
            }
            let availability = cluster.status(0).await.unwrap().availability.unwrap();
            availability.unreadable == 16
        })
        .await;
    });
}

/// Runs `test` with three members, a fourth node that has only joined, and no anti-entropy.
fn run_with_spare<F: Future<Output = ()> + 'static>(test: impl FnOnce(Cluster) -> F + 'static) {
    let mut world = World::new(
        ClusterOptions {
            nodes: 4,
            ..WITHOUT_ANTI_ENTROPY
        },
        1,
    );
    world.client("user", |cluster| async move {
        cluster.bootstrap_first(3).await;
        cluster.join(3).await;
        for index in 0..3 {
            wait_until("all members accept writes", || async {
                cluster.kv(index).put(put("probe", "v", 3)).await.is_ok()
            })
            .await;
        }
        test(cluster).await;
    });
    world.run();
}

async fn propose(cluster: &Cluster, members: &[usize], dead: &[usize]) {
    let member = |index: &usize| TargetMember {
        member_id: id(*index),
        ..TargetMember::default()
    };
    let change = CommitRequest {
        target: Some(RingTarget {
            members: members.iter().map(member).collect(),
            dead: dead.iter().copied().map(id).collect(),
            ..RingTarget::default()
        }),
        expected_epoch: 1,
        ..CommitRequest::default()
    };
    wait_until("the ring is proposed", || async {
        cluster.admin(0).commit(change.clone()).await.is_ok()
    })
    .await;
}

#[test]
fn dead_member_does_not_cover_a_former_policy() {
    run_with_spare(|cluster| async move {
        let key = cluster.find_key(|primaries| primaries[2] == 0).await;
        set_replicas(&cluster, 2).await;
        cluster.kv(1).put(put(&key, "v", 2)).await.unwrap();
        set_replicas(&cluster, 3).await;
        cluster.kill(2);
        propose(&cluster, &[0, 1, 3], &[2]).await;
        let found = cluster.kv(0).get(get(&key)).await.unwrap();
        assert_eq!(values(found.get_ref()), ["v"]);
    });
}

#[test]
fn status_reports_blocked_reads_while_all_members_respond() {
    let options = ClusterOptions {
        nodes: 3,
        configure: |config| config.background.recovery_delay_ms = 600_000,
    };
    run(options, 1, move |cluster| async move {
        set_quorum(&cluster, 3, 1).await;
        set_quorum(&cluster, 3, 2).await;
        cluster.wipe(2).await;
        wait_until("the node is recovering", || async {
            cluster
                .status(2)
                .await
                .is_ok_and(|status| status.partitions_suspect > 0)
        })
        .await;
        wait_until("the status reports all partitions as unreadable", || async {
            cluster.kv(0).get(get("key")).await.unwrap_err();
            cluster.status(0).await.unwrap().availability.unwrap().unreadable == 16
        })
        .await;
    });
}

/// Node 2 receives the new policy long after node 0 has written under it.
#[test]
fn member_with_the_old_policy_finds_the_writes_of_the_new_one() {
    run(WITHOUT_ANTI_ENTROPY, 1, |cluster| async move {
        set_replicas(&cluster, 3).await;
        let key = cluster.find_key(|primaries| primaries[0] == 0).await;
        cluster.kv(0).put(put(&key, "old", 3)).await.unwrap();
        add_link_fault(id(0), id(2), Slow(100));
        let write_and_read = async {
            let replicas = async || {
                let response = cluster.admin(0).list_buckets(ListBucketsRequest::default()).await;
                response.unwrap().into_inner().buckets[0].replicas
            };
            while replicas().await != 1 {
                host::sleep(1).await;
            }
            cluster.kv(0).put(put(&key, "new", 1)).await.unwrap();
            cluster.kv(2).get(get(&key)).await.unwrap()
        };
        let ((), found) = join(set_replicas(&cluster, 1), write_and_read).await;
        assert_eq!(values(found.get_ref()).len(), 2);
    });
}

#[test]
fn any_member_can_be_down_while_n_changes() {
    for (down, [old_n, new_n]) in (0..3).flat_map(|down| [(down, [2, 3]), (down, [3, 2])]) {
        run(WITHOUT_ANTI_ENTROPY, 1, move |cluster| async move {
            set_quorum(&cluster, old_n, 2).await;
            let keys = (0..20_u32).map(|number| number.to_string());
            for key in keys.clone() {
                cluster.kv(0).put(put(&key, "v", 2)).await.unwrap();
            }
            set_quorum(&cluster, new_n, 2).await;
            cluster.kill(down);
            for key in keys {
                let found = cluster.kv((down + 1) % 3).get(get(&key)).await.unwrap();
                assert_eq!(values(found.get_ref()), ["v"]);
            }
        });
    }
}

#[test]
fn member_can_be_down_after_w_is_raised_if_the_former_quorums_allowed_that() {
    run(WITHOUT_ANTI_ENTROPY, 1, |cluster| async move {
        let bucket = Some(Bucket {
            name: "default".into(),
            read_quorum: 1,
            write_quorum: 1,
            ..Bucket::default()
        });
        let request = SetBucketRequest { bucket, limits: None };
        cluster.admin(0).set_bucket(request).await.unwrap();
        set_quorum(&cluster, 3, 2).await;
        cluster.kill(2);
        cluster.kv(0).put(put("key", "v", 2)).await.unwrap();
        wait_until("the get succeeds", || async {
            cluster.kv(0).get(get("key")).await.is_ok()
        })
        .await;
    });
}

#[test]
fn policy_change_beside_a_hung_disk_ends_within_the_default_timeout_of_clients() {
    run(ClusterOptions::new(3), 1, |cluster| async move {
        cluster.wait_settled().await;
        set_quorum(&cluster, 3, 3).await;
        cluster.stall_disk(2, 60_000);
        for write_quorum in [2, 1, 3] {
            let began_ms = host::now_ms();
            set_quorum(&cluster, 3, write_quorum).await;
            let elapsed_ms = host::now_ms() - began_ms;
            assert!(elapsed_ms < 4500, "W = {write_quorum} took {elapsed_ms} ms");
        }
    });
}

#[test]
fn retry_finds_its_receipt_after_n_is_changed() {
    // Node 0 is the key's only replica with N = 1, and misses the first attempt with N = 3.
    for (first, second) in [((0, 1, 1), (2, 3)), ((1, 3, 2), (0, 1))] {
        run(WITHOUT_ANTI_ENTROPY, 1, move |cluster| async move {
            let ((first_node, old_n, old_w), (second_node, new_n)) = (first, second);
            // Node 1 responds to node 2 before node 0 does.
            add_link_fault(id(0), id(2), Slow(20));
            let key = cluster.find_key(|primaries| primaries[0] == 0).await;
            let request = format!("DELETE /v1/default/{key}");
            let delete = async |node: usize| {
                let response = cluster
                    .http_with_headers(node, 7700, &request, &["idempotency-key: a"])
                    .await;
                assert!(response.starts_with("HTTP/1.1 204"), "{response}");
            };
            set_quorum(&cluster, old_n, old_w).await;
            cluster.kv(0).put(put(&key, "old", old_n)).await.unwrap();
            add_link_fault(id(0), id(first_node), Cut);
            delete(first_node).await;
            remove_link_fault(id(0), id(first_node), Cut);
            cluster.wait_healthy().await;
            let response = cluster.http(0, 7700, &format!("PUT /v1/default/{key}")).await;
            assert!(response.starts_with("HTTP/1.1 204"), "{response}");
            set_replicas(&cluster, new_n).await;
            delete(second_node).await;
            let found = cluster.kv(0).get(get(&key)).await.unwrap();
            assert_eq!(values(found.get_ref()), [""]);
        });
    }
}

#[test]
fn paused_hints_reach_the_buckets_replicas_after_a_ring_change() {
    run_with_spare(|cluster| async move {
        let pause = async |paused: bool| {
            for node in [0, 1] {
                let request = PauseTaskRequest {
                    name: "hints".into(),
                    paused,
                };
                cluster.admin(node).pause_task(request).await.unwrap();
            }
        };
        set_replicas(&cluster, 1).await;
        pause(true).await;
        cluster.kill(2);
        let keys = (0..60_u32).map(|number| number.to_string());
        for key in keys.clone() {
            wait_until("the write succeeds", || async {
                cluster.kv(0).put(put(&key, "v", 1)).await.is_ok()
            })
            .await;
        }
        cluster.start(2);
        wait_until("the owner is reachable", || async {
            cluster
                .http(0, 7700, "GET /v1/other/key?pr=all")
                .await
                .starts_with("HTTP/1.1 404")
        })
        .await;
        propose(&cluster, &[0, 1, 2, 3], &[]).await;
        wait_until("the change is complete", || async {
            let response = cluster.admin(0).transition(TransitionRequest::default()).await;
            response.unwrap().into_inner().base_epoch == 2
        })
        .await;
        pause(false).await;
        for key in keys {
            wait_until("the hint is delivered", || async {
                cluster.kv(0).get(get(&key)).await.is_ok()
            })
            .await;
        }
    });
}

/// Node 1 has neither the key nor the new policy, and responds before node 2, which has the only copy.
#[test]
fn gets_find_an_old_key_while_n_is_raised() {
    run(WITHOUT_ANTI_ENTROPY, 1, |cluster| async move {
        add_link_fault(id(0), id(2), Slow(10));
        cluster.wait_settled().await;
        let key = cluster.find_key(|primaries| primaries[0] == 2).await;
        set_replicas(&cluster, 1).await;
        cluster.kv(2).put(put(&key, "v", 1)).await.unwrap();
        for node in [0, 2] {
            add_link_fault(id(node), id(1), HoldGossip);
        }
        let gets = async {
            for _ in 0..20 {
                let found = cluster.kv(0).get(get(&key)).await.unwrap();
                assert_eq!(values(found.get_ref()), ["v"]);
            }
        };
        join(set_replicas(&cluster, 3), gets).await;
    });
}

#[test]
fn backup_that_is_paused_while_it_copies_hints_does_not_block_a_ring_change() {
    run(ClusterOptions::new(4), 1, |cluster| async move {
        let key = cluster.find_key(|primaries| !primaries[..3].contains(&0)).await;
        cluster.kill(2);
        wait_until("node 0 stores a hint", || async {
            cluster.kv(1).put(put(&key, "v", 3)).await.is_ok()
        })
        .await;
        add_link_fault(id(0), id(1), HoldReplicas);
        let request = HandHintsRequest {
            hash_first: 0,
            hash_last: u64::MAX,
            member_id: id(1),
        };
        let mut backup = BackupClient::new(channel(0, 7702));
        let copy = tokio::spawn(async move { backup.hand_hints(request).await.is_ok() });
        wait_until("the copy has begun", || async {
            let tasks = cluster
                .admin(0)
                .tasks(TasksRequest {})
                .await
                .unwrap()
                .into_inner()
                .tasks;
            tasks
                .iter()
                .any(|task| task.name == "backup" && task.operations > 0)
        })
        .await;
        let pause = PauseTaskRequest {
            name: "backup".into(),
            paused: true,
        };
        cluster.admin(0).pause_task(pause).await.unwrap();
        remove_link_fault(id(0), id(1), HoldReplicas);
        propose(&cluster, &[0, 1, 3], &[2]).await;
        wait_until("the change is complete", || async {
            let response = cluster.admin(0).transition(TransitionRequest::default()).await;
            response.unwrap().into_inner().base_epoch == 2
        })
        .await;
        assert!(!copy.is_finished());
    });
}

#[test]
fn isolated_member_reports_that_its_policies_may_be_outdated() {
    run(ClusterOptions::new(3), 1, |cluster| async move {
        let is_isolated = async |node: usize| {
            let listing = cluster.admin(node).list_buckets(ListBucketsRequest {}).await;
            listing.unwrap().get_ref().is_isolated
        };
        for peer in [1, 2] {
            add_link_fault(id(0), id(peer), Cut);
        }
        host::sleep(10_000).await;
        assert_eq!([is_isolated(0).await, is_isolated(1).await], [true, false]);

        let created = cluster.http(1, 7700, "PUT /v1/carts?conflict=set").await;
        assert!(created.starts_with("HTTP/1.1 204"), "{created}");
        let add = |bucket: &str| UpdateRequest {
            bucket: bucket.into(),
            key: "alice".into(),
            operation: Some(Operation::Set(SetUpdate {
                add: vec!["milk".into()],
                ..SetUpdate::default()
            })),
            ..UpdateRequest::default()
        };
        // Clients retry elsewhere after UNAVAILABLE, but not after INVALID_ARGUMENT.
        let outdated = cluster.kv(0).update(add("carts")).await.unwrap_err();
        assert_eq!(outdated.code(), Code::Unavailable, "{outdated}");
        cluster.kv(1).update(add("carts")).await.unwrap();
        let wrong = cluster.kv(1).update(add("plain")).await.unwrap_err();
        assert_eq!(wrong.code(), Code::InvalidArgument, "{wrong}");
    });
}
