//! Tests of ring changes under load (§4.9). Members join and leave, and changes are superseded, without data
//! loss or downtime.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use dynamo_core::listing::Position;
use dynamo_history::assert_read;
use dynamo_proto::{
    admin::{
        CommitRequest, PlanRequest, PlanResponse, RingTarget, TargetMember, TransitionRequest,
        TransitionResponse,
    },
    peer::{self, reap_request::Step},
    v1::{self, key_value_client::KeyValueClient},
};
use futures::future::join_all;
use tokio::{sync::Mutex, task::JoinHandle};
use tonic::{Code, transport::Channel};

use crate::harness::{Cluster, ClusterSpec, get, put, reason_of, until, until_ok, values};

impl Cluster {
    pub(crate) fn target(&self, members: &[usize]) -> RingTarget {
        let member = |index: &usize| TargetMember {
            member_id: Self::id(*index),
            zone: self.zone(*index),
            weight: ClusterSpec::weight(*index),
            ..TargetMember::default()
        };
        RingTarget {
            members: members.iter().map(member).collect(),
            ..RingTarget::default()
        }
    }

    /// Marks the record for version vector truncation, like an aborted round. Returns true on success.
    async fn try_mark(&self, index: usize, key: &str) -> bool {
        let (mut peer, header) = self.peer(index, 0);
        let digest = self.local(index, key).await.state.unwrap().digest;
        let prepare = peer::ReapKeys {
            keys: vec![peer::ReapKey {
                position: Position::new("default", key.as_bytes())
                    .unwrap()
                    .as_bytes()
                    .clone(),
                digest,
                truncated: Some(digest + 1),
                ..peer::ReapKey::default()
            }],
        };
        let request = peer::ReapRequest {
            regions_digest: 0,
            header: Some(peer::Header {
                ring_epoch: 1,
                ..header
            }),
            partition: 0,
            epoch: 1,
            round: 7,
            step: Some(Step::Prepare(prepare)),
        };
        let response = peer.reap(request).await.unwrap().into_inner();
        matches!(
            response.opinions().next(),
            Some(peer::ReapOpinion::Yes | peer::ReapOpinion::Marked)
        )
    }

    async fn plan(&self, node: usize, target: &RingTarget) -> PlanResponse {
        let target = Some(target.clone());
        self.admin(node)
            .plan(PlanRequest { target })
            .await
            .unwrap()
            .into_inner()
    }

    /// Plans and commits a ring change. Retries on concurrent changes and until gossip finds new members.
    pub(crate) async fn commit(&self, node: usize, target: &RingTarget) -> u64 {
        let target = Some(target.clone());
        until_ok("the change is committed", || async {
            let mut admin = self.admin(node);
            let target = target.clone();
            let planned = admin
                .plan(PlanRequest {
                    target: target.clone(),
                })
                .await?;
            let commit = CommitRequest {
                target,
                expected_epoch: planned.get_ref().expected_epoch,
                expected_hash: 0,
            };
            Ok::<_, tonic::Status>(admin.commit(commit).await?.get_ref().epoch)
        })
        .await
    }

    pub(crate) async fn transition(&self, node: usize) -> TransitionResponse {
        self.admin(node)
            .transition(TransitionRequest {})
            .await
            .unwrap()
            .into_inner()
    }

    /// Waits until each running node uses the ring of `epoch` or knows it was removed, and has no strays.
    pub(crate) async fn wait_for_ring(&mut self, epoch: u64, members: &[usize]) {
        let cluster = Mutex::new(self);
        until(&format!("all nodes use only ring {epoch}"), || async {
            let mut cluster = cluster.lock().await;
            cluster.restart_exited().await;
            for index in cluster.running() {
                let Some(state) = cluster.try_transition(index).await else {
                    return false;
                };
                let ready = cluster.status(index).await.not_ready_reason.is_empty();
                let settled = state.base_epoch == epoch && state.next_epoch == 0 && state.strays == 0;
                if !settled || ready != members.contains(&index) {
                    return false;
                }
            }
            true
        })
        .await;
    }

    /// Commits `members` until all nodes use that ring, since an unseen concurrent proposal may win.
    async fn converge_on(&mut self, at: usize, members: &[usize]) {
        let desired: Vec<String> = members.iter().map(|index| Self::id(*index)).collect();
        let cluster = Mutex::new(self);
        until(&format!("the ring is {desired:?}"), || async {
            let mut cluster = cluster.lock().await;
            cluster.commit(at, &cluster.target(members)).await;
            cluster.restart_exited().await;
            for index in cluster.running() {
                let settled = |at: TransitionResponse| at.next_epoch == 0 && at.base_members == desired;
                if !cluster.try_transition(index).await.is_some_and(settled) {
                    return false;
                }
            }
            true
        })
        .await;
    }

    /// Returns the node's transition status, or `None` if the node has no ring yet.
    async fn try_transition(&self, index: usize) -> Option<TransitionResponse> {
        let result = self.admin(index).transition(TransitionRequest {}).await;
        result.ok().map(tonic::Response::into_inner)
    }
}

/// Clients that write and read continuously. Every operation must succeed within `ATTEMPTS` attempts.
struct Load {
    stop: Arc<AtomicBool>,
    writers: Vec<JoinHandle<BTreeMap<String, String>>>,
    readers: Vec<JoinHandle<usize>>,
}

const KEYS: usize = 40;

impl Load {
    /// Starts the load. Each writer has its own keys and reads each value before replacing it.
    fn start(clients: &[KeyValueClient<Channel>]) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(parking_lot::Mutex::new(BTreeMap::new()));
        let writers = (0..3).map(|writer| {
            let (stop, clients) = (Arc::clone(&stop), clients.to_vec());
            let acknowledged = Arc::clone(&acknowledged);
            tokio::spawn(async move {
                let mut last = BTreeMap::new();
                let mut number = 0;
                // Write every key at least once, because on a slow machine the ring change may finish first.
                while !stop.load(Ordering::Relaxed) || number < KEYS {
                    let key = format!("load-{writer}-{}", number % KEYS);
                    let value = format!("{number:08}");
                    // Reads may miss a write accepted by a fallback until its hint is delivered.
                    let before = acknowledged.lock().remove(&key);
                    let is_strict = replace(&clients, number, &key, &value, before.as_ref()).await;
                    if is_strict {
                        acknowledged.lock().insert(key.clone(), value.clone());
                    }
                    last.insert(key, value);
                    number += 1;
                }
                last
            })
        });
        let writers = writers.collect();
        let readers = (0..2).map(|reader| {
            let (stop, clients) = (Arc::clone(&stop), clients.to_vec());
            let acknowledged = Arc::clone(&acknowledged);
            tokio::spawn(async move {
                let mut number = reader;
                while !stop.load(Ordering::Relaxed) {
                    number += 1;
                    let entry = {
                        let entries = acknowledged.lock();
                        let count = entries.len().max(1);
                        entries
                            .iter()
                            .nth(number * 7 % count)
                            .map(|(key, value): (&String, &String)| (key.clone(), value.clone()))
                    };
                    let Some((key, value)) = entry else {
                        tokio::task::yield_now().await;
                        continue;
                    };
                    let stored = read(&clients, number, &key).await;
                    assert!(
                        stored.iter().any(|stored| *stored >= value),
                        "{key} is {stored:?}, but {value} was acknowledged before"
                    );
                }
                number
            })
        });
        Self {
            readers: readers.collect(),
            stop,
            writers,
        }
    }

    /// Stops the load and returns the last value written to each key.
    async fn finish(self) -> BTreeMap<String, String> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = BTreeMap::new();
        for writer in self.writers {
            all.append(&mut writer.await.unwrap());
        }
        for reader in self.readers {
            assert!(reader.await.unwrap() > 10, "too few reads completed");
        }
        all
    }
}

async fn read(clients: &[KeyValueClient<Channel>], number: usize, key: &str) -> Vec<String> {
    for attempt in 0..ATTEMPTS {
        let mut client = clients[(number + attempt) % clients.len()].clone();
        match client.get(get(key)).await {
            Ok(response) => return values(&response.into_inner()),
            Err(status) if is_final(&status, attempt) => panic!("get {key}: {status:?}"),
            Err(_) => {}
        }
    }
    unreachable!()
}

/// Reads `key` and replaces its value. Returns true if no fallback counted towards the write quorum.
async fn replace(
    clients: &[KeyValueClient<Channel>],
    number: usize,
    key: &str,
    value: &str,
    last: Option<&String>,
) -> bool {
    for attempt in 0..ATTEMPTS {
        let mut client = clients[(number + attempt) % clients.len()].clone();
        let context = match client.get(get(key)).await {
            Ok(response) => {
                let response = response.into_inner();
                let read = values(&response);
                assert!(
                    last.is_none_or(|last| read.contains(last) || read.iter().any(|read| read == value)),
                    "{key} is {read:?}, but {last:?} was acknowledged"
                );
                response.context
            }
            Err(status) if status.code() == Code::NotFound && last.is_none() => Bytes::new(),
            Err(status) if is_final(&status, attempt) => {
                panic!("get {key} before a put, {last:?}: {status:?}")
            }
            Err(_) => continue,
        };
        match client.put(put(key, value, &context)).await {
            Ok(response) => {
                return response.into_inner().outcome.unwrap().fallbacks_counted == 0;
            }
            Err(status) if is_final(&status, attempt) => panic!("put {key}: {status:?}"),
            // Back off before retrying, as real clients do.
            Err(_) => tokio::time::sleep(BACKOFF).await,
        }
    }
    unreachable!()
}

/// The number of attempts that fit in a client's deadline.
const ATTEMPTS: usize = 20;
const BACKOFF: Duration = Duration::from_millis(100);

/// Returns true if the error is not retryable or this was the last attempt.
fn is_final(status: &tonic::Status, attempt: usize) -> bool {
    !matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) || attempt + 1 == ATTEMPTS
}

async fn assert_values(cluster: &Cluster, members: &[usize], expected: &BTreeMap<String, String>) {
    for (number, (key, value)) in expected.iter().enumerate() {
        let node = members[number % members.len()];
        let stored = cluster.read(node, key).await;
        let newest = stored.iter().flatten().max();
        assert_read!(newest, Some(value), "{key} at {node}: {stored:?}");
    }
}

/// Scales from three members to six and back to the original three, as fast as possible.
#[tokio::test(flavor = "multi_thread")]
async fn scale_out_and_scale_in_under_load_lose_no_write() {
    let mut cluster = Cluster::start(ClusterSpec::fast(6, 3).with_ring_size(3)).await;
    let clients: Vec<_> = (0..3).map(|index| cluster.kv(index)).collect();
    let load = Load::start(&clients);
    let all = [0, 1, 2, 3, 4, 5];
    let epoch = cluster.commit(0, &cluster.target(&all)).await;
    cluster.wait_for_ring(epoch, &all).await;
    let moved: u32 = {
        let plan = cluster.plan(3, &cluster.target(&all[..3])).await;
        assert!(!plan.unchanged && plan.moves >= plan.moves_min, "{plan:?}");
        plan.moves
    };
    assert!(moved > 0);
    let epoch = cluster.commit(4, &cluster.target(&all[..3])).await;
    cluster.wait_for_ring(epoch, &all[..3]).await;
    let expected = load.finish().await;
    assert_values(&cluster, &all[..3], &expected).await;
    cluster.wait_equal_trees().await;
    assert_eq!(epoch, 3);
}

/// A new member ingests partitions as files, without affecting concurrent writes or deleted keys.
#[tokio::test(flavor = "multi_thread")]
async fn partitions_transfer_as_files_under_load() {
    let spec = ClusterSpec {
        partitions: 8,
        ..ClusterSpec::fast(4, 0).with_ring_size(3)
    };
    let mut cluster = Cluster::start(spec).await;
    let keys: Vec<String> = (0..3000).map(|number| format!("key-{number}")).collect();
    for chunk in keys.chunks(100) {
        join_all(
            chunk
                .iter()
                .map(|key| cluster.put_ok(0, put(key, key, &Bytes::new()))),
        )
        .await;
    }
    let context = cluster
        .kv(0)
        .get(get(&keys[0]))
        .await
        .unwrap()
        .into_inner()
        .context;
    let delete = v1::DeleteRequest {
        key: keys[0].clone().into(),
        context,
        ..v1::DeleteRequest::default()
    };
    cluster.kv(0).delete(delete).await.unwrap();

    let clients: Vec<_> = (0..3).map(|index| cluster.kv(index)).collect();
    let load = Load::start(&clients);
    let epoch = cluster.commit(0, &cluster.target(&[0, 1, 2, 3])).await;
    cluster.wait_for_ring(epoch, &[0, 1, 2, 3]).await;
    let expected = load.finish().await;
    assert_values(&cluster, &[0, 1, 2, 3], &expected).await;
    cluster.wait_equal_trees().await;
    let pulled = |label| cluster.metric(3, "dynamo_pulled_bytes_total", label);
    let (run, exchange) = (pulled("by=\"run\"").await, pulled("by=\"exchange\"").await);
    assert!(
        run > exchange && run > 50_000,
        "{run} bytes by runs, {exchange} by exchanges"
    );

    for key in &keys[1..] {
        let (primaries, _) = cluster.placement(key).await;
        if primaries.contains(&3) {
            assert_read!(cluster.local_values(3, key).await, [key.as_str()]);
        }
    }
    assert!(
        cluster
            .read(3, &keys[0])
            .await
            .is_none_or(|values| values.is_empty())
    );
}

/// A remaining member erases the partitions that it no longer holds, once their owners have the data.
#[tokio::test(flavor = "multi_thread")]
async fn only_partitions_no_longer_owned_are_erased() {
    let mut cluster = Cluster::start(ClusterSpec::fast(4, 0).with_ring_size(3)).await;
    let keys: Vec<String> = (0..60).map(|number| format!("key-{number}")).collect();
    for key in &keys {
        cluster.put_ok(0, put(key, "value", &Bytes::new())).await;
    }
    let epoch = cluster.commit(0, &cluster.target(&[0, 1, 2, 3])).await;
    cluster.wait_for_ring(epoch, &[0, 1, 2, 3]).await;
    let mut erased = 0;
    for key in &keys {
        let (primaries, others) = cluster.placement(key).await;
        for index in primaries {
            assert_read!(
                cluster.local_values(index, key).await,
                ["value"],
                "{key} at {index}"
            );
        }
        for index in others {
            assert!(!cluster.has_record(index, key).await, "{key} at {index}");
            erased += usize::from(index != 3);
        }
    }
    assert!(erased > 0, "nothing was freed");
}

/// An administrator keeps replacing the target ring mid-change, each time through a different node.
#[tokio::test(flavor = "multi_thread")]
async fn superseded_ring_transitions_converge_on_the_last_target() {
    let mut cluster = Cluster::start(ClusterSpec::fast(5, 0).with_ring_size(3)).await;
    let clients: Vec<_> = (0..3).map(|index| cluster.kv(index)).collect();
    let load = Load::start(&clients);
    let all = [0, 1, 2, 3, 4];
    for round in 0..9 {
        let desired = &all[..[5, 3, 4][round % 3]];
        // Some changes run to completion, and the others are superseded midway.
        if round % 4 == 3 {
            cluster.converge_on(round % 3, desired).await;
        } else {
            cluster.commit(round % 3, &cluster.target(desired)).await;
        }
    }
    cluster.converge_on(0, &all).await;
    let expected = load.finish().await;
    assert_values(&cluster, &all, &expected).await;
    cluster.wait_equal_trees().await;
}

/// Doubling the partition count Q keeps every key on its nodes and transfers no data.
#[tokio::test(flavor = "multi_thread")]
async fn doubling_the_partition_count_online_moves_no_data() {
    let mut cluster = Cluster::start(ClusterSpec::fast(4, 2)).await;
    let clients: Vec<_> = (0..4).map(|index| cluster.kv(index)).collect();
    let keys: Vec<String> = (0..40).map(|number| format!("key-{number}")).collect();
    let mut before = Vec::new();
    for key in &keys {
        before.push(cluster.preference_list(key.as_bytes()).await);
    }
    let load = Load::start(&clients);
    let target = RingTarget {
        partitions: 2 * cluster.spec.partitions,
        ..cluster.target(&[0, 1, 2, 3])
    };
    let plan = cluster.plan(1, &target).await;
    assert_eq!((plan.moves, plan.bytes), (0, 0), "{plan:?}");
    let epoch = cluster.commit(1, &target).await;
    assert_eq!(cluster.transition(1).await.pulls, 0);
    cluster.wait_for_ring(epoch, &[0, 1, 2, 3]).await;
    cluster.spec.partitions *= 2;
    let expected = load.finish().await;
    assert_values(&cluster, &[0, 1, 2, 3], &expected).await;
    for (key, before) in keys.iter().zip(before) {
        assert_eq!(cluster.preference_list(key.as_bytes()).await, before, "{key}");
    }
    cluster.wait_equal_trees().await;
}

/// A client without retries uses the leaving member, and switches to another node once that member is not
/// ready.
#[tokio::test(flavor = "multi_thread")]
async fn leaving_member_reports_not_ready_before_it_stops_serving() {
    let spec = ClusterSpec {
        configure_node: |_, config| config.leave_s = 3,
        ..ClusterSpec::fast(4, 2)
    };
    let mut cluster = Cluster::start(spec).await;
    let epoch = cluster.commit(0, &cluster.target(&[0, 1, 2])).await;
    let (mut kv, mut number) = (cluster.kv(3), 0);
    while cluster.status(3).await.not_ready_reason.is_empty() {
        let key = format!("key-{number}");
        kv.put(put(&key, "value", &Bytes::new())).await.unwrap();
        number += 1;
    }
    // Some clients have not yet noticed that the member is not ready.
    kv.put(put("last", "value", &Bytes::new())).await.unwrap();
    cluster.kv(0).get(get("last")).await.unwrap();
    cluster.wait_for_ring(epoch, &[0, 1, 2]).await;
    assert!(number > 0);
}

/// Members restart during a ring change, one of them with a wiped disk.
#[tokio::test(flavor = "multi_thread")]
async fn ring_transition_resumes_after_restarts_and_disk_loss() {
    let mut cluster = Cluster::start(ClusterSpec::fast(6, 3).with_ring_size(4)).await;
    let mut expected = BTreeMap::new();
    for number in 0..200 {
        let (key, value) = (format!("key-{number}"), format!("{number}"));
        cluster.put_ok(number % 4, put(&key, &value, &Bytes::new())).await;
        expected.insert(key, value);
    }
    let all = [0, 1, 2, 3, 4, 5];
    let epoch = cluster.commit(0, &cluster.target(&all)).await;
    cluster.restart_node(5).await;
    cluster.stop_node(2).await;
    cluster.start_wiped(2).await;
    cluster.restart_node(1).await;
    cluster.wait_for_ring(epoch, &all).await;
    assert_values(&cluster, &all, &expected).await;
    cluster.wait_equal_trees().await;
}

/// A member that left and rejoins starts with an empty store.
#[tokio::test(flavor = "multi_thread")]
async fn decommissioned_member_rejoins_without_its_old_data() {
    let mut cluster = Cluster::start(ClusterSpec::fast(4, 0)).await;
    let key = cluster.key_with(|primaries, _| primaries.contains(&3)).await;
    let response = cluster.put_ok(0, put(&key, "old", &Bytes::new())).await;
    let epoch = cluster.commit(0, &cluster.target(&[0, 1, 2])).await;
    cluster.wait_for_ring(epoch, &[0, 1, 2]).await;
    cluster.put_ok(1, put(&key, "new", &response.context)).await;
    let desired = cluster.target(&[0, 1, 2, 3]);
    let epoch = cluster.commit(0, &desired).await;
    cluster.wait_for_ring(epoch, &[0, 1, 2, 3]).await;
    for index in 0..4 {
        assert_read!(cluster.read(index, &key).await, Some(vec!["new".to_owned()]));
    }
    assert_read!(cluster.local_values(3, &key).await, ["new"]);
}

/// A reviewed plan can be committed only if the ring that it is based on has not changed.
#[tokio::test(flavor = "multi_thread")]
async fn commit_rejects_a_stale_plan_or_unknown_member() {
    let mut cluster = Cluster::start(ClusterSpec::fast(4, 0).with_ring_size(3)).await;
    let target = cluster.target(&[0, 1, 2, 3]);
    let plan = cluster.plan(0, &target).await;
    assert_eq!((plan.expected_epoch, plan.zone_violations_after), (1, 0));
    let gets: Vec<_> = plan.members.iter().map(|member| member.gets).collect();
    assert_eq!(gets.iter().sum::<u32>(), plan.moves);
    assert_eq!(
        cluster.transition(0).await.next_epoch,
        0,
        "a plan changes nothing"
    );

    let commit = |target: RingTarget, expected_epoch, expected_hash| {
        let mut admin = cluster.admin(0);
        async move {
            let request = CommitRequest {
                target: Some(target),
                expected_epoch,
                expected_hash,
            };
            admin.commit(request).await
        }
    };
    let error = commit(target.clone(), 7, 0).await.unwrap_err();
    assert_eq!(reason_of(&error), (Code::FailedPrecondition, "STALE_PLAN".into()));
    let error = commit(target.clone(), 1, 7).await.unwrap_err();
    assert_eq!(reason_of(&error), (Code::FailedPrecondition, "STALE_PLAN".into()));
    let mut unknown = cluster.target(&[0, 1, 2, 3]);
    unknown.members[3].member_id = "nobody".to_owned();
    let error = commit(unknown, 1, 0).await.unwrap_err();
    assert_eq!(reason_of(&error), (Code::FailedPrecondition, "STALE_PLAN".into()));
    let too_few = commit(cluster.target(&[0, 1]), 1, 0).await.unwrap_err();
    assert_eq!(
        reason_of(&too_few),
        (Code::InvalidArgument, "INVALID_ARGUMENT".into())
    );
    assert_eq!(cluster.transition(0).await.next_epoch, 0);

    let hash = plan.ring.unwrap().hash;
    // A new cluster rejects changes until its members have contacted each other.
    until("the plan is committed", || async {
        commit(target.clone(), 1, hash).await.is_ok()
    })
    .await;
    let progress = cluster.transition(0).await;
    assert_eq!((progress.next_epoch, progress.next_hash), (2, hash));
    // Committing the same target again is a no-op.
    let again = commit(target, 1, 0).await.unwrap().into_inner();
    assert_eq!((again.hash, again.proposed), (hash, false));
    cluster.wait_for_ring(2, &[0, 1, 2, 3]).await;
}

/// A permanently lost member is replaced by a new one, which inherits its tokens unchanged.
#[tokio::test(flavor = "multi_thread")]
async fn replacing_a_dead_member_moves_only_its_partitions() {
    let mut cluster = Cluster::start(ClusterSpec::fast(5, 0).with_ring_size(4)).await;
    let mut expected = BTreeMap::new();
    for number in 0..100 {
        let (key, value) = (format!("key-{number}"), format!("{number}"));
        cluster.put_ok(number % 4, put(&key, &value, &Bytes::new())).await;
        expected.insert(key, value);
    }
    cluster.stop_node(3).await;
    let mut target = cluster.target(&[0, 1, 2, 4]);
    target.members[3].replaces = Cluster::id(3);
    target.dead = vec![Cluster::id(3)];
    let plan = cluster.plan(0, &target).await;
    assert_eq!(plan.moves, plan.moves_min);
    let gets = |id: usize| {
        let entry = plan
            .members
            .iter()
            .find(|member| member.member_id == Cluster::id(id));
        entry.map(|member| member.gets)
    };
    assert_eq!((gets(0), gets(1), gets(2)), (Some(0), Some(0), Some(0)));
    assert_eq!(gets(4), Some(plan.moves));
    let epoch = cluster.commit(0, &target).await;
    cluster.wait_for_ring(epoch, &[0, 1, 2, 4]).await;
    assert_values(&cluster, &[0, 1, 2, 4], &expected).await;
    cluster.wait_equal_trees().await;
}

/// The member never gossiped with any peer, so no peer knows which rings it had seen.
#[tokio::test(flavor = "multi_thread")]
async fn member_that_dies_before_its_first_gossip_can_be_replaced() {
    let mut cluster = Cluster::unassigned(ClusterSpec::fast(5, 0).with_ring_size(4)).await;
    let bootstrap = cluster.bootstrap_request();
    cluster.stop_node(3).await;
    cluster.admin(0).bootstrap(bootstrap).await.unwrap();
    for index in [1, 2, 4] {
        cluster.join(index).await;
    }
    cluster.wait_ready().await;
    let mut target = cluster.target(&[0, 1, 2, 4]);
    target.members[3].replaces = Cluster::id(3);
    target.dead = vec![Cluster::id(3)];
    let epoch = cluster.commit(0, &target).await;
    cluster.wait_for_ring(epoch, &[0, 1, 2, 4]).await;
}

/// One member moves to another zone, and then a whole zone is evacuated. Replicas are spread over the
/// remaining zones.
#[tokio::test(flavor = "multi_thread")]
async fn zone_change_and_zone_evacuation_under_load_lose_no_write() {
    let mut cluster = Cluster::start(ClusterSpec::fast(6, 3)).await;
    let clients: Vec<_> = [1, 4, 5].map(|index| cluster.kv(index)).into();
    let load = Load::start(&clients);
    let moved = |index: usize, zone: &str| {
        let mut target = cluster.target(&[0, 1, 2, 3, 4, 5]);
        target.members[index].zone = zone.to_owned();
        target
    };
    let target = moved(2, &cluster.zone(0));
    let plan = cluster.plan(1, &target).await;
    assert!(plan.moves > 0 && plan.zone_violations_after == 0, "{plan:?}");
    let epoch = cluster.commit(1, &target).await;
    cluster.wait_for_ring(epoch, &[0, 1, 2, 3, 4, 5]).await;
    let zone = cluster.zone(0);
    let remaining: Vec<usize> = (0..6)
        .filter(|index| *index != 2 && cluster.zone(*index) != zone)
        .collect();
    let mut target = cluster.target(&remaining);
    target.members.retain(|member| member.zone != zone);
    let plan = cluster.plan(1, &target).await;
    let ring = plan.ring.as_ref().unwrap();
    assert!(ring.members.iter().all(|member| member.zone != zone), "{plan:?}");
    let epoch = cluster.commit(1, &target).await;
    cluster.wait_for_ring(epoch, &remaining).await;
    let expected = load.finish().await;
    assert_values(&cluster, &remaining, &expected).await;
    cluster.wait_equal_trees().await;
}

/// Records marked by a garbage collection round are excluded from anti-entropy, including live values whose
/// version vector is being truncated. A round may abort between steps and leave its marks behind.
#[tokio::test(flavor = "multi_thread")]
async fn record_with_a_leftover_gc_mark_is_transferred_to_new_owners() {
    let mut cluster = Cluster::start(ClusterSpec::fast(6, 3).with_ring_size(3)).await;
    let keys: Vec<String> = (0..20).map(|number| format!("key-{number}")).collect();
    for key in &keys {
        cluster.put_ok(0, put(key, "value", &Bytes::new())).await;
        cluster.wait_equal("", key).await;
    }
    for index in 0..3 {
        for key in &keys {
            until("the record is marked", || cluster.try_mark(index, key)).await;
        }
    }
    let all = [0, 1, 2, 3, 4, 5];
    let epoch = cluster.commit(0, &cluster.target(&all)).await;
    cluster.wait_for_ring(epoch, &all).await;
    for key in &keys {
        cluster.wait_equal("", key).await;
        assert_eq!(cluster.read(5, key).await.unwrap(), ["value"]);
    }
}
