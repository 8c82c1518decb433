//! The source of bulk work slows its requesters down, for the sake of its clients and of its cap.

use std::{cell::Cell, time::Duration};

use bytes::Bytes;
use dynamo_core::{formats::FORMATS, listing::Position};
use dynamo_proto::peer::{FetchKey, FetchRequest, Header, peer_client::PeerClient};
use futures::future::{join, join_all};
use tokio::time::{Instant, sleep};

use super::harness::{CLUSTER_ID, ClusterOptions, channel, id, put, run, wait_until};

const WRITERS: usize = 32;

/// Fetches the key `large` from node 0 for four seconds. Returns true if a response reported congestion.
async fn reports_congestion(bulk: bool) -> bool {
    let request = FetchRequest {
        header: Some(Header {
            cluster_id: Bytes::from_static(&CLUSTER_ID),
            member_id: id(1),
            recipient: id(0),
            ring_epoch: 1,
            formats_read: FORMATS,
            ..Header::default()
        }),
        keys: vec![FetchKey {
            position: Position::new("default", b"large").unwrap().as_bytes().clone(),
            ..FetchKey::default()
        }],
        bulk,
    };
    let (mut peer, mut is_congested) = (PeerClient::new(channel(0, 7701)), false);
    for _ in 0..40 {
        is_congested |= peer.fetch(request.clone()).await.unwrap().into_inner().congested;
        sleep(Duration::from_millis(100)).await;
    }
    is_congested
}

#[test]
fn bulk_fetch_reports_that_the_clients_of_its_source_are_delayed() {
    run(ClusterOptions::new(3), 1, |cluster| async move {
        let large = put("large", &"x".repeat(200_000), 3);
        cluster.kv(0).put(large).await.unwrap();
        let (cluster, is_finished) = (&cluster, &Cell::new(false));
        let writers = (0..WRITERS).map(|writer| async move {
            let mut kv = cluster.kv(0);
            for number in (0..u32::MAX).take_while(|_| !is_finished.get()) {
                kv.put(put(&format!("{writer}-{number}"), "", 2)).await.unwrap();
                sleep(Duration::from_millis(100)).await;
            }
        });
        let fetches = async {
            assert!(!reports_congestion(true).await);
            (0..3).for_each(|node| cluster.slow_down_disk(node, 60));
            assert!(reports_congestion(true).await);
            // Replication of new writes to another region must not slow down.
            assert!(!reports_congestion(false).await);
            is_finished.set(true);
        };
        join(join_all(writers), fetches).await;
    });
}

#[test]
fn copy_keeps_to_the_cap_of_its_sources() {
    const VALUE_BYTES: u64 = 100_000;
    const RECORDS: u64 = 40;
    const CAP: u64 = 200_000;
    let options = ClusterOptions {
        nodes: 3,
        configure: |config| {
            config.background.bytes_per_s_max = (config.advertise_host != id(2)).then_some(CAP);
        },
    };
    run(options, 1, |cluster| async move {
        let value = "x".repeat(VALUE_BYTES as usize);
        for number in 0..RECORDS {
            cluster
                .kv(0)
                .put(put(&number.to_string(), &value, 3))
                .await
                .unwrap();
        }
        cluster.wipe(2).await;
        let started = Instant::now();
        wait_until("all records are copied", || async {
            cluster.metric(2, "dynamo_pulled_bytes_total").await >= RECORDS * VALUE_BYTES
        })
        .await;
        // Two sources need ten seconds, less the responses that they send before the first pause.
        let elapsed = started.elapsed();
        assert!(elapsed >= Duration::from_secs(7), "{elapsed:?}");
    });
}
