//! Runs the programs of `clients/rust/README.md`, which `build.rs` extracts.

use std::cell::RefCell;

use dynamo_client::{Conflict, Error};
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

mod quick_start {
    include!(concat!(env!("OUT_DIR"), "/quick_start.rs"));

    pub(super) const MAIN: super::Main = main;
}

mod session_store {
    include!(concat!(env!("OUT_DIR"), "/session_store.rs"));

    pub(super) const MAIN: super::Main = main;

    pub(super) async fn check_parallel_requests(sessions: &Client, id: &str) {
        let requests = || super::join_all((0..30).map(|_| current_user(sessions, id)));
        for cookie in [String::new(), "x".repeat(5000)] {
            assert_eq!(current_user(sessions, &cookie).await.unwrap(), None);
            log_out(sessions, &cookie).await.unwrap();
        }
        log_in(sessions, id, "alice").await.unwrap();
        for user in requests().await {
            assert_eq!(user.unwrap().as_deref(), Some("alice"));
        }
        let (users, logout) = tokio::join!(requests(), log_out(sessions, id));
        logout.unwrap();
        assert!(users.iter().all(Result::is_ok), "{users:?}");
        for user in requests().await {
            assert_eq!(user.unwrap(), None);
        }
    }
}

mod shopping_cart {
    include!(concat!(env!("OUT_DIR"), "/shopping_cart.rs"));

    pub(super) const MAIN: super::Main = main;

    pub(super) async fn check_parallel_requests(carts: &Client, user: &str) {
        let items: BTreeSet<String> = (0..12).map(|index| format!("item-{index}")).collect();
        for result in super::join_all(items.iter().map(|item| add_item(carts, user, item))).await {
            result.unwrap();
        }
        assert_eq!(union(carts.find(user).await.unwrap().values()), items);
    }
}

mod rate_limiter {
    include!(concat!(env!("OUT_DIR"), "/rate_limiter.rs"));

    pub(super) const MAIN: super::Main = main;

    pub(super) async fn check_parallel_requests(limits: &Client, user: &str) {
        for result in super::join_all((0..REQUESTS_PER_HOUR).map(|_| is_allowed(limits, user))).await {
            assert!(result.unwrap());
        }
        assert_eq!(limits.counter(user).get().await.unwrap(), REQUESTS_PER_HOUR);
        assert!(crate::expiry(limits, user).await.is_some());
        // The coordinator may lag behind the other replicas.
        dynamo_test_support::until("a request is denied", async || {
            !is_allowed(limits, user).await.unwrap()
        })
        .await;
        let count = limits.counter(user).get().await.unwrap();
        assert!(count <= 2 * REQUESTS_PER_HOUR, "{count} requests were needed");
    }
}

mod lease {
    include!(concat!(env!("OUT_DIR"), "/lease.rs"));

    pub(super) const MAIN: super::Main = main;

    pub(super) async fn check_parallel_requests(leases: &Client, name: &str) {
        let (none, hour) = (Context::none(), Duration::from_hours(1));
        let owners: Vec<String> = (0..8).map(|index| format!("worker-{index}")).collect();
        let results =
            super::join_all(owners.iter().map(|owner| hold(leases, name, owner, &none, hour))).await;
        let holders = owners.iter().zip(results);
        let mut holders: Vec<_> = holders
            .filter_map(|(owner, lease)| Some((owner, lease.unwrap()?)))
            .collect();
        assert_eq!(holders.len(), 1, "{holders:?}");
        let (owner, acquired) = holders.remove(0);

        // The holder renews the lease for a moment, and is then paused until it has expired.
        let renewal = hold(leases, name, owner, &acquired.context, Duration::from_millis(50));
        let stale = renewal.await.unwrap().unwrap();
        assert!(stale.fencing_token() > acquired.fencing_token());
        let mut resource = Resource::default();
        assert!(resource.admit(stale.fencing_token()));
        let mut successor = None;
        dynamo_test_support::until("the lease has expired", async || {
            successor = hold(leases, name, "successor", &none, hour).await.unwrap();
            successor.is_some()
        })
        .await;
        let successor = successor.unwrap();
        assert!(resource.admit(successor.fencing_token()));
        assert!(!resource.admit(stale.fencing_token()));
        assert_eq!(hold(leases, name, owner, &stale.context, hour).await, Ok(None));
        assert_eq!(release(leases, name, &stale).await, Ok(false));
        assert_eq!(release(leases, name, &successor).await, Ok(true));
        assert!(leases.get_linearizable(name).await.unwrap().is_absent());
    }
}

mod watch {
    include!(concat!(env!("OUT_DIR"), "/watch.rs"));

    pub(super) const MAIN: super::Main = main;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_example_runs() {
    let examples = [
        ("quick_start", quick_start::MAIN),
        ("session_store", session_store::MAIN),
        ("shopping_cart", shopping_cart::MAIN),
        ("rate_limiter", rate_limiter::MAIN),
        ("lease", lease::MAIN),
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
async fn recipes_are_correct_with_parallel_requests_and_with_a_frozen_node() {
    let mut cluster = Cluster::start().await;
    let sessions = cluster.bucket("sessions", Conflict::LastWriteWins).await;
    let carts = cluster.bucket("carts", Conflict::Siblings).await;
    let limits = cluster.bucket("limits", Conflict::Counter).await;
    let leases = cluster.client.with_bucket("leases");
    let check_recipes = async |phase: &str| {
        // Several keys, so that the frozen node is likely to be the first primary of one.
        for index in 0..4 {
            let key = format!("{phase}-{index}");
            session_store::check_parallel_requests(&sessions, &key).await;
            shopping_cart::check_parallel_requests(&carts, &key).await;
            rate_limiter::check_parallel_requests(&limits, &key).await;
            lease::check_parallel_requests(&leases, &key).await;
        }
    };
    Box::pin(check_recipes("healthy")).await;

    let member = cluster.ring.nodes()[2].member().to_owned();
    cluster.ring.pause(&member).unwrap();
    Box::pin(check_recipes("frozen")).await;
    cluster.stop().await;
}
