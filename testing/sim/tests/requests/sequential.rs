//! One client's sequential calls match a sequential model in every kind of bucket, while one node at a time
//! crashes or freezes with first attempts that no other node has.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use dynamo_core::crdt::{
    DataType, Field, FieldOperation, LeafOperation, LeafType, TypedOperation, ValueView,
};
use dynamo_proto::{
    admin::{Bucket, InspectRequest, SetBucketRequest, bucket::Conflict},
    v1,
};
use dynamo_sim::{
    host::{
        self,
        net::{self, LinkFault},
    },
    operations,
    rng::Rng,
};
use futures::future::join_all;

use super::harness::{
    Cluster, ClusterOptions, computer, count, get, id, put, run, values, wait_until, with_timeout,
};

const KINDS: [(Conflict, Option<DataType>); 7] = [
    (Conflict::Siblings, None),
    (Conflict::Lww, None),
    (Conflict::Counter, Some(DataType::Leaf(LeafType::Counter))),
    (Conflict::Set, Some(DataType::Leaf(LeafType::Set))),
    (Conflict::Flag, Some(DataType::Leaf(LeafType::Flag))),
    (Conflict::Register, Some(DataType::Leaf(LeafType::Register))),
    (Conflict::Map, Some(DataType::Map)),
];
const NODES: [usize; 3] = [0, 1, 2];
const KEYS_PER_KIND: usize = 3;
const FAULTS: usize = 4;
const FREEZE_MS: u64 = 4000;
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
enum Call {
    Put(String),
    Update(TypedOperation),
    Delete,
}

/// A key, and the calls that the client has made on it.
struct KeyHistory {
    bucket: String,
    key: String,
    data_type: Option<DataType>,
    rng: Rng,
    calls: Vec<Call>,
    /// The context and the start of the latest call.
    context: Bytes,
    started_ms: u64,
}

impl KeyHistory {
    async fn read(&self, cluster: &Cluster, node: usize) -> v1::GetResponse {
        let request = v1::GetRequest {
            bucket: self.bucket.clone(),
            absent_ok: true,
            ..get(&self.key)
        };
        let mut errors = Vec::new();
        loop {
            match cluster.kv(node).get(with_timeout(TIMEOUT, request.clone())).await {
                Ok(response) => return response.into_inner(),
                Err(error) => errors.push(error),
            }
            assert!(errors.len() < 10, "{errors:?}");
        }
    }

    /// Reads the key's context, and chooses the next call.
    async fn begin(&mut self, cluster: &Cluster, node: usize) {
        self.context = self.read(cluster, node).await.context;
        self.started_ms = host::now_ms();
        let exists = !matches!(self.calls.last(), None | Some(Call::Delete));
        let number = self.calls.len() as u32;
        let call = match (self.data_type, self.rng.below(4)) {
            (_, 0) if exists => Call::Delete,
            // Random operations never remove the counter field.
            (Some(DataType::Map), 1) if exists => {
                let field = Field {
                    leaf_type: LeafType::Counter,
                    name: "0".into(),
                };
                Call::Update(TypedOperation::Map(vec![FieldOperation::Remove(field)]))
            }
            (Some(data_type), _) => Call::Update(operations::random_operation(
                &mut self.rng,
                data_type,
                number,
                exists,
            )),
            (None, _) => Call::Put(number.to_string()),
        };
        self.calls.push(call);
    }

    /// Sends an attempt of the latest call. Returns true if the node acknowledges it.
    async fn send(&self, cluster: &Cluster, node: usize, w: u32) -> bool {
        let (bucket, key, context) = (
            self.bucket.clone(),
            Bytes::from(self.key.clone()),
            self.context.clone(),
        );
        let op_id = Bytes::copy_from_slice(&(self.calls.len() as u128).to_be_bytes());
        let attempt = Some(v1::Attempt {
            retry_age_ms: (host::now_ms() - self.started_ms) as u32,
            may_be_retry: false,
        });
        let mut client = cluster.kv(node);
        match self.calls.last().unwrap() {
            Call::Put(value) => {
                let request = v1::PutRequest {
                    bucket,
                    context,
                    op_id,
                    attempt,
                    ..put(&self.key, value, w)
                };
                client.put(with_timeout(TIMEOUT, request)).await.is_ok()
            }
            Call::Update(operation) => {
                let request = v1::UpdateRequest {
                    bucket,
                    key,
                    context,
                    op_id,
                    attempt,
                    w: count(w),
                    operation: Some(operations::to_proto(operation)),
                    ..v1::UpdateRequest::default()
                };
                client.update(with_timeout(TIMEOUT, request)).await.is_ok()
            }
            Call::Delete => {
                let request = v1::DeleteRequest {
                    bucket,
                    key,
                    context,
                    op_id,
                    attempt,
                    w: count(w),
                    ..v1::DeleteRequest::default()
                };
                client.delete(with_timeout(TIMEOUT, request)).await.is_ok()
            }
        }
    }

    /// Sends the latest call to random `nodes` until it succeeds.
    async fn complete(&mut self, cluster: &Cluster, nodes: &[usize]) {
        let mut rng = Rng::new(self.rng.bits(), "nodes");
        let history = &*self;
        wait_until("the call succeeds", || {
            history.send(cluster, nodes[rng.index(nodes.len())], 2)
        })
        .await;
    }

    /// Makes up to two calls.
    async fn make_calls(&mut self, cluster: &Cluster, nodes: &[usize]) {
        for _ in 0..self.rng.below(3) {
            let node = nodes[self.rng.index(nodes.len())];
            self.begin(cluster, node).await;
            self.complete(cluster, nodes).await;
        }
    }

    async fn has_converged(&self, cluster: &Cluster) -> bool {
        self.read(cluster, 0).await;
        let request = InspectRequest {
            bucket: self.bucket.clone(),
            key: self.key.clone().into(),
        };
        let replicas = cluster
            .admin(0)
            .inspect(request)
            .await
            .unwrap()
            .into_inner()
            .replicas;
        replicas
            .iter()
            .all(|replica| replica.error.is_empty() && replica.digest == replicas[0].digest)
    }

    async fn check(&self, cluster: &Cluster) {
        wait_until("the replicas agree", || self.has_converged(cluster)).await;
        let response = self.read(cluster, 0).await;
        let actual = (values(&response), response.typed.and_then(operations::from_proto));
        assert_eq!(
            actual,
            model(&self.calls),
            "{}/{} after {:?}",
            self.bucket,
            self.key,
            self.calls
        );
    }
}

/// Returns the plain values and the CRDT value after `calls`.
fn model(calls: &[Call]) -> (Vec<String>, Option<ValueView>) {
    calls
        .iter()
        .fold((Vec::new(), None), |(_, typed), call| match call {
            Call::Put(value) => (vec![value.clone()], None),
            Call::Delete => (Vec::new(), None),
            Call::Update(TypedOperation::Leaf(operation)) => {
                (Vec::new(), Some(update_leaf(typed, operation)))
            }
            Call::Update(TypedOperation::Map(parts)) => (Vec::new(), Some(update_map(typed, parts))),
        })
}

fn update_leaf(before: Option<ValueView>, operation: &LeafOperation) -> ValueView {
    let (sum, mut elements) = match before {
        Some(ValueView::Counter(sum)) => (sum, Vec::new()),
        Some(ValueView::Set(elements)) => (0, elements),
        _ => (0, Vec::new()),
    };
    match operation {
        LeafOperation::Increment(amount) => ValueView::Counter(sum + amount),
        LeafOperation::Add(added) => {
            elements.extend_from_slice(added);
            elements.sort();
            elements.dedup();
            ValueView::Set(elements)
        }
        LeafOperation::Remove(removed) => {
            elements.retain(|element| !removed.contains(element));
            ValueView::Set(elements)
        }
        LeafOperation::Enable => ValueView::Flag(true),
        LeafOperation::Disable => ValueView::Flag(false),
        LeafOperation::Assign(value) => ValueView::Register(Some(value.clone())),
    }
}

fn update_map(before: Option<ValueView>, parts: &[FieldOperation]) -> ValueView {
    let mut fields: BTreeMap<Field, ValueView> = match before {
        Some(ValueView::Map(fields)) => fields.into_iter().collect(),
        _ => BTreeMap::new(),
    };
    for part in parts {
        match part {
            FieldOperation::Remove(field) => fields.remove(field),
            FieldOperation::Update { name, operation } => {
                let field = Field {
                    leaf_type: operation.leaf_type(),
                    name: name.clone(),
                };
                let updated = update_leaf(fields.remove(&field), operation);
                fields.insert(field, updated)
            }
        };
    }
    fields.retain(|_, view| *view != ValueView::Flag(false) && *view != ValueView::Set(Vec::new()));
    ValueView::Map(fields.into_iter().collect())
}

async fn create_keys(cluster: &Cluster, seed: u64) -> Vec<KeyHistory> {
    let mut keys = Vec::new();
    for (conflict, data_type) in KINDS {
        let name = format!("{conflict:?}").to_lowercase();
        let bucket = Some(Bucket {
            name: name.clone(),
            conflict: conflict.into(),
            ..Bucket::default()
        });
        cluster
            .admin(0)
            .set_bucket(SetBucketRequest { bucket, limits: None })
            .await
            .unwrap();
        keys.extend((0..KEYS_PER_KIND).map(|index| KeyHistory {
            bucket: name.clone(),
            key: index.to_string(),
            data_type,
            rng: Rng::new(seed, &format!("{name}/{index}")),
            calls: Vec::new(),
            context: Bytes::new(),
            started_ms: 0,
        }));
    }
    cluster.wait_settled().await;
    keys
}

/// Hides a first attempt of each key on the node `faulty`, and makes calls during and after that node's outage.
async fn run_fault(cluster: &Cluster, keys: &mut [KeyHistory], faulty: usize, is_crash: bool) {
    let healthy = [(faulty + 1) % 3, (faulty + 2) % 3];
    let fault = if is_crash { LinkFault::Cut } else { LinkFault::Hold };
    for peer in healthy {
        net::add_link_fault(computer(id(faulty)), computer(id(peer)), fault);
    }
    join_all(keys.iter_mut().map(|key| async move {
        key.begin(cluster, healthy[0]).await;
        // W = 1 only confirms that the node has stored the attempt. The reply counts as lost.
        key.send(cluster, faulty, 1).await;
    }))
    .await;
    if is_crash {
        cluster.kill(faulty);
    } else {
        host::pause(computer(id(faulty)), FREEZE_MS);
    }
    join_all(keys.iter_mut().map(|key| async move {
        key.complete(cluster, &healthy).await;
        key.make_calls(cluster, &healthy).await;
    }))
    .await;
    for peer in healthy {
        net::remove_link_fault(computer(id(faulty)), computer(id(peer)), fault);
    }
    if is_crash {
        cluster.start(faulty);
    }
    cluster.wait_healthy().await;
    join_all(keys.iter_mut().map(|key| async move {
        key.make_calls(cluster, &NODES).await;
        key.check(cluster).await;
    }))
    .await;
}

#[test]
fn sequential_calls_match_the_model_in_every_kind_of_bucket() {
    for seed in 1..=4 {
        run(ClusterOptions::new(NODES.len()), seed, async move |cluster| {
            let mut keys = create_keys(&cluster, seed).await;
            let mut rng = Rng::new(seed, "faults");
            for _ in 0..FAULTS {
                run_fault(&cluster, &mut keys, rng.index(NODES.len()), rng.coin()).await;
            }
        });
    }
}
