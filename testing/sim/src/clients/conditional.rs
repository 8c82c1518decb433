//! Simulated clients of the keys that are written only conditionally. They create, replace, delete and read
//! keys, and record what they observe in each key's [history](crate::register).
//!
//! They also send ordinary gets, whose read repair spreads proposals that have not been chosen, and whose
//! contexts may name such proposals.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use dynamo_proto::v1::key_value_client::KeyValueClient;
use dynamo_proto::v1::{
    DeleteIfRequest, DeleteRequest, GetRequest, GetResponse, PutIfRequest, PutRequest, ResponseInfo,
    delete_if_response, put_if_response, request::Request, response::Response,
};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use super::failover::{CALL_MS_MAX, Failover};
use super::{ATTEMPTS_MAX, attempt_field, hedging, parse_write_number, response_wait_ms};
use crate::NodeIx;
use crate::host::{self, net};
use crate::invariants::conditional::{is_guaranteed, lacks_voters};
use crate::keys::{KeyIx, KeyModel};
use crate::oracle::computer;
use crate::register::{ConditionalOutcome, RegisterValue, Tick};
use crate::rng::Rng;
use crate::world::{LIVENESS_GRACE_MS, RunPhase, World};

/// I30: while at most a minority of nodes is faulty and the network is not slow, an operation gets a definite
/// result within this time. If its key [lacks voters](lacks_voters), a prompt QUORUM_NOT_MET also counts.
const PROGRESS_TIMEOUT_MS: u64 = 4000;
const RETRY_PAUSE_MS: u64 = 50;

/// The condition of a write: a value that the client has seen, and the context that came with it.
#[derive(Clone, Default)]
struct Condition {
    value: RegisterValue,
    context: Bytes,
    /// The value comes from a linearizable operation, so the condition holds for as long as the key has it.
    is_exact: bool,
}

enum ConditionalCall {
    Get(GetRequest),
    GetLinearizable(GetRequest),
    PutIf(PutRequest),
    DeleteIf(DeleteRequest),
}

enum ConditionalReply {
    Written {
        context: Bytes,
        token: u64,
    },
    /// The result of a get, or of a failed condition.
    Current(GetResponse),
}

pub struct ConditionalClient {
    world: Rc<World>,
    client_index: usize,
    rng: Rng,
    connections: BTreeMap<NodeIx, KeyValueClient<Channel>>,
    /// The key of the current operation.
    key: KeyIx,
    /// The phase in which the current operation began, and its start time.
    began: (RunPhase, u64),
    failover: Failover,
    /// The latest attempt failed with QUORUM_NOT_MET, well before its deadline.
    has_failed_promptly: bool,
}

impl ConditionalClient {
    pub fn new(world: Rc<World>, client_index: usize) -> Self {
        Self {
            rng: Rng::new(world.knobs.seed, &format!("conditional client {client_index}")),
            world,
            client_index,
            connections: BTreeMap::new(),
            key: 0,
            began: (RunPhase::Safety, 0),
            failover: Failover::begin(),
            has_failed_promptly: false,
        }
    }

    /// Performs operations until the quiet phase begins.
    pub async fn run(mut self) {
        let keys = self.world.oracle().keys.with_model(KeyModel::Register);
        loop {
            host::sleep(1 + self.rng.exponential(self.world.knobs.think_ms)).await;
            if self.world.phase.get() == RunPhase::Quiet {
                Box::pin(self.write_key_without_voters()).await;
                return;
            }
            self.key = keys.start + self.rng.index(keys.len());
            Box::pin(self.visit_key()).await;
        }
    }

    /// Reads every key that has a history, so that the history also covers the key's final value.
    pub async fn read_all_keys(mut self) {
        let keys: Vec<KeyIx> = self.world.oracle().registers.keys().copied().collect();
        for key in keys {
            self.key = key;
            self.read_linearizable().await;
        }
    }

    /// Creates the key if it has no value. Returns `None` without a definite result.
    pub async fn create(mut self, key: KeyIx) -> Option<()> {
        self.key = key;
        self.write(Condition::default()).await.map(drop)
    }

    /// Writes a key that lacks voters, if there is one. The liveness phase is skipped while a store recovers, so
    /// I30 would otherwise rarely see such a write.
    async fn write_key_without_voters(&mut self) -> Option<()> {
        let mut keys = self.world.oracle().keys.with_model(KeyModel::Register);
        self.key = keys.find(|key| lacks_voters(&self.world.oracle(), *key))?;
        host::sleep(LIVENESS_GRACE_MS).await;
        let condition = self.read_linearizable().await?;
        self.write(condition).await.map(drop)
    }

    /// Obtains a condition, and sends writes that each build on the previous result.
    async fn visit_key(&mut self) -> Option<()> {
        let mut condition = match self.rng.index(8) {
            0 => Condition::default(),
            1 => self.read_eventual().await?,
            2..5 => return self.read_linearizable().await.map(drop),
            _ => self.read_linearizable().await?,
        };
        loop {
            condition = self.write(condition).await?;
            if !self.rng.per_mille(300) {
                return Some(());
            }
        }
    }

    async fn read_eventual(&mut self) -> Option<Condition> {
        let Ok(ConditionalReply::Current(response)) =
            self.send(ConditionalCall::Get(self.get_request())).await
        else {
            return None;
        };
        Some(Condition {
            value: self.parse_value(&response)?,
            context: response.context,
            is_exact: false,
        })
    }

    async fn read_linearizable(&mut self) -> Option<Condition> {
        self.begin_call();
        for attempt in 1.. {
            let began = self.world.oracle().register(self.key).tick();
            let call = ConditionalCall::GetLinearizable(self.get_request());
            if let Ok(ConditionalReply::Current(response)) = self.send(call).await {
                self.world.oracle().stats.linearizable_reads += 1;
                return self.record_read(began, response);
            }
            if !self.should_retry(attempt).await {
                break;
            }
        }
        None
    }

    /// Replaces, deletes or creates the key. Returns the key's value afterwards, if the client learns it.
    async fn write(&mut self, mut condition: Condition) -> Option<Condition> {
        self.begin_call();
        let is_delete = condition.value.is_some() && self.rng.per_mille(300);
        if condition.value.is_none() && self.rng.coin() {
            condition.context.clear();
        }
        let number = self
            .world
            .oracle()
            .register(self.key)
            .begin_write(condition.value, is_delete);
        let mut unknown_since_ms = None;
        for attempt in 1.. {
            let (sent_ms, began) = (host::now_ms(), self.world.oracle().register(self.key).tick());
            let call = self.write_request(number, &condition, unknown_since_ms);
            let reply = if self.world.knobs.hedges && attempt == 1 {
                Box::pin(self.send_hedged(call, &mut unknown_since_ms)).await
            } else {
                self.send(call).await
            };
            if !is_guaranteed(&mut self.world.oracle(), self.key) {
                return None;
            }
            match reply {
                Ok(ConditionalReply::Written { context, token }) => {
                    self.record_acknowledgement(number, token);
                    if !self.rng.per_mille(100) {
                        return Some(Condition {
                            value: (!is_delete).then_some(number),
                            context,
                            is_exact: true,
                        });
                    }
                    // Retry as if the response had been lost, after other clients may have changed the key.
                    host::sleep(self.rng.below(500)).await;
                    self.begin_call();
                    unknown_since_ms.get_or_insert(sent_ms);
                    continue;
                }
                Ok(ConditionalReply::Current(response)) => {
                    let current = self.record_read(began, response)?;
                    self.record_rejection(number, &condition, &current);
                    return Some(current);
                }
                Err(status) if is_not_applied(&status) => {}
                Err(_) => drop(unknown_since_ms.get_or_insert(sent_ms)),
            }
            if !self.should_retry(attempt).await {
                break;
            }
        }
        let oracle = &mut *self.world.oracle();
        let outcome = &mut oracle.register(self.key).writes[number as usize].outcome;
        if unknown_since_ms.is_none() {
            *outcome = ConditionalOutcome::NotApplied;
        } else if *outcome == ConditionalOutcome::Unknown {
            oracle.stats.conditional_unknown += 1;
        }
        None
    }

    /// I29: every acknowledgement of a write reports the same token.
    fn record_acknowledgement(&self, number: u32, token: u64) {
        let (key, oracle) = (self.key, &mut self.world.oracle());
        tracing::debug!(
            "k{} key {key}: write {number} has token {token}",
            self.client_index
        );
        let ConditionalOutcome::Applied { token: first, .. } = oracle.register(key).write(number).outcome
        else {
            oracle.stats.conditional_applied += 1;
            return oracle.register(key).acknowledge(number, token);
        };
        oracle.stats.conditional_replays += 1;
        if token != first {
            let message =
                format!("key {key}: write {number} took effect twice, with the tokens {first} and {token}");
            oracle.report_violation("I29", message);
        }
    }

    /// I27: a condition that holds does not fail. I29: the retry of an acknowledged write is not rejected.
    fn record_rejection(&self, number: u32, condition: &Condition, current: &Condition) {
        let (key, oracle) = (self.key, &mut self.world.oracle());
        tracing::debug!("k{} key {key}: write {number} is rejected", self.client_index);
        // A create can fail on an absent key: its context may predate the last delete, and a retry repeats
        // the verdict of an earlier attempt.
        if condition.is_exact && condition.value.is_some() && condition.value == current.value {
            let message = format!("key {key}: write {number} was rejected although its condition holds");
            oracle.report_violation("I27", message);
        }
        oracle.stats.conditional_rejected += 1;
        let outcome = &mut oracle.register(key).writes[number as usize].outcome;
        if *outcome == ConditionalOutcome::Unknown {
            *outcome = ConditionalOutcome::Rejected;
        } else {
            let message = format!("key {key}: write {number} was acknowledged, and its retry was rejected");
            oracle.report_violation("I29", message);
        }
    }

    fn record_read(&self, began: Tick, response: GetResponse) -> Option<Condition> {
        is_guaranteed(&mut self.world.oracle(), self.key).then_some(())?;
        let (value, token) = (
            self.parse_value(&response)?,
            fencing_token(response.info.as_ref()),
        );
        let (key, oracle) = (self.key, &mut self.world.oracle());
        tracing::debug!(
            "k{} key {key}: reads {value:?}, token {token}, from tick {began}",
            self.client_index
        );
        oracle.register(key).end_read(began, value, token);
        Some(Condition {
            value,
            context: response.context,
            is_exact: true,
        })
    }

    /// Returns the value in a response, unless the response is invalid. I27: the key never has siblings.
    fn parse_value(&self, response: &GetResponse) -> Option<RegisterValue> {
        let (key, oracle) = (self.key, &mut self.world.oracle());
        let number = match &response.versions[..] {
            [] => return Some(None),
            [version] => parse_write_number(&version.value),
            _ => None,
        };
        let number = number.filter(|number| (*number as usize) < oracle.register(key).writes.len());
        if number.is_none() && is_guaranteed(oracle, key) {
            oracle.report_violation("I27", format!("key {key} has the values {:?}", response.versions));
        }
        number.map(Some)
    }

    fn get_request(&self) -> GetRequest {
        let storage_key = self.world.oracle().keys.get(self.key).storage_key.clone();
        GetRequest {
            bucket: storage_key.bucket().to_owned(),
            key: storage_key.key(),
            absent_ok: true,
            ..GetRequest::default()
        }
    }

    fn write_request(
        &self,
        number: u32,
        condition: &Condition,
        unknown_since_ms: Option<u64>,
    ) -> ConditionalCall {
        let GetRequest { bucket, key, .. } = self.get_request();
        let op_id = [number, self.key as u32, 0, 2].map(u32::to_be_bytes);
        let (op_id, context) = (
            Bytes::copy_from_slice(op_id.as_flattened()),
            condition.context.clone(),
        );
        let attempt = attempt_field(&self.world.knobs, unknown_since_ms);
        let write = *self.world.oracle().register(self.key).write(number);
        tracing::debug!(
            "k{} key {}: sends write {number}, {write:?}",
            self.client_index,
            self.key
        );
        if write.is_delete {
            return ConditionalCall::DeleteIf(DeleteRequest {
                bucket,
                key,
                context,
                op_id,
                attempt,
                ..DeleteRequest::default()
            });
        }
        ConditionalCall::PutIf(PutRequest {
            value: Bytes::copy_from_slice(&number.to_be_bytes()),
            bucket,
            key,
            context,
            op_id,
            attempt,
            ..PutRequest::default()
        })
    }

    fn begin_call(&mut self) {
        self.began = (self.world.phase.get(), host::now_ms());
        self.failover = Failover::begin();
    }

    /// Returns true if the client should retry. Also checks I30.
    async fn should_retry(&mut self, attempt: u32) -> bool {
        if self.world.knobs.is_within_fault_model {
            return (self.failover)
                .should_retry(&self.world, self.key, CALL_MS_MAX)
                .await;
        }
        let (phase, began_ms) = self.began;
        let must_succeed = matches!(phase, RunPhase::Liveness | RunPhase::Quiet);
        let has_failed_promptly = std::mem::take(&mut self.has_failed_promptly);
        if !must_succeed || self.world.knobs.has_slow_network() {
            return attempt < ATTEMPTS_MAX && self.rng.per_mille(700);
        }
        if has_failed_promptly && lacks_voters(&self.world.oracle(), self.key) {
            self.world.oracle().stats.conditional_without_voters += 1;
            return false;
        }
        if host::now_ms() > began_ms + PROGRESS_TIMEOUT_MS {
            let message = format!(
                "conditional client {} timed out on key {} although at most a minority of nodes is faulty",
                self.client_index, self.key
            );
            self.world.oracle().report_violation("I30", message);
            return false;
        }
        host::sleep(RETRY_PAUSE_MS).await;
        true
    }

    /// Sends the first attempt of a write on a stream. Sets `unknown_since_ms` if it also sends a hedge.
    async fn send_hedged(
        &mut self,
        call: ConditionalCall,
        unknown_since_ms: &mut Option<u64>,
    ) -> Result<ConditionalReply, Status> {
        let request = match call {
            ConditionalCall::PutIf(put) => Request::PutIf(PutIfRequest { put: Some(put) }),
            ConditionalCall::DeleteIf(delete) => Request::DeleteIf(DeleteIfRequest { delete: Some(delete) }),
            read => return self.send(read).await,
        };
        let (region, sent_ms) = (self.world.oracle().home_region(self.key), host::now_ms());
        let write = hedging::send(&self.world, &mut self.rng, region, self.key, request).await;
        *unknown_since_ms = write.has_hedge().then_some(sent_ms);
        let reply = match write.into_response() {
            Some(Response::PutIf(response)) => response.result.map(ConditionalReply::from),
            Some(Response::DeleteIf(response)) => response.result.map(ConditionalReply::from),
            _ => None,
        };
        reply.ok_or_else(|| Status::unavailable("no attempt has succeeded"))
    }

    /// Sends a request to a random node. Also checks I11.
    async fn send(&mut self, call: ConditionalCall) -> Result<ConditionalReply, Status> {
        let (world, key) = (&self.world, self.key);
        let region = world.oracle().home_region(key);
        let node = self.failover.choose_node(world, &mut self.rng, region, key);
        let connect = || {
            let endpoint = Endpoint::from_static("http://node:7700");
            KeyValueClient::new(net::channel(computer(node), &endpoint))
        };
        let connection = self.connections.entry(node).or_insert_with(connect);
        let sent_ms = host::now_ms();
        let since_ms = sent_ms.saturating_sub(net::SYN_RETRANSMIT_MS);
        let response = Box::pin(call.send(connection, Duration::from_millis(world.knobs.timeout_ms)));
        let wait = Duration::from_millis(response_wait_ms(&world.knobs));
        let reply = tokio::time::timeout(wait, response).await.unwrap_or_else(|_| {
            if world.has_run_since(node, since_ms) {
                let message = format!("n{node} did not respond to a request for key {key} by its deadline");
                world.oracle().report_violation("I11", message);
            }
            Err(Status::deadline_exceeded("no response"))
        });
        self.has_failed_promptly = false;
        if let Err(status) = &reply {
            tracing::debug!(
                "k{} key {key}: request to n{node} failed: {}",
                self.client_index,
                status.message()
            );
            let reason = status.metadata().get("dynamo-reason");
            self.has_failed_promptly = reason.is_some_and(|reason| reason == "QUORUM_NOT_MET")
                && host::now_ms() - sent_ms < world.knobs.timeout_ms / 2;
            // A status without a reason comes from the transport, and the connection may be dead.
            if reason.is_none() {
                self.connections.remove(&node);
            }
        }
        reply
    }
}

impl ConditionalCall {
    async fn send(
        self,
        client: &mut KeyValueClient<Channel>,
        timeout: Duration,
    ) -> Result<ConditionalReply, Status> {
        use ConditionalReply::Current;
        let reply = match self {
            Self::Get(get) => Some(Current(client.get(timed(get, timeout)).await?.into_inner())),
            Self::GetLinearizable(get) => Some(Current(
                client.get_linearizable(timed(get, timeout)).await?.into_inner(),
            )),
            Self::PutIf(put) => {
                let response = client
                    .put_if(timed(PutIfRequest { put: Some(put) }, timeout))
                    .await?;
                response.into_inner().result.map(ConditionalReply::from)
            }
            Self::DeleteIf(delete) => {
                let request = DeleteIfRequest { delete: Some(delete) };
                let response = client.delete_if(timed(request, timeout)).await?;
                response.into_inner().result.map(ConditionalReply::from)
            }
        };
        reply.ok_or_else(|| Status::internal("the response has no result"))
    }
}

impl From<put_if_response::Result> for ConditionalReply {
    fn from(result: put_if_response::Result) -> Self {
        match result {
            put_if_response::Result::Written(reply) => Self::Written {
                token: fencing_token(reply.info.as_ref()),
                context: reply.context,
            },
            put_if_response::Result::There(current) => Self::Current(current),
        }
    }
}

impl From<delete_if_response::Result> for ConditionalReply {
    fn from(result: delete_if_response::Result) -> Self {
        match result {
            delete_if_response::Result::Written(reply) => Self::Written {
                token: fencing_token(reply.info.as_ref()),
                context: reply.context,
            },
            delete_if_response::Result::There(current) => Self::Current(current),
        }
    }
}

pub(super) fn timed<T>(message: T, timeout: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(timeout);
    request
}

fn fencing_token(info: Option<&ResponseInfo>) -> u64 {
    info.map_or(0, |info| info.fencing_token)
}

fn is_not_applied(status: &Status) -> bool {
    let outcome = status.metadata().get("dynamo-outcome");
    outcome.is_some_and(|outcome| outcome == "not_applied")
}
