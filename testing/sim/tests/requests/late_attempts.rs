//! A write times out at a member whose fault has just begun, its retry succeeds elsewhere, and the client
//! deletes the value. No get returns the value again, however long the fault lasts, and also before the
//! replicas have converged.

use std::time::Duration;

use dynamo_proto::v1::PutRequest;
use dynamo_sim::host::{
    self,
    net::LinkFault::{Cut, Slow},
};
use futures::future::join_all;
use tokio::time::timeout;

use super::harness::{
    Cluster, ClusterOptions, World, add_link_fault, computer, get, id, put, remove_link_fault, run,
    with_timeout,
};

/// The members of the faulty zone, and the others.
const ZONE: [usize; 2] = [1, 4];
const OTHERS: [usize; 4] = [0, 2, 3, 5];
const KEYS: usize = 24;
/// The time after which the client retries at another member.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(400);

#[derive(Clone, Copy)]
enum Fault {
    CutOffZone,
    HungDisk,
    Frozen,
}

/// The requests of one kind of bucket, as a method and a query.
#[derive(Clone, Copy)]
struct Kind {
    conflict: &'static str,
    /// An earlier write of half of the keys.
    earlier: [&'static str; 2],
    write: [&'static str; 2],
    removal: [&'static str; 2],
    /// A part of the response to a get that shows the write.
    evidence: &'static str,
}

const PLAIN: Kind = Kind {
    conflict: "siblings",
    earlier: ["PUT", ""],
    write: ["PUT", ""],
    removal: ["DELETE", ""],
    evidence: "HTTP/1.1 ",
};
const SET: Kind = Kind {
    conflict: "set",
    earlier: ["POST", "add=eggs"],
    write: ["POST", "add=milk"],
    removal: ["POST", "remove=milk"],
    evidence: "milk",
};

impl Kind {
    const SIBLINGS: Self = PLAIN;
    const BLIND: Self = Self {
        write: ["PUT", "blind"],
        ..PLAIN
    };
    const LWW: Self = Self {
        conflict: "lww",
        ..PLAIN
    };
    const REGISTER: Self = Self {
        conflict: "register",
        ..PLAIN
    };
    const SET_MEMBER: Self = SET;
    const SET: Self = Self {
        removal: PLAIN.removal,
        ..SET
    };
    const COUNTER: Self = Self {
        conflict: "counter",
        earlier: ["POST", "add=1"],
        write: ["POST", "add=10"],
        ..PLAIN
    };
    const MAP_FIELD: Self = Self {
        conflict: "map",
        earlier: ["POST", "field=eggs&add=1"],
        write: ["POST", "field=milk&add=1"],
        removal: ["DELETE", "field=milk"],
        evidence: "milk",
    };

    fn is_shown_in(self, response: &str) -> bool {
        ["HTTP/1.1 200", "HTTP/1.1 300"]
            .iter()
            .any(|status| response.starts_with(status))
            && response.contains(self.evidence)
    }
}

/// Sends one attempt of a write, and returns true if it succeeds in time.
async fn attempt(cluster: &Cluster, node: usize, key: usize, [method, query]: [&str; 2], call: &str) -> bool {
    let (request, header) = (
        format!("{method} /v1/b/key-{key}?{query}"),
        format!("idempotency-key: {call}-{key}"),
    );
    let headers = [header.as_str()];
    let response = cluster.http_with_headers(node, 7700, &request, &headers);
    let limit = if ZONE.contains(&node) {
        ATTEMPT_TIMEOUT
    } else {
        5 * ATTEMPT_TIMEOUT
    };
    timeout(limit, response)
        .await
        .is_ok_and(|response| response.starts_with("HTTP/1.1 20"))
}

async fn call(cluster: &Cluster, key: usize, request: [&str; 2], call: &str) {
    for node in OTHERS.into_iter().cycle().skip(key).take(12) {
        if attempt(cluster, node, key, request, call).await {
            return;
        }
    }
    panic!("the {call} of key {key} has failed");
}

/// Returns the response to a get, unless it counted a fallback. Every other pair of keys is read linearizably.
async fn strict_get(cluster: &Cluster, node: usize, key: usize) -> String {
    let query = ["pr=2", "linearizable"][key / 2 % 2];
    cluster
        .http(node, 7700, &format!("GET /v1/b/key-{key}?{query}"))
        .await
}

/// Starts a cluster of three zones, and writes half of the keys.
async fn set_up(cluster: &Cluster, kind: Kind) {
    (0..6).for_each(|node| cluster.set_zone(node, format!("zone-{}", node % 3)));
    cluster.bootstrap().await;
    let policy = cluster
        .http(0, 7700, &format!("PUT /v1/b?conflict={}", kind.conflict))
        .await;
    assert!(policy.starts_with("HTTP/1.1 204"), "{policy}");
    cluster.wait_settled().await;
    join_all((0..KEYS / 2).map(|key| call(cluster, key, kind.earlier, "earlier"))).await;
}

/// Returns the links between the faulty zone and the others.
fn links() -> impl Iterator<Item = (String, String)> {
    ZONE.into_iter()
        .flat_map(|node| OTHERS.map(|other| (id(node), id(other))))
}

fn check(fault: Fault, fault_ms: u64, kind: Kind) {
    let options = ClusterOptions {
        configure: |config| config.background.exchange_interval_ms = 10_000,
        ..ClusterOptions::new(6)
    };
    let mut world = World::new(options, 1);
    world.client("user", async move |cluster| {
        let cluster = &cluster;
        set_up(cluster, kind).await;
        let end_ms = host::now_ms() + fault_ms;
        match fault {
            Fault::CutOffZone => links().for_each(|(node, other)| add_link_fault(node, other, Cut)),
            Fault::HungDisk => cluster.stall_disk(ZONE[0], fault_ms),
            Fault::Frozen => host::pause(computer(id(ZONE[0])), fault_ms),
        }
        let write_and_remove = async |key: usize| {
            host::sleep(key as u64 % 6 * 150).await;
            if !attempt(cluster, ZONE[key / 6 % 2], key, kind.write, "write").await {
                call(cluster, key, kind.write, "write").await;
            } else if !matches!(fault, Fault::HungDisk) {
                // A member with a hung disk retries at another member by itself.
                return None;
            }
            call(cluster, key, kind.removal, "removal").await;
            Some(key)
        };
        let removed: Vec<usize> = join_all((0..KEYS).map(write_and_remove))
            .await
            .into_iter()
            .flatten()
            .collect();
        assert!(removed.len() >= KEYS / 4, "only {removed:?} were retried");
        host::sleep(end_ms - host::now_ms()).await;
        if matches!(fault, Fault::CutOffZone) {
            links().for_each(|(node, other)| remove_link_fault(node, other, Cut));
        }

        for round in 0..24 {
            let check_key = async |key: &usize| {
                let response = strict_get(cluster, ZONE[(key + round) % 2], *key).await;
                assert!(
                    !kind.is_shown_in(&response),
                    "key {key} in round {round}: {response}"
                );
                response.starts_with("HTTP/1.1 5")
            };
            let listing = cluster.http(ZONE[round % 2], 7700, "GET /v1/b?limit=100");
            let (failures, listing) = futures::join!(join_all(removed.iter().map(check_key)), listing);
            let is_listed = |key: &&usize| listing.lines().any(|line| line == format!("key-{key}"));
            let listed = removed
                .iter()
                .find(is_listed)
                .filter(|_| kind.removal == PLAIN.removal);
            assert_eq!(listed, None, "round {round}: {listing}");
            assert!(round < 23 || !failures.contains(&true));
            host::sleep(50 * round as u64).await;
        }
    });
    world.run();
}

#[test]
fn removal_after_a_sloppy_get_of_the_first_attempt_removes_the_retry() {
    let blind_lww = Kind {
        conflict: "lww",
        ..Kind::BLIND
    };
    for kind in [Kind::BLIND, blind_lww, Kind::SET, Kind::SET_MEMBER] {
        check_sloppy_context(kind);
    }
}

fn check_sloppy_context(kind: Kind) {
    let mut world = World::new(ClusterOptions::new(6), 1);
    world.client("user", async move |cluster| {
        let cluster = &cluster;
        set_up(cluster, kind).await;
        links().for_each(|(node, other)| add_link_fault(node, other, Cut));
        let write_and_remove = async |key: usize| {
            assert!(!attempt(cluster, ZONE[key % 2], key, kind.write, "write").await);
            call(cluster, key, kind.write, "write").await;
            host::sleep(4000).await;
            let read = cluster
                .http(ZONE[key % 2], 7700, &format!("GET /v1/b/key-{key}"))
                .await;
            let context = read.lines().find(|line| line.starts_with("dynamo-context: "));
            let context = context.filter(|_| kind.is_shown_in(&read))?;
            let request = format!("{} /v1/b/key-{key}?{}", kind.removal[0], kind.removal[1]);
            let reply = cluster
                .http_with_headers(OTHERS[key % 4], 7700, &request, &[context])
                .await;
            assert!(reply.starts_with("HTTP/1.1 20"), "{reply}");
            Some(key)
        };
        // An earlier plain value would look like the write.
        let first = if kind.evidence == PLAIN.evidence {
            KEYS / 2
        } else {
            0
        };
        let removed = join_all((first..4 * KEYS).map(write_and_remove)).await;
        let removed: Vec<usize> = removed.into_iter().flatten().collect();
        assert!(
            removed.len() >= KEYS / 4,
            "{}: only {removed:?} were read",
            kind.conflict
        );
        for is_healed in [false, true] {
            if is_healed {
                links().for_each(|(node, other)| remove_link_fault(node, other, Cut));
                cluster.wait_settled().await;
            }
            for key in &removed {
                let response = strict_get(cluster, OTHERS[0], *key).await;
                let is_removed = !kind.is_shown_in(&response) && !response.starts_with("HTTP/1.1 5");
                assert!(is_removed, "{} key {key}: {response}", kind.conflict);
            }
        }
    });
    world.run();
}

/// Node 1 lacks a sibling, and its get has too little time left for the second round trip.
#[test]
fn get_fails_instead_of_returning_an_unchecked_attempt() {
    let options = ClusterOptions {
        configure: |config| config.background.exchange_interval_ms = 3_600_000,
        ..ClusterOptions::new(3)
    };
    run(options, 1, async |cluster| {
        cluster.wait_settled().await;
        cluster.kv(1).put(put("key", "a", 3)).await.unwrap();
        cluster.kill(1);
        let sibling = PutRequest {
            op_id: vec![1; 16].into(),
            ..put("key", "b", 2)
        };
        cluster.kv(0).put(sibling).await.unwrap();
        cluster.start(1);
        cluster.wait_healthy().await;
        cluster
            .kv(1)
            .put(put("other", "opens the connections", 3))
            .await
            .unwrap();
        for node in [0, 2] {
            add_link_fault(id(1), id(node), Slow(100));
        }
        let request = with_timeout(Duration::from_millis(380), get("key"));
        let status = cluster.kv(1).get(request).await.unwrap_err();
        assert!(status.message().contains("repeated writes"), "{status}");
    });
}

macro_rules! matrix {
    ($($module:ident: $fault:ident $ms:literal,)*) => {$(
        mod $module {
            use super::{Fault, Kind, check};

            #[test]
            fn siblings() {
                check(Fault::$fault, $ms, Kind::SIBLINGS);
            }

            #[test]
            fn blind() {
                check(Fault::$fault, $ms, Kind::BLIND);
            }

            #[test]
            fn lww() {
                check(Fault::$fault, $ms, Kind::LWW);
            }

            #[test]
            fn register() {
                check(Fault::$fault, $ms, Kind::REGISTER);
            }

            #[test]
            fn set() {
                check(Fault::$fault, $ms, Kind::SET);
            }

            #[test]
            fn set_member() {
                check(Fault::$fault, $ms, Kind::SET_MEMBER);
            }

            #[test]
            fn counter() {
                check(Fault::$fault, $ms, Kind::COUNTER);
            }

            #[test]
            fn map_field() {
                check(Fault::$fault, $ms, Kind::MAP_FIELD);
            }
        }
    )*};
}

matrix! {
    cut_off_zone: CutOffZone 20_000,
    long_cut_off_zone: CutOffZone 100_000,
    hung_disk: HungDisk 20_000,
    long_hung_disk: HungDisk 100_000,
    frozen: Frozen 20_000,
    long_frozen: Frozen 100_000,
}
