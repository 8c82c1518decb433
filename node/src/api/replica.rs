//! Serves replica reads and writes from peers, which arrive on dedicated connections ([`dynamo_mux::link`]).

use std::{pin::pin, sync::Arc};

use dynamo_core::{
    conditional::Preempted,
    mutant,
    types::MemberId,
    version::{KeyState, Receipt, WriteId},
};
use dynamo_mux::{MuxService, PeerProtocol, StartedRequest, link};
use dynamo_proto::peer::{
    ReadRequest, ReadResponse, Refusal, ReplicaRequest, ReplicaRequests, ReplicaResponse, WriteRequest,
    WriteResponse, replica_request::Request as RequestKind, replica_response::Response as ResponseKind,
};
use dynamo_storage::records::RecordDigest;
use prost::Message as _;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::{
    api::Api,
    cluster::peer_check,
    failure::{Failure, Reason},
    messages::{
        convert,
        replica::{ballot_from_proto, decode_receipt, encode_receipt, summary_from_proto},
    },
    replica::{LocalReplica, ReadIfChanged, Searcher},
    security::{RemoteEnd, Requester},
    telemetry::traces,
};

/// The request handler of one peer connection.
struct ReplicaService {
    api: Arc<Api>,
    requester: Requester,
}

/// Serves one peer's connection until it ends or the node stops.
pub(crate) async fn serve(
    api: Arc<Api>,
    remote: Option<Arc<RemoteEnd>>,
    connection: impl AsyncRead + AsyncWrite + Send + 'static,
) {
    let (shutdown, terms) = (
        api.cluster.process.stopping().cancelled_owned(),
        api.cluster.peers.link_limits(),
    );
    let traffic = Arc::clone(api.cluster.peers.traffic());
    let requester = Requester::from_connection(remote);
    link::serve(
        ReplicaService { api, requester },
        connection,
        shutdown,
        terms,
        traffic,
    )
    .await;
}

impl MuxService for ReplicaService {
    type Protocol = PeerProtocol;

    fn start_requests(&self, message: ReplicaRequests) -> Vec<StartedRequest<ReplicaResponse>> {
        let header = message.header.as_ref();
        let api = &self.api;
        let authorization = api.security.check_peer(&self.requester);
        let is_early = authorization.is_ok()
            && message.requests.iter().any(is_primary_write)
            && peer_check::try_accept_early_write(&api.cluster, header);
        let admission = authorization.and_then(|()| {
            peer_check::check_data_request(&api.cluster, header, peer_check::RoutedBy::Sender)
        });
        let sender: Arc<str> = header.map_or("", |header| header.member_id.as_str()).into();
        let begin = |request: ReplicaRequest| {
            let admission = if is_early && is_primary_write(&request) {
                Ok(())
            } else {
                admission.clone()
            };
            let (api, sender) = (Arc::clone(api), Arc::clone(&sender));
            StartedRequest {
                bytes: request.encoded_len(),
                response: Box::pin(async move { serve_request(&api, &sender, admission, request).await }),
            }
        };
        message.requests.into_iter().map(begin).collect()
    }
}

/// Returns true if the request is a write to a primary, as opposed to a read, a hint or a vote.
fn is_primary_write(request: &ReplicaRequest) -> bool {
    matches!(&request.request, Some(RequestKind::Write(write)) if write.hint_for.is_empty() && write.round.is_none())
}

async fn serve_request(
    api: &Api,
    sender: &str,
    admission: Result<(), Failure>,
    request: ReplicaRequest,
) -> Option<ReplicaResponse> {
    if api.faults.should_drop_request(sender) {
        return None;
    }
    let handler = pin!(async {
        admission?;
        match request.request {
            Some(RequestKind::Read(body)) => read(&api.replica, &body).await.map(ResponseKind::Read),
            Some(RequestKind::Write(body)) => {
                // Boxed, so that it does not enlarge the future of a read.
                let write = Box::pin(write(&api.replica, sender, body));
                let response = write.await?;
                api.cluster.regions.on_replica_write(sender);
                Ok(ResponseKind::Write(response))
            }
            None => Err(Failure::invalid("a replica request must contain an operation")),
        }
    });
    let result = traces::in_server_span("replica", request.traceparent, handler, |result| {
        traces::SpanOutcome::of_reason(result.as_ref().err().map(|failure| failure.reason.name()))
    });
    let result = result.await;
    if api.faults.should_drop_reply(sender) {
        return None;
    }
    Some(ReplicaResponse {
        id: request.id,
        application_load: api.coordinator.queues.background.local_load().into(),
        response: Some(result.unwrap_or_else(|failure| {
            ResponseKind::Refusal(Refusal {
                reason: failure.reason.name().to_owned(),
                message: failure.message,
            })
        })),
    })
}

async fn read(replica: &Arc<LocalReplica>, request: &ReadRequest) -> Result<ReadResponse, Failure> {
    let key = convert::record_key(&request.bucket, &request.key)?;
    let is_misrouted = !request.fallback && !replica.cluster.serving_rings()?.is_primary(&key);
    mutant!("EmptyFallbackIsPrimary", let is_misrouted = false);
    mutant!("AddressIsIdentity", let is_misrouted = false);
    if is_misrouted {
        // This node may already have handed the record over to its new primaries.
        let message = format!(
            "replica read rejected: this node is no longer a primary of the key with hash {}",
            key.hash()
        );
        return Err(Failure::new(Reason::StaleRing, message));
    }
    let known = request.known.map(RecordDigest);
    let (ballot, write_id) = (
        request.ballot.map(ballot_from_proto),
        request.write_id.map(WriteId),
    );
    let mut response = ReadResponse::default();
    let read = if ballot.is_none() && write_id.is_none() {
        replica.read_if_changed(&key, known).await.map_err(|error| {
            let message = format!("key with hash {}: {error}", key.hash());
            Failure::new(Reason::CorruptRecord, message)
        })?
    } else {
        // Boxed, so that it does not enlarge the future of every other request.
        match Box::pin(replica.read_with_receipt(&key, known, ballot, write_id, Searcher::Peer)).await? {
            Ok((read, lookup)) => {
                response.receipt = encode_receipt(lookup.receipt);
                response.evicted_age_ms = lookup.evicted_age_ms;
                response.was_looked_up = lookup.was_looked_up;
                if let Some((id, retried)) = write_id.zip(lookup.retried) {
                    let dot = Some(retried.dot);
                    response.retried_receipt = encode_receipt(Some(Receipt { id, dot }));
                    response.retried_at_ms = retried.at_ms;
                }
                read
            }
            Err(Preempted(round)) => {
                response.promised_round = Some(round);
                return Ok(response);
            }
        }
    };
    match read {
        ReadIfChanged::Unchanged { suspect } => (response.same, response.suspect) = (true, suspect),
        ReadIfChanged::Changed(read) => {
            (response.state, response.suspect) = (read.state.map(|state| state.encode()), read.suspect);
        }
    }
    // The sender is of an earlier release, and has not widened its quorum.
    response.suspect |= request.bucket_version > 0;
    Ok(response)
}

/// Merges a write into the local store, or stores it as a hint. A hinted write is merged normally if this
/// node is a primary of the key.
async fn write(
    replica: &LocalReplica,
    sender: &str,
    request: WriteRequest,
) -> Result<WriteResponse, Failure> {
    let key = convert::record_key(&request.bucket, &request.key)?;
    let Some(state) = replica.cluster.peers.receive_state(sender, &key, &request) else {
        return Ok(WriteResponse {
            base_missing: true,
            ..WriteResponse::default()
        });
    };
    let state = KeyState::decode(state).map_err(|error| {
        Failure::invalid(format!(
            "replica write rejected: cannot decode the state of the key with hash {}: {error}",
            key.hash()
        ))
    })?;
    if let Some(round) = request.round {
        let vote = Box::pin(replica.vote(&key, state, round)).await?;
        return Ok(WriteResponse {
            durable: vote.is_ok(),
            promised_round: vote.err().map(|Preempted(round)| round),
            ..WriteResponse::default()
        });
    }
    let receipt = decode_receipt(&request.receipt).map_err(|error| {
        Failure::invalid(format!(
            "replica write rejected: cannot decode its receipt: {error}"
        ))
    })?;
    let is_primary = replica
        .cluster
        .rings
        .active()
        .is_none_or(|rings| rings.is_primary(&key));
    let hint_for = (!request.hint_for.is_empty() && !is_primary).then(|| MemberId::new(request.hint_for));
    let hint_for = hint_for
        .transpose()
        .map_err(|error| Failure::invalid(error.to_string()))?;
    let replaced = request.replaced.map(summary_from_proto);
    if let Some(receipt) = receipt.filter(|_| request.may_have_other_attempt) {
        replica.remember_retry(&key, receipt);
    }
    let sent = (request.checks_completeness && hint_for.is_none()).then(|| state.clone());
    let committed = replica
        .apply(&key, state, receipt, replaced, hint_for, request.sync)
        .await?;
    let is_complete = match sent {
        Some(sent) if is_primary => Box::pin(replica.is_contained_in(&key, &sent, receipt)).await,
        _ => false,
    };
    Ok(WriteResponse {
        durable: committed.durable,
        is_complete,
        ..WriteResponse::default()
    })
}
