//! Client-coordinated reads: runs the core's `GetCoordinator` over `ReplicaGet`. Paper: §6.4.
//!
//! The client hands a read over to a node if the ring or the bucket's rules have changed, if too few replicas
//! respond to this client, or if the bucket requires it. The client performs no read repair, because only
//! nodes write to replicas.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use dynamo_core::{
    coordinator::{
        Candidate, Candidates, FailureKind, GetCoordinator, GetEffect, GetEvent, GetOutcome, GetResult,
        ReadRepair, ReplicaFailure, ReplicaRead,
    },
    membership::PeerLatency,
    quorum::{Quorum, QuorumOverrides, ReplicaCount},
    types::{KeyHash, MemberId},
    version::{self, KeyState, Sibling},
};
use dynamo_proto::v1;
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{Instant, sleep_until};
use tonic::Code;

use crate::{
    call::{ATTEMPT_TIME_MIN, Shared},
    error::{Detail, Error, Outcome},
    hedge::Stopwatch,
    nodes::Node,
    operation::{Kind, Operation},
    routing::Routes,
    status::{AttemptFailure, Origin},
    types::{Context, Found, Info, ReadOptions, Value},
};

/// The reason why a node must coordinate a read instead of the client.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum HandOver {
    #[error("no ring is known")]
    NoRing,
    #[error("the bucket's read rules are unknown")]
    RulesUnknown,
    #[error(
        "the bucket holds CRDTs or uses blocking read repair, so a node coordinates the read instead of the \
         client"
    )]
    NodesOnly,
    #[error(
        "the quorum is invalid for the replication factor, so a node coordinates the read instead of the \
         client"
    )]
    Quorum,
    #[error("a replica uses a newer ring")]
    NewerRing,
    #[error("a replica has a newer bucket policy than the client, so a node coordinates the read instead")]
    NewerRules,
    #[error("a replica refused the read with {0:?}, so a node coordinates the read instead of the client")]
    Refused(Code),
    #[error("{got} of {needed} replicas responded")]
    TooFew { needed: u32, got: u32 },
}

/// A replica's response, with its member id and whether it is a fallback node.
type ReplicaResponse = (MemberId, bool, Result<v1::ReplicaGetResponse, AttemptFailure>);

/// The state of one read that the client coordinates itself, by reading from the key's replicas.
struct CoordinatedRead<'a> {
    shared: &'a Shared,
    routes: Arc<Routes>,
    request: &'a v1::GetRequest,
    hash: KeyHash,
    rules: v1::ReadRules,
    quorum: Quorum,
    deadline_at: Instant,
    wall_ms: u64,
}

/// Statistics that are reported with a read's result.
#[derive(Default)]
struct ReadStats {
    requests: u32,
    fastest: Option<MemberId>,
}

/// Reads a key from its replicas. Returns `None` if a node must coordinate the read.
pub(crate) async fn get(
    shared: &Shared,
    request: &v1::GetRequest,
    options: &ReadOptions,
    deadline_at: Instant,
) -> Option<Result<Found, Error>> {
    shared.check_expiry.wait_if_expired(deadline_at).await;
    let result = match CoordinatedRead::new(shared, request, options, deadline_at).await {
        Ok(read) => read.run().await,
        Err(why) => Err(why),
    };
    shared.cache.coordinated(result.is_ok());
    if let Err(why) = &result {
        tracing::debug!(%why, "read is handed over to a node");
    }
    result.ok()
}

impl<'a> CoordinatedRead<'a> {
    async fn new(
        shared: &'a Shared,
        request: &'a v1::GetRequest,
        options: &ReadOptions,
        deadline_at: Instant,
    ) -> Result<Self, HandOver> {
        let hash = KeyHash::of(&request.bucket, &request.key);
        // Fetch the rules again if this client has seen a newer policy version.
        let is_current = |rules: &v1::ReadRules| rules.nodes_only || rules.version >= request.bucket_version;
        let rules = match shared.cache.rules(&request.bucket).filter(is_current) {
            Some(rules) => rules,
            None => fetch_rules(shared, request, hash, deadline_at).await?,
        };
        if rules.nodes_only {
            return Err(HandOver::NodesOnly);
        }
        let routes = shared.router.routes().ok_or(HandOver::NoRing)?;
        let quorum = quorum(&rules, options)?;
        if quorum.n > routes.placement.ring().factor() {
            return Err(HandOver::Quorum);
        }
        let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        Ok(Self {
            shared,
            routes,
            request,
            hash,
            rules,
            quorum,
            deadline_at,
            wall_ms: since_epoch.unwrap_or_default().as_millis() as u64,
        })
    }

    /// Reads from the replicas until the coordinator state machine has a result, then drops the requests in
    /// flight. The outer error means that a node must coordinate the read; the inner result is for the
    /// caller.
    async fn run(&self) -> Result<Result<Found, Error>, HandOver> {
        let candidates = candidates(&self.routes, self.hash, self.quorum.n);
        let mut machine = GetCoordinator::new(self.quorum, ReadRepair::Off, candidates, self.wall_ms);
        let mut reads = FuturesUnordered::new();
        let mut effects = Vec::new();
        let mut stats = ReadStats::default();
        let late_at = Instant::now() + self.defer_extra_replicas(&mut machine);
        machine.step(GetEvent::Start, &mut effects);
        loop {
            for effect in effects.drain(..) {
                match effect {
                    GetEffect::Read { member, fallback } => {
                        stats.requests += 1;
                        reads.push(self.read_replica(member, fallback));
                    }
                    GetEffect::Recheck { member } => {
                        stats.requests += 1;
                        reads.push(self.read_replica(member, false));
                    }
                    GetEffect::Reply(outcome) => return self.reply(outcome, stats),
                    GetEffect::Repair { .. } | GetEffect::Skipped { .. } => {}
                }
            }
            let event = tokio::select! {
                Some(response) = reads.next() => self.on_replica_result(response, &mut stats)?,
                () = sleep_until(late_at), if machine.has_deferred_reads() => GetEvent::HedgeDelayElapsed,
                () = sleep_until(self.deadline_at) => GetEvent::DeadlineReached,
            };
            machine.step(event, &mut effects);
        }
    }

    /// Restricts the read to as few primaries as the quorum needs. Returns their p95 latency, after which
    /// the other primaries are contacted.
    fn defer_extra_replicas(&self, machine: &mut GetCoordinator) -> Duration {
        if self.shared.cache.should_sample() {
            return Duration::ZERO;
        }
        let late_us = machine.enable_hedging(None, |member| {
            let p95 = self.routes.node_of(member)?.latencies.hedge_delay()?;
            let p95_us = p95.as_micros() as u64;
            Some(PeerLatency {
                mean_us: p95_us,
                late_us: p95_us,
                is_late: false,
            })
        });
        Duration::from_micros(late_us.unwrap_or_default())
    }

    async fn read_replica(&self, member: MemberId, fallback: bool) -> ReplicaResponse {
        let Some(node) = self.routes.node_of(&member) else {
            let message = "the member's address is unknown".to_owned();
            let failed = AttemptFailure::local(Origin::Connect, Code::Unavailable, message);
            return (member, fallback, Err(failed));
        };
        let mut message = replica_request(
            self.request,
            self.routes.placement.ring().epoch(),
            member.to_string(),
        );
        // A replica with an older policy would not fetch the writes that this read's quorum can miss.
        message.bucket_version = message.bucket_version.max(self.rules.version);
        let full_timeout = self.shared.settings.attempt_timeout;
        let attempt_timeout = self
            .deadline_at
            .saturating_duration_since(Instant::now())
            .min(full_timeout);
        let stub = self.shared.router.nodes.stub(node);
        let request = stub.replica_get(message, attempt_timeout);
        // A replica whose request is cancelled in favour of faster ones must be recorded as slow.
        let stopwatch = Stopwatch::start(&node.latencies);
        let response = self
            .shared
            .attempt(node, attempt_timeout, full_timeout, request)
            .await;
        match &response {
            Err(failed) if failed.origin != Origin::TimedOut => stopwatch.discard(),
            _ => stopwatch.stop(),
        }
        (member, fallback, response)
    }

    fn on_replica_result(
        &self,
        (member, fallback, response): ReplicaResponse,
        stats: &mut ReadStats,
    ) -> Result<GetEvent, HandOver> {
        let result = match response {
            Ok(reply) => self.decode_response(&member, fallback, reply)?,
            Err(failed) => {
                if failed.code == Code::FailedPrecondition {
                    // The replica may have rejected the request because its ring is newer.
                    self.shared.refresh_soon();
                }
                Err(classify_failure(&failed)?)
            }
        };
        if result.as_ref().is_ok_and(|read| !read.suspect) && !fallback && stats.fastest.is_none() {
            self.shared.cache.set_fastest(self.hash, member.clone());
            stats.fastest = Some(member.clone());
        }
        Ok(GetEvent::ReplicaDone { member, result })
    }

    fn decode_response(
        &self,
        member: &MemberId,
        fallback: bool,
        reply: v1::ReplicaGetResponse,
    ) -> Result<Result<ReplicaRead, ReplicaFailure>, HandOver> {
        self.shared.observe_epoch(reply.ring_epoch);
        if reply.ring_epoch > self.routes.placement.ring().epoch() {
            return Err(HandOver::NewerRing);
        }
        if let Some(rules) = &reply.rules {
            self.shared.cache.cache_rules(&self.request.bucket, rules);
            self.shared
                .cache
                .observe_policy_version(&self.request.bucket, rules.version);
            if rules.version > self.rules.version {
                return Err(HandOver::NewerRules);
            }
        }
        if !fallback && !reply.primary {
            // In the replica's older ring it is not a primary of the key, so its response does not count.
            return Ok(Err(failed(FailureKind::StaleEpoch)));
        }
        let state = match reply.state.map(KeyState::decode).transpose() {
            Ok(state) => state,
            Err(error) => {
                tracing::warn!(
                    %member,
                    %error,
                    "cannot decode the record that a replica returned; its response does not count towards \
                     the read quorum"
                );
                return Ok(Err(failed(FailureKind::Storage)));
            }
        };
        Ok(Ok(ReplicaRead {
            state,
            suspect: reply.suspect,
        }))
    }

    fn reply(&self, outcome: GetOutcome, stats: ReadStats) -> Result<Result<Found, Error>, HandOver> {
        let counts = (outcome.acks, outcome.fallbacks_counted);
        match outcome.result {
            GetResult::Found(state) => Ok(self.found(&state, counts, stats)),
            GetResult::Absent(state) => Ok(Err(Error::NotFound {
                context: state.map_or_else(Context::none, |state| self.absent_context(&state)),
            })),
            GetResult::Unavailable {
                needed,
                got,
                timed_out: is_timed_out,
                ..
            } => {
                // The last replica requests time out at the deadline itself.
                let remaining = self.deadline_at.saturating_duration_since(Instant::now());
                if is_timed_out || remaining < ATTEMPT_TIME_MIN {
                    return Ok(Err(timed_out(needed, got, stats.requests)));
                }
                Err(HandOver::TooFew { needed, got })
            }
        }
    }

    fn found(
        &self,
        state: &KeyState,
        (acks, fallbacks_counted): (u32, u32),
        stats: ReadStats,
    ) -> Result<Found, Error> {
        let last_write_wins = self.rules.last_write_wins;
        let live = if last_write_wins {
            Vec::from_iter(state.lww_winner(self.wall_ms))
        } else {
            state.live(self.wall_ms)
        };
        if live.is_empty() {
            // A delete was the last write.
            let context = self.absent_context(state);
            return Err(Error::NotFound { context });
        }
        let quorum = self.quorum;
        Ok(Found {
            versions: live
                .into_iter()
                .filter_map(|(_, sibling)| value(sibling))
                .collect(),
            typed: None,
            context: self.context(state),
            deleted_concurrently: state.has_tombstone(),
            info: Info {
                ring_epoch: self.routes.placement.ring().epoch(),
                coordinator: String::new(),
                hops: 0,
                acks,
                fallbacks_counted,
                fastest: stats.fastest.map_or_default(|member| member.to_string()),
                quorum: [
                    quorum.n,
                    quorum.r,
                    quorum.w,
                    quorum.pr,
                    quorum.pw,
                    quorum.dw,
                    quorum.zones,
                ],
            },
        })
    }

    /// Returns the causal context of a key's merged state, encoded exactly as a coordinating node would.
    fn context(&self, state: &KeyState) -> Context {
        let seen = state.context_seen();
        let cluster = self.routes.placement.ring().cluster_id();
        Context::from_bytes(version::Context { seen }.encode(cluster, self.hash))
    }

    /// Returns the context of a read that found no value.
    fn absent_context(&self, state: &KeyState) -> Context {
        let seen = state.context_seen();
        let cluster = self.routes.placement.ring().cluster_id();
        Context::from_bytes(version::Context { seen }.encode_absent(cluster, self.hash))
    }
}

/// Fetches the bucket's read rules from one replica, and caches them.
async fn fetch_rules(
    shared: &Shared,
    request: &v1::GetRequest,
    hash: KeyHash,
    deadline_at: Instant,
) -> Result<v1::ReadRules, HandOver> {
    // Use half of the time, so that the get itself can report why no node responds.
    let operation = Operation {
        hash: Some(hash),
        kind: Kind::Read,
        bytes: 0,
        deadline: deadline_at.saturating_duration_since(Instant::now()) / 2,
    };
    let message = replica_request(request, shared.router.epoch(), String::new());
    let reply = shared.call(operation, |stub, attempt_timeout| {
        stub.replica_get(message.clone(), attempt_timeout)
    });
    let rules = match Box::pin(reply).await {
        Ok(reply) => reply.rules,
        // The client may not read replicas directly, so a node must coordinate.
        Err(Error::Refused { .. }) => None,
        Err(_) => return Err(HandOver::RulesUnknown),
    };
    // This placeholder is dropped at the next ring refresh.
    let rules = rules.unwrap_or_else(|| v1::ReadRules {
        nodes_only: true,
        ..v1::ReadRules::default()
    });
    shared.cache.cache_rules(&request.bucket, &rules);
    Ok(rules)
}

fn replica_request(request: &v1::GetRequest, ring_epoch: u64, member_id: String) -> v1::ReplicaGetRequest {
    v1::ReplicaGetRequest {
        bucket: request.bucket.clone(),
        key: request.key.clone(),
        ring_epoch,
        member_id,
        bucket_version: request.bucket_version,
    }
}

/// Returns the bucket's quorum with the request's overrides.
fn quorum(rules: &v1::ReadRules, options: &ReadOptions) -> Result<Quorum, HandOver> {
    let defaults = rules.quorum.unwrap_or_default();
    let overrides = QuorumOverrides {
        r: options.r.map(crate::Replicas::count),
        pr: Some(
            options
                .pr
                .map_or(ReplicaCount::Count(defaults.pr), crate::Replicas::count),
        ),
        ..QuorumOverrides::default()
    };
    Quorum::new(defaults.replicas, defaults.r, defaults.w)
        .and_then(|quorum| quorum.with_overrides(&overrides))
        .map_err(|_| HandOver::Quorum)
}

/// Returns the preference list, with the primaries in the client's zone first.
fn candidates(routes: &Routes, hash: KeyHash, n: u32) -> Candidates {
    let ring = routes.placement.ring();
    let mut list = ring.preference_list_for(ring.partition_of(hash), n);
    list.primaries.sort_by_key(|index| !routes.in_own_zone[*index]);
    let candidate = |index: usize| {
        let member = &ring.members()[index];
        let reachable = |node: &Arc<Node>| !node.is_down();
        Candidate {
            member: member.id.clone(),
            zone: member.zone.clone(),
            reachable: routes.members[index].as_ref().is_some_and(reachable),
        }
    };
    Candidates {
        primaries: list.primaries.into_iter().map(candidate).collect(),
        fallbacks: list.fallbacks.into_iter().map(candidate).collect(),
        partners: Vec::new(),
    }
}

fn value(sibling: &Sibling) -> Option<Value> {
    Some(Value {
        value: Bytes::clone(sibling.value()?),
        written_at_ms: sibling.stamp.ms(),
        expires_at_ms: sibling.expires_at_ms,
    })
}

/// Classifies a failed replica request of a client-coordinated read. If the replica rejected the request,
/// returns `HandOver`, so that a node repeats the read and reports the cause.
fn classify_failure(failed: &AttemptFailure) -> Result<ReplicaFailure, HandOver> {
    let kind = match (failed.origin, failed.code) {
        (Origin::TimedOut, _) | (_, Code::DeadlineExceeded | Code::Cancelled) => FailureKind::TimedOut,
        (Origin::Connect | Origin::Unsent | Origin::Transport, _) | (_, Code::Unavailable) => {
            FailureKind::Unreachable
        }
        (_, Code::ResourceExhausted) => FailureKind::Overloaded,
        (_, Code::Internal | Code::DataLoss | Code::Unknown) => FailureKind::Storage,
        (_, code) => return Err(HandOver::Refused(code)),
    };
    Ok(ReplicaFailure {
        sent: !matches!(failed.origin, Origin::Connect | Origin::Unsent),
        kind,
    })
}

fn failed(kind: FailureKind) -> ReplicaFailure {
    ReplicaFailure { sent: true, kind }
}

fn timed_out(needed: u32, got: u32, requests: u32) -> Error {
    let detail = Detail {
        code: Code::DeadlineExceeded,
        reason: "READ_TIMED_OUT".to_owned(),
        message: format!("the read timed out: {got} of {needed} replicas responded in time"),
        node: "its replicas".to_owned(),
        attempts: requests,
    };
    Error::DeadlineExceeded {
        outcome: Outcome::NotApplied,
        detail: Box::new(detail),
    }
}

#[cfg(test)]
mod tests {
    use dynamo_core::{
        ring::{Member, Ring},
        types::{ClusterId, Zone},
    };

    use super::*;
    use crate::{config::Builder, routing::Router};

    /// Six members in the zones a, b, c, a, b, c.
    fn routes(zone: Option<&str>) -> (Router, Arc<Routes>) {
        let members = (0..6).map(|index| Member {
            id: MemberId::new(format!("n{index}")).unwrap(),
            zone: Zone::new(["a", "b", "c"][index % 3]).unwrap(),
            weight: 1,
        });
        let ring = Ring::bootstrap(ClusterId([7; 16]), members.collect(), 32, 3).unwrap();
        let members = ring
            .members()
            .iter()
            .enumerate()
            .map(|(index, member)| v1::RingMember {
                member_id: member.id.to_string(),
                zone: member.zone.to_string(),
                weight: 1,
                client_address: format!("127.0.0.1:{}", index + 1),
                ip_address: String::new(),
            });
        let wire = v1::Ring {
            cluster_id: Bytes::copy_from_slice(&ring.cluster_id().0),
            epoch: ring.epoch(),
            hash: ring.hash(),
            factor: ring.factor(),
            members: members.collect(),
            owners: ring.owners().iter().map(|owner| u32::from(*owner)).collect(),
        };
        let endpoints = ["127.0.0.1:1".to_owned()];
        let router = Router::new(Builder::default().settings, &endpoints, zone.map(str::to_owned)).unwrap();
        router.adopt(wire).unwrap();
        let routes = router.routes().unwrap();
        (router, routes)
    }

    #[tokio::test]
    async fn local_zone_primaries_come_first_and_all_are_candidates() {
        let ((_a, anywhere), (_b, in_b)) = (routes(None), routes(Some("b")));
        for hash in (0..64u64).map(|index| KeyHash(index << 58)) {
            let usual = candidates(&anywhere, hash, 3);
            let local = candidates(&in_b, hash, 3);
            assert_eq!(local.primaries[0].zone.as_str(), "b");
            let mut expected = usual.primaries.clone();
            expected.sort_by_key(|candidate| candidate.zone.as_str() != "b");
            assert_eq!((local.primaries, local.fallbacks), (expected, usual.fallbacks));
        }
    }

    #[tokio::test]
    async fn nodes_marked_down_are_unreachable() {
        let (router, routes) = routes(None);
        let down = MemberId::new("n4").unwrap();
        let node = routes.node_of(&down).unwrap();
        router.nodes.mark_down(node, Instant::now(), "refused");
        let all = candidates(&routes, KeyHash(0), 3);
        let mut all = all.primaries.into_iter().chain(all.fallbacks);
        assert!(all.all(|candidate| candidate.reachable == (candidate.member != down)));
    }

    #[test]
    fn rejection_is_not_a_replica_failure() {
        let classify = |code| classify_failure(&AttemptFailure::local(Origin::Node, code, String::new()));
        assert_eq!(
            classify(Code::Unimplemented),
            Err(HandOver::Refused(Code::Unimplemented))
        );
        assert_eq!(
            classify(Code::ResourceExhausted).unwrap().kind,
            FailureKind::Overloaded
        );
        let refused = AttemptFailure::local(Origin::Connect, Code::Unavailable, String::new());
        assert!(!classify_failure(&refused).unwrap().sent);
    }
}
