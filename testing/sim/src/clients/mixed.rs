//! Simulated HTTP clients that mix all kinds of write on the same keys: puts, updates, removals and deletes,
//! with and without conditions and TTLs. They record what they observe in each key's
//! [history](crate::mixed_history).
//!
//! All clients work on one key for a few writes, and then leave it for the next. A write that is lost, or that
//! takes effect late, therefore stays visible until the end of the run.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use dynamo_core::bucket::Conflict;
use dynamo_core::crdt::ValueView;
use dynamo_core::retry::RETRY_WINDOW_MS;
use dynamo_proto::v1::key_value_client::KeyValueClient;
use dynamo_proto::v1::replicas::{Amount, Level};
use dynamo_proto::v1::request::Request;
use dynamo_proto::v1::{Attempt, GetRequest, GetResponse, OverwriteRequest, PutRequest, Replicas};
use futures::future::join_all;
use tokio::task::{JoinHandle, spawn_local};
use tonic::transport::Endpoint;

use super::conditional::timed;
use super::failover::{CALL_MS_MAX, Failover};
use super::hedging::{self, AttemptResult};
use super::http::{self, HttpRequest};
use super::{ATTEMPTS_MAX, choose_node};
use crate::host::{self, net};
use crate::invariants::leases::{HELD_MS_MIN, LEASE_TTL_MS};
use crate::keys::{KeyIx, KeyModel};
use crate::knobs::REPEAT_MS_MAX;
use crate::mixed_history::{ItemChange, MixedOutcome, MixedRead, Precondition, WRITES_MAX};
use crate::nemesis::Fault;
use crate::oracle::{ObservedNode, computer};
use crate::rng::Rng;
use crate::world::{RunPhase, World};
use crate::{NodeIx, operations};

pub const CLIENT_COUNT: usize = 3;
/// A TTL that outlasts every run.
pub const LONG_TTL_MS: u64 = 3_600_000;
const THINK_MS: u64 = 120;
/// The number of concurrent writes in a burst.
const BURST_WRITES: usize = 14;
/// The size of the member that each add to a large set brings along.
const PADDING_BYTES: usize = 6000;
/// The number of bits of a counter that each write has to itself.
const DIGIT_BITS: usize = 2;
/// The duration of a cut that is aimed at a proposal.
const AIMED_CUT_MS: u64 = 2000;
/// The attempts of a final read, for which the cluster is healthy.
const FINAL_READ_ATTEMPTS: usize = 20;

#[derive(Clone)]
pub struct MixedClient {
    world: Rc<World>,
    rng: Rng,
    /// The key of the current operation.
    key: KeyIx,
}

impl MixedClient {
    pub fn new(world: Rc<World>, client_index: usize) -> Self {
        let name = format!("mixed client {client_index} at {}", host::now_ms());
        Self {
            rng: Rng::new(world.knobs.seed, &name),
            world,
            key: 0,
        }
    }

    /// Performs operations until the quiet phase begins.
    pub async fn run(mut self) {
        let mut late_attempts = Vec::new();
        while self.world.phase.get() != RunPhase::Quiet {
            late_attempts.extend(Box::pin(self.run_operation()).await);
            host::sleep(1 + self.rng.exponential(THINK_MS)).await;
        }
        join_all(late_attempts).await;
    }

    /// Reads every key that has a history, so that the history also covers the key's final value.
    pub async fn read_all_keys(mut self) {
        let keys: Vec<KeyIx> = self.world.oracle().mixed.keys().copied().collect();
        'keys: for key in keys {
            self.key = key;
            for _ in 0..FINAL_READ_ATTEMPTS {
                if self.read(true).await.is_some() {
                    continue 'keys;
                }
                host::sleep(THINK_MS).await;
            }
            let message = format!("key {key} cannot be read although all nodes are healthy");
            return self.world.oracle().report_violation("I30", message);
        }
    }

    /// Adds an item to the key, but without `replaces` only if the key has no value. Returns `None` without a
    /// definite result.
    pub async fn restore(mut self, key: KeyIx, replaces: bool) -> Option<()> {
        self.key = key;
        let precondition = if replaces {
            Precondition::None
        } else {
            Precondition::Absent
        };
        self.write(ItemChange::Add, precondition).await.map(drop)
    }

    /// I37: a write that is repeated after the retry window is a new write. Needs a healthy cluster. Call this
    /// after the histories have been checked, because it replaces the value of a mixed key.
    pub async fn repeat_after_retry_window(mut self) {
        let keys = self.world.oracle().keys.clone();
        let has_plain_values =
            |key: &KeyIx| matches!(keys.get(*key).conflict, Conflict::Siblings | Conflict::Lww);
        let Some(key) = keys.with_model(KeyModel::Mixed).find(has_plain_values) else {
            return;
        };
        self.key = key;
        let region = self.world.oracle().home_region(key);
        let node = self.world.oracle().primaries(region, key)[0];
        let put = |headers: &[(&'static str, &str)]| HttpRequest {
            method: "PUT",
            target: self.path() + "?w=all",
            headers: headers
                .iter()
                .map(|(name, value)| (*name, (*value).to_owned()))
                .collect(),
            body: headers.len().to_string(),
        };
        let delete = HttpRequest {
            method: "DELETE",
            body: String::new(),
            ..put(&[])
        };
        delete.send(node).await;
        let create = put(&[("idempotency-key", "repeated"), ("if-none-match", "*")]);
        let status = async |request: &HttpRequest| request.send(node).await.map(|response| response.status);
        if (status(&create).await, status(&put(&[])).await) != (Some(204), Some(204)) {
            return;
        }
        // The slowest simulated clock needs a quarter longer.
        host::sleep(RETRY_WINDOW_MS * 7 / 5).await;
        // A slow network can make another node take over, which restarts the window.
        if status(&create).await == Some(204) && !self.world.knobs.has_slow_network() {
            let message = "a create that is repeated after the retry window succeeds on an existing key";
            self.world.oracle().report_violation("I37", message.to_owned());
        }
    }

    /// Runs one random operation. Returns the task of a late attempt, if it has started one.
    async fn run_operation(&mut self) -> Option<JoinHandle<()>> {
        let write_count = self.choose_key()?;
        let conflict = self.world.oracle().keys.get(self.key).conflict;
        let change = match self.rng.index(12) {
            0 => return self.read(true).await.and(None),
            1 => return self.read(!self.world.knobs.is_within_fault_model).await.and(None),
            2 if write_count > 0 && self.rng.per_mille(300) => {
                join_all((0..BURST_WRITES).map(|_| {
                    let mut client = self.fork();
                    async move { client.write(ItemChange::Add, Precondition::Present).await }
                }))
                .await;
                return None;
            }
            3 => ItemChange::Delete,
            4 | 5 if write_count == 0 => ItemChange::Delete,
            _ => ItemChange::Add,
        };
        let change = match (change, conflict) {
            // A removal can also name an item that is yet to be added.
            (ItemChange::Delete, Conflict::Set | Conflict::Map) if self.rng.coin() => {
                ItemChange::Remove(self.rng.index(write_count + 3))
            }
            _ => change,
        };
        let precondition = match self.rng.index(8) {
            3..7 if write_count > 0 && self.should_aim_fault(change, Precondition::Version) => {
                Precondition::Version
            }
            0..3 => Precondition::Version,
            3 => Precondition::Present,
            4 if change == ItemChange::Add => Precondition::Absent,
            _ => Precondition::None,
        };
        let is_put = change == ItemChange::Add && matches!(conflict, Conflict::Siblings | Conflict::Lww);
        if self.world.knobs.hedges && is_put && precondition == Precondition::None {
            return Box::pin(self.overwrite()).await;
        }
        let began_ms = host::now_ms();
        let (number, request) = self.write(change, precondition).await?;
        // HTTP attempts are all alike, so a repetition stands for a first attempt that arrives late.
        self.rng.per_mille(400).then(|| {
            let mut client = self.fork();
            let can_hold_again = matches!(precondition, Precondition::Absent | Precondition::Present);
            let remaining_ms = (began_ms + self.world.knobs.repeat_ms_max).saturating_sub(host::now_ms());
            let delay_ms_max = REPEAT_MS_MAX.max(if can_hold_again { remaining_ms } else { 0 });
            spawn_local(async move {
                host::sleep(client.rng.below(delay_ms_max)).await;
                let node = client.choose_node();
                Box::pin(client.send_attempt(number, &request, node)).await;
                if can_hold_again && !client.world.knobs.is_within_fault_model {
                    client.allow_new_write_after_collection(number);
                }
            })
        })
    }

    /// Allows a repetition to have been a new write if the key was garbage collected since the first attempt,
    /// along with the receipts in its head. That takes a grace period shorter than the retry window.
    fn allow_new_write_after_collection(&self, number: usize) {
        let oracle = &mut self.world.oracle();
        let history = oracle.mixed(self.key);
        let write = &mut history.writes[number];
        if history.collected.is_some_and(|collected| collected > write.began) {
            write.may_act_late = true;
            if matches!(write.outcome, MixedOutcome::Rejected(_)) {
                write.outcome = MixedOutcome::Unknown;
            }
        }
    }

    fn fork(&mut self) -> Self {
        Self {
            rng: Rng::new(self.rng.bits(), "fork"),
            ..self.clone()
        }
    }

    /// Moves to the first key that has had fewer writes than its share, and returns their number.
    fn choose_key(&mut self) -> Option<usize> {
        let oracle = self.world.oracle();
        let write_count = |key: KeyIx| oracle.mixed.get(&key).map_or(0, |history| history.writes.len());
        let share = |key: KeyIx| 2 + Rng::new(oracle.knobs.seed ^ key as u64, "share").index(10);
        let mut keys = oracle.keys.with_model(KeyModel::Mixed);
        self.key = keys.find(|key| write_count(*key) < share(*key))?;
        Some(write_count(self.key))
    }

    /// Sends a write and its retries. Returns its number and its request if it gets a definite result.
    async fn write(
        &mut self,
        change: ItemChange,
        precondition: Precondition,
    ) -> Option<(usize, HttpRequest)> {
        let header = match precondition {
            Precondition::None => None,
            Precondition::Version => Some(("if-match", self.fetch_etag().await?)),
            Precondition::Present => Some(("if-match", "*".to_owned())),
            Precondition::Absent => Some(("if-none-match", "*".to_owned())),
        };
        let number = self.begin_write(change, precondition)?;
        let mut request = self.write_request(number, change);
        request.headers.extend(header);
        let (world, mut failover) = (Rc::clone(&self.world), Failover::begin());
        let region = world.oracle().home_region(self.key);
        for attempt in 1.. {
            let outcome = if attempt == 1 && self.should_aim_fault(change, precondition) {
                Box::pin(self.send_interrupted_attempt(number, &request)).await
            } else {
                let node = failover.choose_node(&world, &mut self.rng, region, self.key);
                self.send_attempt(number, &request, node).await
            };
            match outcome {
                MixedOutcome::Unknown if world.knobs.is_within_fault_model => {
                    let call_ms_max = CALL_MS_MAX + 2 * http::TIMEOUT_MS;
                    failover
                        .should_retry(&world, self.key, call_ms_max)
                        .await
                        .then_some(())?;
                }
                MixedOutcome::Unknown => {
                    host::sleep(self.rng.exponential(THINK_MS)).await;
                    (attempt < ATTEMPTS_MAX).then_some(())?;
                }
                MixedOutcome::NotApplied => break,
                MixedOutcome::Applied(_) | MixedOutcome::Rejected(_) => return Some((number, request)),
            }
        }
        None
    }

    /// Sends a hedged `Overwrite`. Returns the task that waits for the slower attempt.
    async fn overwrite(&mut self) -> Option<JoinHandle<()>> {
        let number = self.begin_write(ItemChange::Add, Precondition::None)?;
        let (world, key) = (Rc::clone(&self.world), self.key);
        let storage_key = world.oracle().keys.get(key).storage_key.clone();
        let quorum = Some(Replicas {
            amount: Some(Amount::Level(self.quorum().into())),
        });
        let put = PutRequest {
            bucket: storage_key.bucket().to_owned(),
            key: storage_key.key(),
            value: number.to_string().into(),
            op_id: [number as u32, key as u32, 0, 3]
                .map(u32::to_be_bytes)
                .concat()
                .into(),
            attempt: Some(Attempt::default()),
            ttl_ms: self.ttl_ms().unwrap_or(0),
            w: quorum,
            pw: quorum,
            dw: quorum,
            ..PutRequest::default()
        };
        let request = Request::Overwrite(OverwriteRequest {
            put: Some(put),
            r: quorum,
            pr: quorum,
        });
        let region = world.oracle().home_region(key);
        let were_all_intact = are_all_intact(&world);
        let write = hedging::send(&world, &mut self.rng, region, key, request).await;
        world.oracle().mixed(key).writes[number].has_uncertain_attempt = write.has_hedge();
        if write.finished.last().is_some_and(AttemptResult::is_success) {
            let oracle = &mut *world.oracle();
            let ended = oracle.mixed(key).tick();
            oracle.mixed(key).writes[number].outcome = MixedOutcome::Applied(ended);
            oracle.stats.mixed_applied += 1;
        }
        Some(spawn_local(async move {
            let mut attempts = write.finished;
            if let Some(running) = write.running {
                attempts.extend(running.await);
            }
            let may_act_late = attempts.iter().any(|attempt| {
                !attempt.is_success() || may_have_missed_receipt(&world, attempt.duration_ms, were_all_intact)
            });
            world.oracle().mixed(key).writes[number].may_act_late =
                may_act_late && !world.knobs.is_within_fault_model;
        }))
    }

    /// Returns the quorum that gives a write the durability of a conditional write.
    fn quorum(&self) -> Level {
        let knobs = &self.world.knobs;
        if knobs.w > knobs.n / 2 + 1 {
            Level::All
        } else {
            Level::Quorum
        }
    }

    /// Records the start of a write and returns its number, unless the key has had all its writes.
    fn begin_write(&self, change: ItemChange, precondition: Precondition) -> Option<usize> {
        let (oracle, key) = (&mut self.world.oracle(), self.key);
        let history = oracle.mixed(key);
        let number =
            (history.writes.len() < WRITES_MAX).then(|| history.begin_write(change, precondition))?;
        if oracle.keys.get(key).is_lease {
            let world = Rc::clone(&self.world);
            spawn_local(async move {
                host::sleep(HELD_MS_MIN).await;
                let oracle = &mut world.oracle();
                let history = oracle.mixed(key);
                history.writes[number].may_expire_from = history.tick();
            });
        }
        Some(number)
    }

    /// Returns the TTL of the current key's values.
    fn ttl_ms(&self) -> Option<u64> {
        if self.world.oracle().keys.get(self.key).is_lease {
            Some(LEASE_TTL_MS)
        } else {
            self.world.knobs.long_ttls.then_some(LONG_TTL_MS)
        }
    }

    fn should_aim_fault(&self, change: ItemChange, precondition: Precondition) -> bool {
        let conflict = self.world.oracle().keys.get(self.key).conflict;
        self.world.knobs.aims_faults
            && self.world.phase.get() == RunPhase::Safety
            && host::now_ms() >= self.world.aimed_until_ms.get()
            && (change, precondition) == (ItemChange::Add, Precondition::Version)
            && matches!(conflict, Conflict::Counter | Conflict::Set | Conflict::Map)
    }

    /// Sends a conditional update to its coordinator, so that only that node stores the proposal, which random
    /// faults rarely achieve: the responses to the coordinator's read are held until the coordinator has been cut
    /// off. Each side of the cut then gets an unconditional update, and the majority gets a retry.
    async fn send_interrupted_attempt(&mut self, number: usize, request: &HttpRequest) -> MixedOutcome {
        let region = self.world.oracle().home_region(self.key);
        let primaries = self.world.oracle().primaries(region, self.key);
        let [coordinator, other, ..] = primaries[..] else {
            return MixedOutcome::Unknown;
        };
        self.world.aimed_until_ms.set(host::now_ms() + AIMED_CUT_MS);
        let world = Rc::clone(&self.world);
        let inject = |fault: Fault| {
            let world = Rc::clone(&world);
            spawn_local(async move { Box::pin(world.inject(fault)).await });
        };
        let round_trip_ms = 2 + 2 * self.world.knobs.quality.delay_mean_us / 1000;
        let cut_after_ms = 4 * net::CLIENT_DELAY_MS_MAX + self.rng.below(round_trip_ms);
        for voter in &primaries[1..] {
            inject(Fault::Clog(*voter, cut_after_ms + 1));
        }
        let (mut minority, mut majority) = (self.fork(), self.fork());
        let interruption = async {
            host::sleep(cut_after_ms).await;
            if world.phase.get() == RunPhase::Safety {
                inject(Fault::OneWay(coordinator, true, AIMED_CUT_MS));
            }
            host::sleep(3 * round_trip_ms).await;
            futures::join!(minority.add_at(coordinator), async {
                majority.add_at(other).await;
                Box::pin(majority.send_attempt(number, request, other)).await
            })
        };
        futures::join!(self.send_attempt(number, request, coordinator), interruption);
        self.world.oracle().mixed(self.key).writes[number].outcome
    }

    /// Sends one attempt of an unconditional write.
    async fn add_at(&mut self, node: NodeIx) {
        if let Some(number) = self.begin_write(ItemChange::Add, Precondition::None) {
            let request = self.write_request(number, ItemChange::Add);
            Box::pin(self.send_attempt(number, &request, node)).await;
        }
    }

    /// Sends one attempt of the write `number`, and returns the write's outcome so far.
    async fn send_attempt(&mut self, number: usize, request: &HttpRequest, node: NodeIx) -> MixedOutcome {
        let (key, sent_ms) = (self.key, host::now_ms());
        let were_all_intact = are_all_intact(&self.world);
        tracing::debug!(
            "key {key}: sends write {number} to n{node}: {} {:?}",
            request.method,
            request.headers
        );
        let response = request.send(node).await;
        tracing::debug!("key {key}: write {number} at n{node}: {response:?}");
        let may_have_missed_receipt =
            may_have_missed_receipt(&self.world, host::now_ms() - sent_ms, were_all_intact);
        let has_header = |name: &str| {
            response
                .as_ref()
                .is_some_and(|response| response.headers.contains_key(name))
        };
        let reported = response
            .as_ref()
            .and_then(|response| response.headers.get("dynamo-outcome"));
        let may_be_applied = reported.is_some_and(|outcome| outcome != "not_applied");
        let oracle = &mut *self.world.oracle();
        let ended = oracle.mixed(key).tick();
        let write = &mut oracle.mixed(key).writes[number];
        let outcome = match response.as_ref().map(|response| response.status) {
            Some(200 | 204) => MixedOutcome::Applied(ended),
            Some(412) => MixedOutcome::Rejected(ended),
            Some(400..412) if !write.has_uncertain_attempt && !may_be_applied => MixedOutcome::NotApplied,
            _ => MixedOutcome::Unknown,
        };
        let previous = write.outcome;
        write.is_sloppy |= has_header("dynamo-fallbacks-counted");
        write.has_uncertain_attempt |= outcome == MixedOutcome::Unknown
            || (previous != MixedOutcome::Unknown
                && write.precondition == Precondition::None
                && may_have_missed_receipt);
        write.may_act_late |= write.has_uncertain_attempt && !self.world.knobs.is_within_fault_model;
        match (previous, outcome) {
            (MixedOutcome::Unknown, _) => {
                write.outcome = outcome;
                oracle.stats.mixed_applied += u64::from(matches!(outcome, MixedOutcome::Applied(_)));
                oracle.stats.mixed_rejected += u64::from(matches!(outcome, MixedOutcome::Rejected(_)));
                outcome
            }
            _ => previous,
        }
    }

    fn write_request(&mut self, number: usize, change: ItemChange) -> HttpRequest {
        let knobs = &self.world.knobs;
        let conflict = self.world.oracle().keys.get(self.key).conflict;
        let (method, mut query, body) = match (change, conflict) {
            (ItemChange::Delete, _) => ("DELETE", Vec::new(), None),
            (ItemChange::Remove(item), Conflict::Set) => ("POST", vec![format!("remove={item}")], None),
            (ItemChange::Remove(item), _) => ("DELETE", vec![format!("field={item}")], None),
            (ItemChange::Add, Conflict::Set) => {
                let padding = knobs
                    .large_sets
                    .then(|| format!("add=padding{number:x<PADDING_BYTES$}"));
                (
                    "POST",
                    padding.into_iter().chain([format!("add={number}")]).collect(),
                    None,
                )
            }
            (ItemChange::Add, Conflict::Map) => ("POST", vec![format!("field={number}&add=1")], None),
            (ItemChange::Add, Conflict::Counter) => (
                "POST",
                vec![format!("add={}", 1_u64 << (DIGIT_BITS * number))],
                None,
            ),
            (ItemChange::Add, _) => ("PUT", Vec::new(), Some(number.to_string())),
        };
        if let Some(ttl_ms) = self.ttl_ms().filter(|_| change == ItemChange::Add) {
            query.push(format!("ttl={ttl_ms}ms"));
        }
        let quorum = if self.quorum() == Level::All {
            "all"
        } else {
            "quorum"
        };
        query.push(format!("w={quorum}&pw={quorum}&dw={quorum}"));
        HttpRequest {
            method,
            target: format!("{}?{}", self.path(), query.join("&")),
            headers: vec![("idempotency-key", format!("{}-{number}", self.key))],
            body: body.unwrap_or_default(),
        }
    }

    async fn fetch_etag(&mut self) -> Option<String> {
        let query = if self.rng.coin() {
            "?json&linearizable"
        } else {
            "?json"
        };
        let request = HttpRequest {
            method: "GET",
            target: self.path() + query,
            headers: Vec::new(),
            body: String::new(),
        };
        request.send(self.choose_node()).await?.headers.remove("etag")
    }

    async fn read(&mut self, is_linearizable: bool) -> Option<()> {
        let (key, began) = (self.key, self.world.oracle().mixed(self.key).tick());
        let storage_key = self.world.oracle().keys.get(key).storage_key.clone();
        let get = GetRequest {
            bucket: storage_key.bucket().to_owned(),
            key: storage_key.key(),
            absent_ok: true,
            ..GetRequest::default()
        };
        let timeout = Duration::from_millis(self.world.knobs.timeout_ms);
        let endpoint = Endpoint::from_static("http://node:7700");
        let mut client = KeyValueClient::new(net::channel(computer(self.choose_node()), &endpoint));
        let call = async {
            if is_linearizable {
                client.get_linearizable(timed(get, timeout)).await
            } else {
                client.get(timed(get, timeout)).await
            }
        };
        let response = tokio::time::timeout(2 * timeout, call)
            .await
            .ok()?
            .ok()?
            .into_inner();
        (response.info.as_ref()?.fallbacks_counted == 0).then_some(())?;
        let items = parse_items(response);
        tracing::debug!("key {key}: reads {items:?}");
        let oracle = &mut self.world.oracle();
        let ended = oracle.mixed(key).tick();
        oracle.mixed(key).reads.push(MixedRead {
            began,
            ended,
            items,
            is_linearizable,
        });
        Some(())
    }

    fn path(&self) -> String {
        format!(
            "/v1/{}/{}",
            self.world.oracle().keys.get(self.key).storage_key.bucket(),
            self.key
        )
    }

    fn choose_node(&mut self) -> NodeIx {
        let region = self.world.oracle().home_region(self.key);
        choose_node(&self.world, &mut self.rng, region, self.key)
    }
}

fn are_all_intact(world: &World) -> bool {
    world.oracle().nodes.iter().all(ObservedNode::is_intact)
}

/// Returns true if an attempt that has just ended may not have found the receipt of another. A search for
/// receipts gets a quarter of the request's time, and does not count suspect stores.
fn may_have_missed_receipt(world: &World, duration_ms: u64, were_all_intact: bool) -> bool {
    duration_ms >= world.knobs.call_timeout_ms.min(400) || !were_all_intact || !are_all_intact(world)
}

/// Returns how many times each item is present in a value.
fn parse_items(response: GetResponse) -> BTreeMap<usize, u64> {
    let parse = |text: &[u8]| str::from_utf8(text).ok()?.parse::<usize>().ok();
    let mut items = BTreeMap::new();
    let mut add = |item: Option<usize>, count: i64| {
        if let Some(item) = item.filter(|_| count != 0) {
            *items.entry(item).or_default() += count.cast_unsigned();
        }
    };
    for version in &response.versions {
        add(parse(&version.value), 1);
    }
    match response.typed.and_then(operations::from_proto) {
        Some(ValueView::Register(Some(value))) => add(parse(&value), 1),
        Some(ValueView::Set(members)) => members.iter().for_each(|member| add(parse(member), 1)),
        Some(ValueView::Counter(sum)) => {
            for item in 0..=WRITES_MAX {
                add(Some(item), sum >> (DIGIT_BITS * item) & ((1 << DIGIT_BITS) - 1));
            }
        }
        Some(ValueView::Map(fields)) => {
            for (field, value) in fields {
                if let ValueView::Counter(count) = value {
                    add(parse(&field.name), count);
                }
            }
        }
        _ => {}
    }
    items
}
