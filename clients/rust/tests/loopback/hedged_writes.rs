//! Hedged writes, and the ranking of overdue nodes.

use std::time::Duration;

use crate::support::{self, Action, Cluster, FakeNode, eventually};
use dynamo_client::{Builder, Client, Context, Error, Outcome, WriteOptions};
use dynamo_proto::v1::{self, request::Request};
use tokio::{sync::oneshot, time::timeout};
use tonic::Code;

/// Far longer than the hedge delay, and far shorter than an attempt.
const NO_HEDGE_WAIT: Duration = Duration::from_millis(300);
const TTL: Duration = Duration::from_mins(1);

/// Three nodes, and a client whose timeouts are so long that only hedging gets past a stalled node.
struct Setup {
    cluster: Cluster,
    client: Client,
    /// A key with the value "old", whose first primary is n0.
    key: String,
    context: Context,
}

impl Setup {
    async fn start() -> Self {
        Self::with(Cluster::start(3).await, Client::builder()).await
    }

    async fn with(cluster: Cluster, builder: Builder) -> Self {
        crate::clock::simulate();
        let builder = builder
            .endpoints(cluster.addresses())
            .attempt_timeout(Duration::from_secs(20))
            .deadline(Duration::from_mins(1));
        let client = builder.connect().await.unwrap();
        // A node responds to the handshake before it responds to the first put.
        let mut context = Context::none();
        for node in [2, 1, 0] {
            let written = client.put(cluster.key_at(node), "old", &Context::none()).await;
            context = written.unwrap().context;
        }
        Self {
            key: cluster.key_at(0),
            cluster,
            client,
            context,
        }
    }

    fn primary(&self, rank: usize) -> &FakeNode {
        &self.cluster.nodes[self.cluster.primaries(&self.key)[rank]]
    }

    fn last_request(&self, rank: usize) -> v1::Request {
        self.primary(rank).streamed().pop().unwrap()
    }

    /// Makes the key's first primary react with `first` as soon as the hedge has arrived, and the second
    /// primary with `second` once the client has had time to handle the first response.
    async fn respond_in_order(&self, first: Option<Action>, second: Option<Action>) {
        let gates = [(0, first), (1, second)].map(|(rank, action)| {
            let (open, gate) = oneshot::channel();
            self.primary(rank)
                .script([Action::After(gate, action.map(Box::new))]);
            open
        });
        let before = self.primary(1).data_requests().len();
        eventually("the hedge", || self.primary(1).data_requests().len() > before).await;
        for gate in gates {
            drop(gate);
            // The client sends nothing while it waits for the other attempt, so there is no condition to await.
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

fn put_of(request: v1::Request) -> v1::PutRequest {
    match request.request.unwrap() {
        Request::Put(put) => put,
        Request::Overwrite(v1::OverwriteRequest { put, .. }) | Request::PutIf(v1::PutIfRequest { put }) => {
            put.unwrap()
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn slow_write_is_hedged_with_its_op_id_and_age() {
    for call in ["put", "overwrite", "put_if"] {
        let setup = Setup::start().await;
        let Setup {
            client, key, context, ..
        } = &setup;
        setup.primary(0).script([Action::ServeAndHang]);
        let written = match call {
            "put" => client.put(key, "new", context).await,
            "overwrite" => client.overwrite(key, "new", &WriteOptions::default()).await,
            _ => client.put_if(key, "new", context).await,
        };
        assert_eq!(written.unwrap().info.coordinator, setup.primary(1).member);
        assert_eq!(client.stats().hedged, 1, "{call}");
        let first = setup.last_request(0);
        assert!(first.hedge_after_ms == 100 && first.sent_at_ms > 0, "{first:?}");
        let (first, hedge) = (put_of(first), put_of(setup.last_request(1)));
        assert_eq!(first.op_id, hedge.op_id);
        assert_eq!(first.attempt.unwrap().retry_age_ms, 0);
        assert!(hedge.attempt.unwrap().retry_age_ms >= 100, "{hedge:?}");
    }
}

#[tokio::test]
async fn overdue_node_is_avoided_until_it_responds() {
    let setup = Setup::start().await;
    let Setup {
        client, key, context, ..
    } = &setup;
    let (open, gate) = oneshot::channel();
    setup.primary(0).script([Action::After(gate, None)]);
    client.put(key, "new", context).await.unwrap();
    for _ in 0..5 {
        assert_eq!(
            client.get(key).await.unwrap().info.coordinator,
            setup.primary(1).member
        );
    }
    assert_eq!(client.stats().hedged, 1);
    drop(open);
    let returns = async { while client.get(key).await.unwrap().info.coordinator != "n0" {} };
    timeout(Duration::from_secs(10), returns).await.unwrap();
}

#[tokio::test]
async fn streams_to_the_other_primaries_are_opened_for_hedges() {
    crate::clock::simulate();
    let cluster = Cluster::start(3).await;
    let client = Client::builder()
        .endpoints(cluster.addresses())
        .connect()
        .await
        .unwrap();
    for _ in 0..2 {
        client
            .put(cluster.key_at(0), "v", &Context::none())
            .await
            .unwrap();
    }
    let has_handshake = |node: &FakeNode| {
        let first = node.streamed().into_iter().next();
        first.is_some_and(|first| matches!(first.request, Some(Request::GetRing(_))))
    };
    eventually("the handshakes", || cluster.nodes.iter().all(has_handshake)).await;
    assert_eq!(cluster.data_requests(), 2);
}

#[tokio::test]
async fn deletes_crdt_updates_and_large_puts_are_not_hedged() {
    for call in ["delete", "update", "large put"] {
        let setup = Setup::start().await;
        let Setup {
            client, key, context, ..
        } = &setup;
        setup.primary(0).script([Action::Hang]);
        let write = async {
            match call {
                "delete" => client.delete(key, context).await,
                "update" => client.update("default", key).increment(1).await,
                _ => client.put(key, vec![0; 40_000], context).await,
            }
        };
        assert!(timeout(NO_HEDGE_WAIT, write).await.is_err(), "{call}");
        assert_eq!(
            (client.stats().hedged, setup.last_request(0).hedge_after_ms),
            (0, 0)
        );
    }
}

#[tokio::test]
async fn write_is_not_hedged_from_or_to_a_node_without_a_stream_or_with_hedging_off() {
    for (unary_nodes, hedge_percent) in [(vec![0], 5), (vec![1, 2], 5), (vec![], 0)] {
        let cluster = Cluster::start(3).await;
        for node in &unary_nodes {
            cluster.nodes[*node].without_streams();
        }
        let setup = Setup::with(cluster, Client::builder().hedge_percent(hedge_percent)).await;
        setup.primary(0).script([Action::Hang]);
        let put = setup.client.put(&setup.key, "new", &setup.context);
        assert!(timeout(NO_HEDGE_WAIT, put).await.is_err(), "{unary_nodes:?}");
        assert_eq!(setup.client.stats().hedged, 0);
    }
}

#[tokio::test]
async fn permanent_error_waits_for_the_other_attempt() {
    let rejection = || Action::Fail(support::not_applied(Code::ResourceExhausted, "TOO_MANY_SIBLINGS"));
    for second in [None, Some(Action::Fail(support::partial(1)))] {
        let (setup, should_fail) = (Setup::start().await, second.is_some());
        let responses = setup.respond_in_order(Some(rejection()), second);
        let ((), written) =
            tokio::join!(biased; responses, setup.client.put(&setup.key, "new", &setup.context));
        assert_eq!(written.is_err(), should_fail);
        if let Err(error) = written {
            assert_eq!(error.reason(), "TOO_MANY_SIBLINGS");
            assert!(matches!(error.outcome(), Outcome::Partial { .. }), "{error}");
        }
    }
}

#[tokio::test]
async fn conflict_of_a_hedge_is_final_and_its_outcome_is_unknown() {
    let setup = Setup::start().await;
    setup.primary(0).script([Action::Hang]);
    let error = setup
        .client
        .put_if(&setup.key, "new", &Context::none())
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Conflict { .. }), "{error}");
    assert_eq!(
        (error.outcome(), error.detail().unwrap().attempts),
        (Outcome::Unknown, 2)
    );
}

#[tokio::test]
async fn conflict_of_a_hedged_attempt_is_not_final() {
    let setup = Setup::start().await;
    let (none, responses) = (
        Context::none(),
        setup.respond_in_order(None, Some(Action::Fail(support::partial(1)))),
    );
    let ((), written) = tokio::join!(biased; responses, setup.client.put_if(&setup.key, "new", &none));
    assert_eq!(written.unwrap_err().detail().unwrap().attempts, 3);
    assert!(put_of(setup.last_request(2)).attempt.unwrap().retry_age_ms >= 100);
}

#[tokio::test]
async fn hedge_of_get_and_touch_replaces_the_attempt() {
    let setup = Setup::start().await;
    let responses = setup.respond_in_order(None, None);
    let ((), found) = tokio::join!(biased; responses, setup.client.get_and_touch(&setup.key, TTL));
    assert_eq!(found.unwrap().info.coordinator, setup.primary(1).member);
    assert_eq!(
        [0, 1].map(|rank| setup.last_request(rank).hedge_after_ms),
        [100, 0]
    );
}

#[tokio::test]
async fn first_read_of_a_stalled_node_is_hedged_from_the_reserve() {
    let setup = Setup::start().await;
    setup.primary(0).script([Action::Hang]);
    let found = setup.client.get(&setup.key).await.unwrap();
    assert_eq!(found.info.coordinator, setup.primary(1).member);
    assert_eq!(setup.client.stats().hedged, 1);
}
