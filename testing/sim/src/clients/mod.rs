//! Simulated clients. They perform read-modify-writes, deletes, blind writes and CRDT updates, one operation
//! at a time. A write that times out has an unknown outcome: it may or may not have been applied.
//!
//! With regions, each client has a home region, and sends some of its gets and writes to the other region.

use std::rc::Rc;

use bytes::Bytes;
use dynamo_core::bucket::Conflict;
use dynamo_core::crdt::without_folds;
use dynamo_core::version::{Context, Seen};
use dynamo_proto::v1::replicas::{Amount, Level};
use dynamo_proto::v1::request::Request;
use dynamo_proto::v1::response::Response;
use dynamo_proto::v1::write_outcome::State;
use dynamo_proto::v1::{
    Attempt, DeleteRequest, GetRequest, GetResponse, PutRequest, Replicas, UpdateRequest,
};
use tonic::Code;

use crate::invariants::responses::{self, GetResult};
use crate::keys::KeyIx;
use crate::ledger::{LedgerWrite, WriteStatus};
use crate::nemesis::FaultClass;
use crate::oracle::{Oracle, parse_node_index};
use crate::rng::Rng;
use crate::world::{RunPhase, SWEEP_MS, World};
use crate::{Knobs, NodeIx, RegionIx, host, operations};

pub mod conditional;
mod failover;
mod hedging;
mod http;
pub mod leases;
pub mod mixed;
pub mod observers;
pub mod streams;

use failover::{CALL_MS_MAX, Failover};
use streams::NoResponse;

/// Maximum attempts per request outside the liveness phase.
const ATTEMPTS_MAX: u32 = 3;
/// An operation that begins in the liveness phase must succeed within this time.
const LIVENESS_TIMEOUT_MS: u64 = 6000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OperationKind {
    Read,
    ReadModifyWrite,
    Delete,
    Blind,
    Expiring,
    /// A CRDT update.
    CrdtUpdate,
}

/// Extracts the write number from the first four bytes of a value or an operation id.
pub fn parse_write_number(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().copied().map(u32::from_be_bytes)
}

/// Returns the dots of writes in a context that a node returned for `key`.
fn decode_context(oracle: &Oracle, key: KeyIx, context: &Bytes) -> Seen {
    let hash = oracle.keys.get(key).storage_key.hash();
    let context = Context::decode(context, oracle.database_id(), hash).unwrap_or_default();
    let mut seen = without_folds(&context.seen);
    for dot in &oracle.ledger.keys[key].checkpoints {
        if context.seen.contains(dot) {
            oracle.ledger.add_with_past(key, *dot, &mut seen);
        }
    }
    seen
}

/// Returns the `attempt` field of a write. `unknown_since_ms` is the start of the earliest attempt that may
/// have been applied.
fn attempt_field(knobs: &Knobs, unknown_since_ms: Option<u64>) -> Option<Attempt> {
    let age_ms = unknown_since_ms.map(|since_ms| (host::now_ms() - since_ms).max(1));
    knobs.reports_attempts.then(|| Attempt {
        retry_age_ms: age_ms.unwrap_or(0) as u32,
        may_be_retry: false,
    })
}

/// Chooses the node for a request: a random node of `region`, usually a primary of the key.
fn choose_node(world: &World, rng: &mut Rng, region: RegionIx, key: KeyIx) -> NodeIx {
    let mut candidates: Vec<NodeIx> = world.oracle().primaries(region, key);
    candidates.retain(|node| !world.broken.borrow().contains(node) && world.knobs.avoid != Some(*node));
    if candidates.is_empty() || (rng.per_mille(400) && world.knobs.avoid.is_none()) {
        candidates = world
            .knobs
            .nodes_of(region)
            .filter(|node| !world.broken.borrow().contains(node))
            .collect();
    }
    candidates[rng.index(candidates.len())]
}

/// Returns the time within which a running node must respond to a request.
fn response_wait_ms(knobs: &Knobs) -> u64 {
    let drift_ms = if knobs.classes.contains(&FaultClass::ClockDrift) {
        knobs.timeout_ms / 4
    } else {
        0
    };
    // Allow extra time for connecting, for the round trip, and for one sweep.
    knobs.timeout_ms + drift_ms + 6 * host::net::CLIENT_DELAY_MS_MAX + SWEEP_MS
}

pub struct SimulatedClient {
    world: Rc<World>,
    client_index: usize,
    rng: Rng,
    /// The client's last acknowledged write, if it went to the `lww` bucket, and the dots that must not hide
    /// that write.
    last_write: Option<(u32, Seen)>,
    /// The key of the current operation.
    key: KeyIx,
    /// The region of the current get or write, including its retries.
    region: RegionIx,
    must_succeed_by_ms: Option<u64>,
    failover: Failover,
    /// The latest get counted a fallback.
    was_read_sloppy: bool,
}

impl SimulatedClient {
    pub fn new(world: Rc<World>, client_index: usize) -> Self {
        let rng = Rng::new(world.knobs.seed, &format!("client {client_index}"));
        Self {
            world,
            client_index,
            rng,
            last_write: None,
            key: 0,
            region: 0,
            must_succeed_by_ms: None,
            failover: Failover::begin(),
            was_read_sloppy: false,
        }
    }

    /// Performs operations until the quiet phase begins.
    pub async fn run(mut self) {
        loop {
            host::sleep(1 + self.rng.exponential(self.world.knobs.think_ms)).await;
            let phase = self.world.phase.get();
            if phase == RunPhase::Quiet {
                return;
            }
            if self.world.is_awaiting_restore() {
                continue;
            }
            self.must_succeed_by_ms =
                (phase == RunPhase::Liveness).then(|| host::now_ms() + LIVENESS_TIMEOUT_MS);
            let result = self.run_operation().await;
            let stats = &mut self.world.oracle().stats;
            stats.operations += 1;
            stats.failed += u64::from(result.is_none());
        }
    }

    /// Puts `key` in `region` without a context.
    pub async fn put(mut self, key: KeyIx, region: RegionIx) -> Option<()> {
        (self.key, self.region) = (key, region);
        self.write(OperationKind::Blind, Bytes::new(), Seen::new()).await
    }

    /// Gets `key` in `read_region`, and deletes it in `write_region` with the returned context.
    pub async fn delete(mut self, key: KeyIx, read_region: RegionIx, write_region: RegionIx) -> Option<()> {
        (self.key, self.region) = (key, read_region);
        let (response, past) = self.read().await?;
        self.write_in(write_region, OperationKind::Delete, response.context, past)
            .await
    }

    async fn run_operation(&mut self) -> Option<()> {
        let kind = self.choose_operation();
        self.region = self.choose_region();
        if kind == OperationKind::Blind || (kind == OperationKind::CrdtUpdate && self.rng.coin()) {
            return self.write(kind, Bytes::new(), Seen::new()).await;
        }
        let (response, past) = self.read().await?;
        let kind = match kind {
            OperationKind::Read => return Some(()),
            OperationKind::Delete if response.versions.is_empty() && self.rng.coin() => return Some(()),
            OperationKind::Delete if response.versions.is_empty() => OperationKind::ReadModifyWrite,
            _ => kind,
        };
        let region = self.choose_region();
        self.write_in(region, kind, response.context, past).await
    }

    fn choose_region(&mut self) -> RegionIx {
        let knobs = &self.world.knobs;
        let home = self.client_index % knobs.region_count();
        let is_remote = knobs
            .regions
            .is_some_and(|regions| self.rng.per_mille(regions.remote_per_mille));
        let region = if is_remote { knobs.next_region(home) } else { home };
        if self.world.oracle().lost_region == Some(region) {
            return knobs.next_region(region);
        }
        region
    }

    /// Writes in `region` with the context of the preceding get, which may have gone to another region.
    async fn write_in(
        &mut self,
        region: RegionIx,
        kind: OperationKind,
        context: Bytes,
        past: Seen,
    ) -> Option<()> {
        let is_cross_region = std::mem::replace(&mut self.region, region) != region && !past.is_empty();
        self.write(kind, context, past).await?;
        self.world.oracle().stats.cross_region_writes += u64::from(is_cross_region);
        Some(())
    }

    /// Chooses the key and the kind of the next operation.
    fn choose_operation(&mut self) -> OperationKind {
        use OperationKind::{Blind, CrdtUpdate, Delete, Expiring, Read, ReadModifyWrite};
        let knobs = &self.world.knobs;
        if self.client_index >= knobs.clients {
            self.key = knobs.keys + self.rng.index(knobs.other_keys);
            let is_crdt = self.world.oracle().keys.get(self.key).conflict != Conflict::Lww;
            let kinds = if is_crdt {
                [CrdtUpdate, CrdtUpdate, CrdtUpdate, Read]
            } else {
                [ReadModifyWrite, Blind, Delete, Read]
            };
            return kinds[self.rng.index(4)];
        }
        self.key = if self.rng.per_mille(knobs.hot_key_per_mille) {
            0
        } else {
            self.rng.index(knobs.keys)
        };
        let mix = knobs.mix;
        let weights = [
            (ReadModifyWrite, mix.read_modify_write),
            (Delete, mix.delete),
            (Blind, mix.blind),
            (Read, mix.read),
            (Expiring, mix.expiring),
        ];
        let pick = self.rng.below(weights.iter().map(|(_, weight)| weight).sum());
        let mut kinds = weights
            .into_iter()
            .flat_map(|(kind, weight)| std::iter::repeat_n(kind, weight as usize));
        kinds.nth(pick as usize).unwrap_or(Read)
    }

    /// Reads the current key. Returns the response and the dots that the client has actually observed.
    async fn read(&mut self) -> Option<(GetResponse, Seen)> {
        let key = self.key;
        let storage_key = self.world.oracle().keys.get(key).storage_key.clone();
        let get = GetRequest {
            bucket: storage_key.bucket().to_owned(),
            key: storage_key.key(),
            pr: self.primary_quorum(self.world.knobs.r),
            ..GetRequest::default()
        };
        self.failover = Failover::begin();
        for attempt in 1.. {
            let guaranteed = self.world.oracle().ledger.keys[key].guaranteed[self.region].clone();
            let response = match self.send(Request::Get(get.clone())).await {
                Some(Response::Get(response)) => response,
                Some(Response::Error(error)) if error.code == Code::NotFound as i32 => GetResponse {
                    context: error.not_found.unwrap_or_default().context,
                    ..GetResponse::default()
                },
                _ if self.should_retry(attempt).await => continue,
                _ => break,
            };
            let get_result = GetResult {
                writes: response
                    .versions
                    .iter()
                    .map(|version| parse_write_number(&version.value).unwrap_or(u32::MAX))
                    .collect(),
                typed: response.typed.clone().and_then(operations::from_proto),
                context: self.decode_context(&response.context),
                is_sloppy: response
                    .info
                    .as_ref()
                    .is_some_and(|info| info.fallbacks_counted > 0),
            };
            tracing::debug!("c{} reads key {key}: {get_result:?}", self.client_index);
            let oracle = &mut self.world.oracle();
            oracle.stats.reads += 1;
            self.was_read_sloppy = get_result.is_sloppy;
            if let Some((own_write, must_not_hide)) = &self.last_write {
                responses::check_own_write_not_hidden(oracle, key, &get_result, *own_write, must_not_hide);
            }
            return Some((
                response,
                responses::check_get(oracle, key, &get_result, &guaranteed),
            ));
        }
        None
    }

    async fn write(&mut self, kind: OperationKind, context: Bytes, past: Seen) -> Option<()> {
        let (key, began_ms) = (self.key, host::now_ms());
        let (number, must_not_hide) = self.begin_write(kind, past);
        let mut unknown_since_ms = None;
        let mut status = WriteStatus::Unknown;
        self.failover = Failover::begin();
        for attempt in 1.. {
            let sent_ms = host::now_ms();
            let request = self.build_request(number, attempt, &context, unknown_since_ms);
            let can_hedge = matches!(&request, Request::Put(put) if put.attempt.is_some()) && attempt == 1;
            let response = if self.world.knobs.hedges && can_hedge {
                let write = hedging::send(&self.world, &mut self.rng, self.region, key, request).await;
                unknown_since_ms = write.has_hedge().then_some(sent_ms);
                write.into_response()
            } else {
                self.send(request).await
            };
            let (context, outcome, info) = match response {
                Some(Response::Put(reply)) => (reply.context, reply.outcome, reply.info),
                Some(Response::Delete(reply)) => (reply.context, reply.outcome, reply.info),
                Some(Response::Update(reply)) => (reply.context, reply.outcome, reply.info),
                other => {
                    if !self.was_not_applied(other) {
                        unknown_since_ms.get_or_insert(sent_ms);
                    }
                    if self.should_retry(attempt).await {
                        continue;
                    }
                    status = if unknown_since_ms.is_some() {
                        WriteStatus::Unknown
                    } else {
                        WriteStatus::NotApplied
                    };
                    break;
                }
            };
            let (outcome, info, context) = (outcome?, info?, self.decode_context(&context));
            tracing::debug!(
                "c{} write {number} of key {key}: coordinator {}, {outcome:?}",
                self.client_index,
                info.coordinator
            );
            let oracle = &mut self.world.oracle();
            oracle.stats.acked += 1;
            oracle.stats.deletes += u64::from(kind == OperationKind::Delete);
            oracle.stats.sloppy += u64::from(outcome.fallbacks_counted > 0);
            responses::check_acknowledgement(
                oracle,
                number,
                parse_node_index(&info.coordinator)?,
                &outcome,
                &context,
                info.quorum?.w,
            );
            status = WriteStatus::Acked;
            break;
        }
        if self.world.phase.get() == RunPhase::Safety {
            self.world
                .put_latencies_ms
                .borrow_mut()
                .push(host::now_ms() - began_ms);
        }
        let ledger = &mut self.world.oracle().ledger;
        ledger.writes[number as usize].status = status;
        ledger.keys[key].extra_siblings +=
            u64::from(unknown_since_ms.is_some() && kind != OperationKind::Blind);
        (status == WriteStatus::Acked)
            .then(|| self.last_write = must_not_hide.map(|must_not_hide| (number, must_not_hide)))
    }

    /// Enters a write into the ledger. In an `lww` bucket, also returns the dots that must not hide the
    /// write.
    fn begin_write(&mut self, kind: OperationKind, past: Seen) -> (u32, Option<Seen>) {
        let (key, oracle) = (self.key, &mut self.world.oracle());
        let number = oracle.ledger.writes.len() as u32;
        let conflict = oracle.keys.get(key).conflict;
        let generate =
            |data_type| operations::random_operation(&mut self.rng, data_type, number, !past.is_empty());
        let operation = conflict.data_type().map(generate);
        let has_value = !matches!(kind, OperationKind::CrdtUpdate | OperationKind::Delete);
        oracle.ledger.keys[key].extra_siblings += u64::from(kind == OperationKind::Blind);
        oracle.ledger.begin(LedgerWrite {
            key,
            region: self.region,
            value: has_value.then(|| Bytes::copy_from_slice(&number.to_be_bytes())),
            operation,
            has_sloppy_past: self.was_read_sloppy,
            past,
            dots: Vec::new(),
            status: WriteStatus::InProgress,
            has_op_id: self.rng.per_mille(800) || self.world.knobs.is_within_fault_model,
            expires: kind == OperationKind::Expiring,
        });
        let dots_that_must_lose = || match kind {
            // A delete with a context keeps the writes that its client has not seen.
            OperationKind::Delete => oracle.ledger.write(number).past.clone(),
            _ => oracle.ledger.keys[key].synced_by_all(&oracle.primaries(self.region, key)),
        };
        (number, (conflict == Conflict::Lww).then(dots_that_must_lose))
    }

    fn build_request(
        &mut self,
        number: u32,
        attempt: u32,
        context: &Bytes,
        unknown_since_ms: Option<u64>,
    ) -> Request {
        let oracle = self.world.oracle();
        let (write, storage_key) = (
            oracle.ledger.write(number),
            &oracle.keys.get(self.key).storage_key,
        );
        // The oracle identifies a delete or an update by its operation id. To simulate a write without an id,
        // use a different id for each attempt.
        let id = [number, if write.has_op_id { 0 } else { attempt }, 0, 1].map(u32::to_be_bytes);
        let op_id = Bytes::copy_from_slice(id.as_flattened());
        let (bucket, key, context) = (
            storage_key.bucket().to_owned(),
            storage_key.key(),
            context.clone(),
        );
        let pw = self.primary_quorum(self.world.knobs.w);
        let attempt = attempt_field(&self.world.knobs, unknown_since_ms).filter(|_| write.has_op_id);
        match (&write.value, &write.operation) {
            (Some(value), _) => Request::Put(PutRequest {
                value: value.clone(),
                op_id: if write.has_op_id { op_id } else { Bytes::new() },
                ttl_ms: if write.expires {
                    self.rng.between(500, 5000)
                } else {
                    0
                },
                bucket,
                key,
                context,
                pw,
                attempt,
                ..PutRequest::default()
            }),
            (None, Some(operation)) => Request::Update(UpdateRequest {
                operation: Some(operations::to_proto(operation)),
                bucket,
                key,
                context,
                op_id,
                pw,
                attempt,
                ..UpdateRequest::default()
            }),
            (None, None) => Request::Delete(DeleteRequest {
                bucket,
                key,
                context,
                op_id,
                pw,
                attempt,
                ..DeleteRequest::default()
            }),
        }
    }

    /// Returns the `pr` or `pw` of a request. A majority is sent as the `Quorum` level instead of a count, so
    /// that it follows changes to the bucket's N.
    fn primary_quorum(&self, quorum: u32) -> Option<Replicas> {
        let knobs = &self.world.knobs;
        let is_majority = quorum == knobs.n / 2 + 1;
        let amount = if is_majority {
            Amount::Level(Level::Quorum.into())
        } else {
            Amount::Count(quorum)
        };
        knobs.strict.then_some(Replicas { amount: Some(amount) })
    }

    /// Returns true if the response proves that the write was not applied. Also counts partial writes and
    /// rejections at the sibling limit.
    fn was_not_applied(&self, response: Option<Response>) -> bool {
        let Some(Response::Error(error)) = response else {
            return false;
        };
        if error.reason == "TOO_MANY_SIBLINGS" {
            let stats = &mut self.world.oracle().stats;
            stats.sibling_limit_rejections += 1;
            stats.sibling_limit_keys |= 1 << (self.key % 64);
        }
        let state = error.outcome.map(|outcome| outcome.state());
        self.world.oracle().stats.partial += u64::from(state == Some(State::Partial));
        state == Some(State::NotApplied)
    }

    fn decode_context(&self, context: &Bytes) -> Seen {
        decode_context(&self.world.oracle(), self.key, context)
    }

    /// Returns true if the client should retry. Also checks the liveness part of I15: while a minority is
    /// broken, requests to the other nodes succeed.
    async fn should_retry(&mut self, attempt: u32) -> bool {
        let is_at_sibling_limit = self.world.oracle().stats.sibling_limit_keys >> (self.key % 64) & 1 == 1;
        if self.world.knobs.is_within_fault_model && !is_at_sibling_limit {
            return (self.failover)
                .should_retry(&self.world, self.key, CALL_MS_MAX)
                .await;
        }
        let deadline_ms = self
            .must_succeed_by_ms
            .filter(|_| self.world.phase.get() == RunPhase::Liveness && !is_at_sibling_limit);
        let Some(deadline_ms) = deadline_ms else {
            return attempt < ATTEMPTS_MAX && self.rng.coin();
        };
        if host::now_ms() > deadline_ms {
            let message = format!(
                "client {} timed out on key {} although only a minority of nodes is faulty",
                self.client_index, self.key
            );
            self.world.oracle().report_violation("I15", message);
            return false;
        }
        host::sleep(50).await;
        true
    }

    /// Sends a request to a random node, usually a primary.
    async fn send(&mut self, request: Request) -> Option<Response> {
        let (world, key) = (&self.world, self.key);
        // The region's successor has no bucket policies yet.
        (world.oracle().lost_region != Some(self.region)).then_some(())?;
        let node = self.failover.choose_node(world, &mut self.rng, self.region, key);
        let (timeout_ms, wait_ms) = (world.knobs.timeout_ms, response_wait_ms(&world.knobs));
        // If the node was powered off, the stream may still be waiting for a SYN retransmission.
        let since_ms = host::now_ms().saturating_sub(host::net::SYN_RETRANSMIT_MS);
        let was_dead = responses::is_aware_of_own_death(&world.oracle(), node);
        let response = world.streams.send(node, request, timeout_ms, wait_ms).await;
        match &response {
            Ok(Response::Get(_)) if was_dead && responses::is_aware_of_own_death(&world.oracle(), node) => {
                let message = format!("n{node} served a get after learning that it was declared dead");
                world.oracle().report_violation("I19", message);
            }
            Ok(Response::Error(error)) => {
                tracing::debug!(
                    "c{}: request to n{node} for key {key} failed: {}",
                    self.client_index,
                    error.message
                );
            }
            // I11: a running node responds by the request's deadline. Paper: §2.2 (latency SLAs).
            Err(NoResponse::TimedOut) if world.has_run_since(node, since_ms) => {
                world.oracle().report_violation(
                    "I11",
                    format!("n{node} did not respond to a request for key {key} by its deadline"),
                );
            }
            Err(error) => tracing::debug!(
                "c{}: request to n{node} for key {key} failed: {error:?}",
                self.client_index
            ),
            Ok(_) => {}
        }
        response.ok()
    }
}
