//! Conditional writes under contention, and their fencing tokens after a restore.

use std::time::Duration;

use dynamo_core::version::Revision;
use dynamo_proto::{
    admin::{Bucket, RaiseTokensRequest, SetBucketRequest, backup_client::BackupClient},
    v1::{PutIfRequest, put_if_response},
};
use futures::future::join_all;
use tokio::time::sleep;

use super::harness::{Cluster, ClusterOptions, channel, put, reason_of, run, wait_until};

/// Runs `scenario` on three nodes.
fn check(scenario: impl AsyncFnOnce(&Cluster) + 'static) {
    check_with(ClusterOptions::new(3), scenario);
}

fn check_with(options: ClusterOptions, scenario: impl AsyncFnOnce(&Cluster) + 'static) {
    run(options, 1, async move |cluster| {
        sleep(Duration::from_secs(3)).await;
        scenario(&cluster).await;
    });
}

/// The slow disks make all writers read the same version. Only one writer can replace each version, so a
/// condition on the version that was read would fail for the others.
#[test]
fn wildcard_holds_for_every_writer_in_a_queue() {
    const WRITERS: usize = 24;
    check(async |cluster| {
        let created = cluster.http(0, 7700, "PUT /v1/jobs/j?w=all").await;
        assert!(created.starts_with("HTTP/1.1 204"), "{created}");
        (0..cluster.len()).for_each(|index| cluster.slow_down_disk(index, 5));
        let replace = |_| cluster.http_with_headers(0, 7700, "PUT /v1/jobs/j", &["if-match: *"]);
        for response in join_all((0..WRITERS).map(replace)).await {
            assert!(response.starts_with("HTTP/1.1 204"), "{response}");
        }
    });
}

/// Each further coordinator would preempt the first one, and delay the operations that need only a majority.
#[test]
fn write_that_needs_a_failed_primary_tries_only_one_coordinator() {
    let options = ClusterOptions {
        nodes: 4,
        configure: |config| config.background.recovery_delay_ms = 60_000,
    };
    for is_recovering in [true, false] {
        check_with(options, async move |cluster| {
            let key = cluster
                .find_key(|nodes| !nodes.contains(&0) && nodes[2] == 3)
                .await;
            cluster.kill(3);
            let wait_for_detectors = async |is_reachable| {
                for node in 0..3 {
                    wait_until("the failure detector is up to date", || async {
                        cluster.is_healthy(node).await.unwrap() == is_reachable
                    })
                    .await;
                }
            };
            wait_for_detectors(false).await;
            if is_recovering {
                cluster.wipe(3).await;
                wait_for_detectors(true).await;
                wait_until("the node has detected its loss", || async {
                    cluster.status(3).await.unwrap().partitions_suspect > 0
                })
                .await;
            }
            let put_if = async |w| {
                let put = Some(put(&key, "value", w));
                cluster.kv(0).put_if(PutIfRequest { put }).await
            };
            let status = put_if(3).await.unwrap_err();
            assert_eq!(reason_of(&status).1, "QUORUM_NOT_MET");
            assert_eq!(cluster.metric(0, "dynamo_forwards_total").await, 1, "{status}");
            put_if(2).await.unwrap();
        });
    }
}

/// The key is not in the backup, so no restored record raises the round of its partition.
#[test]
fn fencing_tokens_exceed_those_of_the_cluster_that_was_backed_up() {
    // The first round is behind the round that a node derives from its clock, and the second is ahead of it.
    for highest_round in [1000, 3 << 30] {
        check(async move |cluster| {
            for index in 0..cluster.len() {
                let request = RaiseTokensRequest {
                    highest_round,
                    backup_ms: 0,
                };
                let mut member = BackupClient::new(channel(index, 7702));
                member.raise_tokens(request).await.unwrap();
            }
            let put = Some(put("lease", "holder", 2));
            let response = cluster.kv(0).put_if(PutIfRequest { put }).await.unwrap();
            let Some(put_if_response::Result::Written(written)) = response.into_inner().result else {
                panic!("the key already has a value");
            };
            let revision = Revision::from_u64(written.info.unwrap().fencing_token).unwrap();
            assert!(revision.round > highest_round, "{revision:?}");
        });
    }
}

#[test]
fn conditional_put_at_a_stale_replica_keeps_the_renewed_expiry() {
    check(async |cluster| {
        let bucket = Some(Bucket {
            name: "leases".into(),
            read_quorum: 1,
            ..Bucket::default()
        });
        let request = SetBucketRequest { bucket, limits: None };
        cluster.admin(0).set_bucket(request).await.unwrap();
        let header = |response: &str, prefix: &str| {
            let value = response.lines().find_map(|line| line.strip_prefix(prefix));
            value.expect(response).to_owned()
        };
        let put_if = async |index: usize, query: &str, condition: &str| {
            let request = format!("PUT /v1/leases/a?{query}");
            let response = cluster
                .http_with_headers(index, 7700, &request, &[condition])
                .await;
            assert!(response.starts_with("HTTP/1.1 204"), "{response}");
            format!("if-match: {}", header(&response, "etag: "))
        };
        let expiry = async || {
            let response = cluster.http(1, 7700, "GET /v1/leases/a?linearizable").await;
            header(&response, "dynamo-expires: ")
        };
        let condition = put_if(0, "ttl=1h&w=all", "if-none-match: *").await;
        cluster.kill(0);
        let condition = put_if(1, "ttl=9h", &condition).await;
        let renewed = expiry().await;
        cluster.start(0);
        cluster.wait_healthy().await;
        put_if(0, "ttl=keep", &condition).await;
        assert_eq!(expiry().await, renewed);
    });
}
