//! Tests of read repair and anti-entropy.

use std::{collections::BTreeSet, env, time::Instant};

use bytes::Bytes;
use dynamo_core::{anti_entropy::record_hash, listing::Position, version::KeyState};
use dynamo_history::assert_read;
use dynamo_proto::{
    admin::{self, ExchangesRequest, RepairRequest, bucket},
    peer::{self, fetched::Result as Fetched},
    v1,
};
use futures::{StreamExt as _, stream};
use tonic::Code;

use crate::harness::{Cluster, ClusterSpec, count, fast, get, no_repair, put, until};

fn no_repair_spec(nodes: usize) -> ClusterSpec {
    ClusterSpec {
        configure: no_repair,
        ..ClusterSpec::new(nodes, 0)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn read_repair_updates_only_the_stale_primary() {
    let mut cluster = Cluster::start(no_repair_spec(5)).await;
    let key = cluster.key_with(|primaries, _| primaries[0] != 0).await;
    let (primaries, fallbacks) = cluster.placement(&key).await;
    let old = cluster
        .put_ok(primaries[1], put(&key, "old", &Bytes::new()))
        .await;
    until("the first primary has the old value", || async {
        cluster.local_values(primaries[0], &key).await == ["old"]
    })
    .await;
    cluster.stop_node(primaries[0]).await;
    cluster
        .kv(primaries[1])
        .put(put(&key, "new", &old.context))
        .await
        .unwrap();
    cluster.start_node(primaries[0]).await;
    cluster.wait_ready().await;
    assert_read!(
        cluster.local_values(primaries[0], &key).await,
        ["old"],
        "stale: no hints, no exchanges"
    );

    // The coordinator is not a primary.
    assert_read!(cluster.read(fallbacks[0], &key).await.unwrap(), ["new"]);
    until("the stale primary is current", || async {
        cluster.local_values(primaries[0], &key).await == ["new"]
    })
    .await;
    cluster.wait_equal("", &key).await;
    for fallback in &fallbacks {
        assert!(
            !cluster.has_record(*fallback, &key).await,
            "only primaries are written"
        );
    }
    until("the repair is counted", || async {
        cluster.metric_sum("dynamo_read_repairs_total", "").await == 1
    })
    .await;
    cluster.read(fallbacks[0], &key).await.unwrap();
    assert_eq!(
        cluster.metric_sum("dynamo_read_repairs_total", "").await,
        1,
        "nothing is left to repair"
    );
}

/// A coordinator that has the record in memory queries only as many primaries as the quorum needs. The others
/// are checked soon afterwards.
#[tokio::test(flavor = "multi_thread")]
async fn read_repair_also_updates_a_primary_that_the_get_skipped() {
    let mut cluster = Cluster::start(no_repair_spec(3)).await;
    let mut keys = Vec::new();
    for number in 0..200 {
        let key = format!("key-{number}");
        if cluster.placement(&key).await.0 == [0, 1, 2] {
            keys.push(key);
        }
    }
    assert!(keys.len() >= 10, "{} keys", keys.len());
    cluster.stop_node(2).await;
    for key in &keys {
        cluster.put_ok(0, put(key, "value", &Bytes::new())).await;
        until("the second primary has it", || cluster.has_record(1, key)).await;
    }
    cluster.start_node(2).await;
    cluster.wait_ready().await;

    let sent = || {
        cluster.metric(
            0,
            "dynamo_stream_message_entries_total",
            r#"direction="sent",from="nodes",kind="requests""#,
        )
    };
    let mut skipped = None;
    for key in &keys {
        // This requires peer latencies from the last second, so a busy machine may need several keys.
        let before = sent().await;
        assert_read!(cluster.read(0, key).await.unwrap(), ["value"]);
        if sent().await == before + 1 {
            skipped = Some(key);
            break;
        }
    }
    let key = skipped.expect("a get queries only one of two peers");
    until("the skipped primary is repaired", || cluster.has_record(2, key)).await;
    cluster.wait_equal("", key).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blocking_read_repair_gives_monotonic_reads() {
    let mut cluster = Cluster::start(no_repair_spec(3)).await;
    let policy = |name: &str, read_repair: bucket::ReadRepair| admin::Bucket {
        name: name.into(),
        read_repair: read_repair.into(),
        ..admin::Bucket::default()
    };
    cluster
        .set_bucket(policy("blocking", bucket::ReadRepair::Blocking))
        .await;
    cluster.set_bucket(policy("off", bucket::ReadRepair::Off)).await;
    let buckets = ["blocking", "off"];
    for stopped in [1, 2] {
        cluster.stop_node(stopped).await;
    }
    for bucket in buckets {
        let request = v1::PutRequest {
            bucket: bucket.into(),
            ..put("key", "failed", &Bytes::new())
        };
        // The first put fails whether or not the outage was already detected. The second, with W = 1, is
        // stored only here.
        let status = cluster.kv(0).put(request.clone()).await.unwrap_err();
        assert_eq!(status.code(), Code::Unavailable);
        let with_w_1 = v1::PutRequest {
            w: count(1),
            ..request
        };
        cluster.kv(0).put(with_w_1).await.unwrap();
    }
    for restarted in [1, 2] {
        cluster.start_node(restarted).await;
    }
    cluster.wait_ready().await;
    let holders = async |bucket: &str| {
        let mut holders = BTreeSet::new();
        for index in 0..3 {
            if !cluster.local_in(bucket, index, "key").await.versions.is_empty() {
                holders.insert(index);
            }
        }
        holders.len()
    };
    let request = |bucket: &str| v1::GetRequest {
        bucket: bucket.into(),
        ..get("key")
    };
    // Only node 0 has the value. It coordinates the read, so its response is one of the two in the quorum.
    for (bucket, holders_min) in [("blocking", 2), ("off", 1)] {
        assert_eq!(holders(bucket).await, 1);
        until("a quorum read returns it", || async {
            cluster.kv(0).get(request(bucket)).await.is_ok()
        })
        .await;
        let holder_count = holders(bucket).await;
        assert!(
            holder_count >= holders_min && (bucket == "blocking" || holder_count == 1),
            "{bucket}: {holder_count}"
        );
    }
    // Now any two replicas return the value.
    for index in 0..3 {
        let response = cluster
            .kv(index)
            .get(request("blocking"))
            .await
            .unwrap()
            .into_inner();
        assert!(!response.versions.is_empty());
    }
}

/// Writes `keys` through `node`, with several batches in flight.
async fn load(cluster: &Cluster, node: usize, keys: std::ops::Range<usize>, value: &str) {
    let keys: Vec<usize> = keys.collect();
    let batches = keys.chunks(100).map(|chunk| {
        let requests = chunk
            .iter()
            .map(|number| put(&format!("key-{number}"), value, &Bytes::new()));
        let request = v1::BatchPutRequest {
            requests: requests.collect(),
        };
        let mut kv = cluster.kv(node);
        async move { kv.batch_put(request).await.unwrap().into_inner().results }
    });
    let results = stream::iter(batches)
        .buffer_unordered(4)
        .map(stream::iter)
        .flatten();
    results
        .for_each(|result| async move {
            assert!(
                matches!(result.result, Some(v1::put_result::Result::Response(_))),
                "{result:?}"
            );
        })
        .await;
}

/// Waits until every node has finished `rounds` more exchanges per (partition, peer) pair.
async fn wait_for_rounds(cluster: &Cluster, count: u64) {
    for index in cluster.running() {
        let finished = || cluster.metric(index, "dynamo_exchanges_total", "finished\"");
        let pairs = cluster.admin(index).exchanges(ExchangesRequest {}).await.unwrap();
        let target = finished().await + count * pairs.into_inner().exchanges.len() as u64;
        until("more exchanges finish", || async { finished().await >= target }).await;
    }
}

/// For a full-scale measurement, run with `A_KEYS=1000000 A_DIVERGED=1000 DYNAMO_TEST_DEADLINE_S=600`.
#[tokio::test(flavor = "multi_thread")]
async fn anti_entropy_converges_replicas_and_transfers_only_differences() {
    let number = |name, default| env::var(name).map_or(default, |text| text.parse().unwrap());
    let (keys, diverged) = (number("A_KEYS", 3000), number("A_DIVERGED", 300));
    // Only anti-entropy repairs replicas here: there are no gets and no hints.
    let mut cluster = Cluster::start(ClusterSpec {
        configure: |config| {
            fast(config);
            config.hints.bytes_max = 0;
            // The load keeps 400 writes in flight.
            config.limits.peer_timeout_ms = 10_000;
        },
        ..ClusterSpec::new(3, 0)
    })
    .await;
    load(&cluster, 0, 0..keys, "value").await;
    cluster.wait_equal_trees().await;
    let keys_metric = "dynamo_exchange_keys_total";
    cluster.stop_node(2).await;
    // Otherwise writes still in flight when the node returns would reach it without anti-entropy.
    until("all peers see node 2 as down", || async {
        cluster.metric_sum("dynamo_peer_up", "peer=\"node-2\"").await == 0
    })
    .await;
    load(&cluster, 0, 0..diverged, "another").await;
    // An exchange that ran during the load counts its keys when it ends.
    cluster.wait_for_running_exchanges().await;
    let before = cluster.metric_sum(keys_metric, "").await;
    cluster.start_node(2).await;
    let start_time = Instant::now();
    cluster.wait_equal_trees().await;
    println!(
        "{diverged} of {keys} were to be shipped; equal {:.1} s after the node's start",
        start_time.elapsed().as_secs_f64()
    );
    // An exchange is counted when it finishes, shortly after the trees become equal.
    let expected = before + diverged as u64;
    until("all transferred keys are counted", || async {
        cluster.metric_sum(keys_metric, "").await >= expected
    })
    .await;
    for number in (0..keys).step_by(keys / 31) {
        let key = format!("key-{number}");
        let siblings = if number < diverged { 2 } else { 1 };
        assert_read!(cluster.local_values(2, &key).await.len(), siblings);
        // The other nodes may first have to learn the restarted node's new address.
        until("all replicas are seen to be equal", || async {
            cluster.digests("", &key).await.len() == 1
        })
        .await;
    }

    // Every pair keeps being exchanged, and equal replicas transfer no keys.
    wait_for_rounds(&cluster, 2).await;
    assert_eq!(cluster.metric_sum(keys_metric, "").await, expected);
    for index in 0..3 {
        let exchanges = cluster.admin(index).exchanges(ExchangesRequest {}).await.unwrap();
        let exchanges = exchanges.into_inner().exchanges;
        assert_eq!(exchanges.len(), 2 * 16);
        assert!(exchanges.iter().all(|exchange| exchange.age_ms.is_some()));
    }

    // Merkle trees are not persisted. A restarted node rebuilds them without causing repairs.
    cluster.restart_node(1).await;
    cluster.wait_equal_trees().await;
    wait_for_rounds(&cluster, 2).await;
    assert_eq!(
        cluster.metric(1, keys_metric, "").await,
        0,
        "a rebuilt tree causes no repairs"
    );
}

/// Another exchange may have made two records equal after their hashes were compared.
#[tokio::test(flavor = "multi_thread")]
async fn anti_entropy_fetch_skips_a_record_that_is_already_identical() {
    let cluster = Cluster::start(no_repair_spec(3)).await;
    cluster.put_ok(0, put("key", "value", &Bytes::new())).await;
    until("both have the value", || async {
        cluster.digests("", "key").await.len() == 1 && cluster.has_record(1, "key").await
    })
    .await;
    let (mut peer, header) = cluster.peer(1, 0);
    let position = Position::new("default", b"key").unwrap();
    let mut fetch = async |known: Option<Bytes>, known_hash| {
        let request = peer::FetchRequest {
            header: Some(peer::Header {
                ring_epoch: 1,
                ..header.clone()
            }),
            keys: vec![peer::FetchKey {
                position: position.as_bytes().clone(),
                known,
                known_hash,
            }],
            bulk: false,
        };
        let mut response = peer.fetch(request).await.unwrap().into_inner();
        response.fetched.pop().unwrap().result.unwrap()
    };
    let Fetched::State(state) = fetch(None, 0).await else {
        panic!("a peer without the record must receive it");
    };
    let hash = record_hash(position.as_bytes(), &state);
    let known = KeyState::decode(state.clone()).unwrap().without_values().encode();
    assert_eq!(fetch(Some(known.clone()), hash).await, Fetched::NoNews(true));
    // Equal dots with different values mean that one record is corrupt. A merge decides which value wins.
    assert_eq!(fetch(Some(known), hash + 1).await, Fetched::State(state));
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_repair_synchronizes_a_partition_immediately() {
    let mut cluster = Cluster::start(no_repair_spec(3)).await;
    cluster.stop_node(2).await;
    cluster
        .kv(0)
        .put(put("key", "value", &Bytes::new()))
        .await
        .unwrap();
    cluster.start_node(2).await;
    cluster.wait_ready().await;
    assert!(!cluster.has_record(2, "key").await);
    let list = admin::PreferenceListRequest {
        bucket: String::new(),
        key: "key".into(),
    };
    let partition = cluster
        .admin(0)
        .preference_list(list)
        .await
        .unwrap()
        .into_inner()
        .partition;
    until("node 2 repairs the partition", || async {
        let repaired = cluster
            .admin(2)
            .repair(RepairRequest { partition })
            .await
            .unwrap()
            .into_inner();
        // Right after a start, the Merkle trees are still being rebuilt.
        repaired.failed.is_empty() && repaired.exchanged.len() == 2
    })
    .await;
    assert_read!(cluster.local_values(2, "key").await, ["value"]);
    let status = cluster
        .admin(0)
        .repair(RepairRequest { partition: 16 })
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
}
