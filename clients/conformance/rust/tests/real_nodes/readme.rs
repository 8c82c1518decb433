//! Runs the programs of `clients/rust/README.md`, which `build.rs` extracts.

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use dynamo_client::{Client, Conflict, Error};
use dynamo_test_support::until;
use futures::future::join_all;

use crate::Cluster;

type Main = fn() -> Result<(), Error>;

thread_local! {
    static ENDPOINT: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Returns the address that replaces the one in the README.
pub(crate) fn endpoint() -> String {
    ENDPOINT.with_borrow(Clone::clone)
}

/// Makes a request three times, and drops it early. A request that finishes in time must succeed.
async fn cancel_early<T>(request: impl AsyncFn() -> Result<T, Error>) {
    for micros in [0, 1000, 5000] {
        if let Ok(result) = tokio::time::timeout(Duration::from_micros(micros), request()).await {
            result.unwrap();
        }
    }
}

mod quick_start {
    include!(concat!(env!("OUT_DIR"), "/quick_start.rs"));

    pub(super) const MAIN: super::Main = main;
}

mod session_store {
    include!(concat!(env!("OUT_DIR"), "/session_store.rs"));

    pub(super) const MAIN: super::Main = main;

    pub(super) async fn check_parallel_requests(sessions: &Client, id: &str) {
        let requests = || super::join_all((0..6).map(|_| current_user(sessions, id)));
        for cookie in [String::new(), "x".repeat(5000)] {
            assert_eq!(current_user(sessions, &cookie).await.unwrap(), None);
            log_out(sessions, &cookie).await.unwrap();
        }
        log_in(sessions, id, "alice").await.unwrap();
        assert!(save(sessions, id, "bob").await.unwrap());
        for user in requests().await {
            assert_eq!(user.unwrap().as_deref(), Some("bob"));
        }
        super::cancel_early(async || save(sessions, id, "eve").await).await;
        let (users, saved, logout) =
            tokio::join!(requests(), save(sessions, id, "eve"), log_out(sessions, id));
        saved.and(logout).unwrap();
        assert!(users.iter().all(Result::is_ok), "{users:?}");
        assert!(!save(sessions, id, "eve").await.unwrap());
        for user in requests().await {
            assert_eq!(user.unwrap(), None);
        }
    }
}

mod shopping_cart {
    include!(concat!(env!("OUT_DIR"), "/shopping_cart.rs"));

    pub(super) const MAIN: super::Main = main;

    pub(super) async fn check_parallel_requests(carts: &Client, user: &str) {
        for result in super::join_all((0..4).map(|_| add(carts, user, "eggs", 2))).await {
            result.unwrap();
        }
        assert_eq!(quantities(carts, user).await.unwrap()["eggs"], 8);
        for result in super::join_all((0..2).map(|_| set_quantity(carts, user, "eggs", 3))).await {
            result.unwrap();
        }
        add(carts, user, "eggs", 1).await.unwrap();
        assert_eq!(quantities(carts, user).await.unwrap()["eggs"], 4);
        super::cancel_early(async || add(carts, user, "eggs", 1).await).await;
        assert!((4..=7).contains(&quantities(carts, user).await.unwrap()["eggs"]));
    }
}

mod rate_limiter {
    include!(concat!(env!("OUT_DIR"), "/rate_limiter.rs"));

    pub(super) const MAIN: super::Main = main;

    pub(super) async fn check_parallel_requests(limits: &Client, user: &str) {
        for result in super::join_all((0..4).map(|_| retry_after(limits, user))).await {
            assert_eq!(result.unwrap(), None);
        }
        assert_eq!(limits.counter(user).get().await.unwrap(), 4);
        assert!(crate::expiry(limits, user).await.is_some());
        super::cancel_early(async || retry_after(limits, user).await).await;
        assert!((4..=7).contains(&limits.counter(user).get().await.unwrap()));
        let rest = limits.counter(user).initial_ttl(Duration::from_hours(1));
        rest.add(REQUESTS_PER_HOUR).await.unwrap();
        // The coordinator may lag behind the other replicas.
        super::until("a request is rejected for less than a whole window", async || {
            let remaining = retry_after(limits, user).await.unwrap();
            remaining.is_some_and(|remaining| remaining < Duration::from_hours(1))
        })
        .await;
    }
}

mod lock {
    include!(concat!(env!("OUT_DIR"), "/lock.rs"));

    pub(super) const MAIN: super::Main = main;

    pub(super) async fn check_parallel_requests(locks: &Client, name: &str) {
        let (is_held, highest) = (std::cell::Cell::new(false), std::cell::Cell::new(0));
        let work = async |token| {
            assert!(!is_held.replace(true), "two holders overlap");
            assert!(highest.replace(token) < token);
            assert_eq!(locks.get_linearizable(name).await.unwrap().versions.len(), 1);
            is_held.set(false);
        };
        for result in super::join_all((0..3).map(|_| exclusively(locks, name, &work))).await {
            result.unwrap();
        }
        // With this TTL, only a release can free the lock in time.
        let patient = || locks.lock_with(name, Duration::from_hours(1), std::future::pending());
        super::cancel_early(patient).await;
        let lock = dynamo_test_support::within_deadline("cancelled calls release the lock", patient());
        lock.await.unwrap().release().await.unwrap();
    }
}

mod watch {
    include!(concat!(env!("OUT_DIR"), "/watch.rs"));

    pub(super) const MAIN: super::Main = main;

    /// Keeps `latest` at the last value that the example's watch has delivered.
    pub(super) async fn record(flags: &Client, latest: &std::cell::RefCell<Vec<u8>>) -> Result<(), Error> {
        let apply = |change| {
            if let Change::Key { found, .. } = change {
                latest.replace(found.single().unwrap().to_vec());
            }
            ControlFlow::Continue(())
        };
        follow(flags, apply).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_example_runs() {
    let examples = [
        ("quick_start", quick_start::MAIN),
        ("session_store", session_store::MAIN),
        ("shopping_cart", shopping_cart::MAIN),
        ("rate_limiter", rate_limiter::MAIN),
        ("lock", lock::MAIN),
        ("watch", watch::MAIN),
    ];
    assert_eq!(examples.map(|(name, _)| name).join(" "), env!("README_EXAMPLES"));
    let cluster = Cluster::start().await;
    for (name, main) in examples {
        // The examples use the default deadline of 2 s, which a loaded machine can exceed.
        until(&format!("{name} finishes within its deadlines"), async || {
            let endpoint = cluster.ring.endpoints().remove(0);
            let run = tokio::task::spawn_blocking(move || {
                ENDPOINT.set(endpoint);
                main()
            });
            match run.await.unwrap() {
                Ok(()) => true,
                Err(Error::DeadlineExceeded { .. } | Error::Unavailable { .. }) => false,
                Err(error) => panic!("{name}: {error}"),
            }
        })
        .await;
    }
    let cart = cluster.client.get("cart:alice").await.unwrap();
    assert!(cart.values().any(|value| value == "potato, onion"), "{cart:?}");
    let theme = cluster.client.with_bucket("flags").get("ui:theme").await.unwrap();
    assert_eq!(theme.single().unwrap(), "dark");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recipes_survive_a_rolling_restart_and_a_killed_and_a_frozen_node() {
    let mut cluster = Cluster::start().await;
    let sessions = cluster.bucket("sessions", Conflict::LastWriteWins).await;
    let carts = cluster.bucket("baskets", Conflict::Map).await;
    let limits = cluster.bucket("limits", Conflict::Counter).await;
    let flags = cluster.bucket("flags", Conflict::LastWriteWins).await;
    let builder = Client::builder().endpoints(cluster.ring.endpoints());
    let client = builder.connect().await.unwrap();
    let [sessions, carts, limits, flags] =
        [sessions, carts, limits, flags].map(|one| client.with_bucket(one.bucket()));
    let theme = RefCell::new(Vec::new());
    let (rounds, is_done) = (Cell::new(0), Cell::new(false));
    let load = async {
        while !is_done.get() {
            let key = format!("round-{}", rounds.get());
            tokio::join!(
                Box::pin(session_store::check_parallel_requests(&sessions, &key)),
                Box::pin(shopping_cart::check_parallel_requests(&carts, &key)),
                Box::pin(rate_limiter::check_parallel_requests(&limits, &key)),
                Box::pin(lock::check_parallel_requests(&client, &key)),
            );
            flags.put_many([("ui:theme", key.clone())], None).await.unwrap();
            until("the watch delivers the change", async || {
                *theme.borrow() == key.as_bytes()
            })
            .await;
            rounds.set(rounds.get() + 1);
        }
    };
    let full_round = async || {
        let target = rounds.get() + 2;
        until("the recipes complete a round", async || rounds.get() >= target).await;
    };
    let faults = async {
        let ring = &mut cluster.ring;
        for node in ["node-1", "node-2", "node-3"] {
            full_round().await;
            ring.stop(node).await.unwrap();
            ring.start_nodes(node).await.unwrap();
        }
        full_round().await;
        ring.kill("node-1").await.unwrap();
        full_round().await;
        ring.start_nodes("node-1").await.unwrap();
        full_round().await;
        ring.pause("node-2").unwrap();
        full_round().await;
        ring.resume("node-2").unwrap();
        full_round().await;
        is_done.set(true);
    };
    tokio::select! {
        _ = futures::future::join(Box::pin(load), Box::pin(faults)) => {}
        result = watch::record(&flags, &theme) => panic!("the watch has ended: {result:?}"),
    }
    cluster.stop().await;
}
