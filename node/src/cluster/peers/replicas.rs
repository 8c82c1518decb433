//! Reads and writes of one key on another replica, and the transfer of its promises and receipts.

use std::time::Duration;

use bytes::Bytes;
use dynamo_clock as clock;
use dynamo_core::{
    conditional::{Ballot, Preempted, Promise},
    coordinator::{Ack, FailureKind, ReplicaFailure, ReplicaRead},
    retry::{ReceiptLookup, RetriedWrite},
    types::MemberId,
    version::{KeyState, Receipt, WriteId},
};
use dynamo_proto::peer::{
    InheritRequest, InheritResponse, ReadRequest, ReadResponse, WriteRequest, WriteResponse,
};
use dynamo_storage::{DataKey, records::RecordDigest, writer::RecordSummary};

use super::{
    BULK_TIMEOUT_FACTOR, CallError, Destination, Peers, RequestKind, ResponseKind, classify,
    errors::mismatched_response,
};
use crate::messages::replica::{ballot_to_proto, decode_receipt, encode_receipt, summary_to_proto};

/// Options for a write to a replica.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReplicaWriteOptions {
    /// Acknowledge the write only after it is synced to disk.
    pub(crate) sync: bool,
    /// Store the write as a hint for this member.
    pub(crate) hint_for: Option<MemberId>,
    /// The receipt for the replica to log.
    pub(crate) receipt: Option<Receipt>,
    /// The coordinator's previous record, if the write supersedes it completely.
    pub(crate) replaced: Option<RecordSummary>,
    /// The replica must remember the receipt as a [`RetriedWrite`].
    pub(crate) may_have_other_attempt: bool,
    /// The replica must report whether it has writes that the sent state lacks.
    pub(crate) checks_completeness: bool,
}

/// A record that the caller already has. A peer with the same digest omits the record from its response.
#[derive(Debug, Clone)]
pub(crate) struct KnownRecord {
    pub(crate) digest: RecordDigest,
    pub(crate) state: KeyState,
}

impl Peers {
    /// Returns the timeout of a replica read, which adapts to the peer's recent round-trip times.
    fn read_timeout(&self, member: &MemberId) -> Duration {
        Duration::from_millis(self.detector.lock().timeout_ms(member))
    }

    pub(crate) fn read(
        &self,
        to: &Destination,
        key: &DataKey,
        fallback: bool,
        known: Option<&KnownRecord>,
    ) -> impl Future<Output = Result<ReplicaRead, ReplicaFailure>> {
        self.read_within(to, key, fallback, known, self.read_timeout(&to.member))
    }

    pub(crate) async fn read_within(
        &self,
        to: &Destination,
        key: &DataKey,
        fallback: bool,
        known: Option<&KnownRecord>,
        timeout: Duration,
    ) -> Result<ReplicaRead, ReplicaFailure> {
        let request = ReadRequest {
            fallback,
            ..read_request(key, known)
        };
        let response = self.send_read(to, request, timeout).await?;
        decode_read(to, key, known, response)
    }

    /// Reads a primary's record and its receipt of `write_id`. With a `ballot`, the primary first promises it.
    pub(crate) async fn read_with_receipt(
        &self,
        to: &Destination,
        key: &DataKey,
        known: Option<&KnownRecord>,
        ballot: Option<Ballot>,
        write_id: Option<WriteId>,
        timeout: Duration,
    ) -> Result<Result<Promise, Preempted>, ReplicaFailure> {
        let request = ReadRequest {
            ballot: ballot.map(ballot_to_proto),
            write_id: write_id.map(|id| id.0),
            ..read_request(key, known)
        };
        let response = self.send_read(to, request, timeout).await?;
        if let Some(round) = response.promised_round {
            return Ok(Err(Preempted(round)));
        }
        let retried = decode_receipt(&response.retried_receipt).map_err(|_| mismatched_response(to))?;
        let at_ms = response.retried_at_ms;
        let lookup = ReceiptLookup {
            retried: retried
                .and_then(|receipt| receipt.dot)
                .map(|dot| RetriedWrite { dot, at_ms }),
            receipt: decode_receipt(&response.receipt).map_err(|_| mismatched_response(to))?,
            evicted_age_ms: response.evicted_age_ms,
            was_looked_up: response.was_looked_up,
        };
        let read = decode_read(to, key, known, response)?;
        Ok(Ok(Promise { read, lookup }))
    }

    async fn send_read(
        &self,
        to: &Destination,
        request: ReadRequest,
        timeout: Duration,
    ) -> Result<ReadResponse, CallError> {
        let started = tokio::time::Instant::now();
        let ResponseKind::Read(response) = self.replica_call(to, timeout, RequestKind::Read(request)).await?
        else {
            return Err(mismatched_response(to));
        };
        let rtt_us = started.elapsed().as_micros() as u64;
        let now_ms = clock::monotonic_ms();
        self.detector.lock().record_round_trip(&to.member, rtt_us, now_ms);
        Ok(response)
    }

    pub(crate) async fn write(
        &self,
        to: &Destination,
        key: &DataKey,
        state: Bytes,
        options: ReplicaWriteOptions,
    ) -> Result<Ack, ReplicaFailure> {
        let durable = self
            .write_within(to, key, state, options, self.call_timeout)
            .await?
            .durable;
        Ok(Ack { durable })
    }

    pub(crate) async fn write_within(
        &self,
        to: &Destination,
        key: &DataKey,
        state: Bytes,
        options: ReplicaWriteOptions,
        timeout: Duration,
    ) -> Result<WriteResponse, ReplicaFailure> {
        let request = WriteRequest {
            sync: options.sync,
            hint_for: options.hint_for.map_or_default(|owner| owner.to_string()),
            receipt: encode_receipt(options.receipt),
            replaced: options.replaced.map(summary_to_proto),
            may_have_other_attempt: options.may_have_other_attempt,
            checks_completeness: options.checks_completeness,
            ..write_request(key, state)
        };
        let response = if dynamo_core::patch::is_patchable(&request.state) {
            // Boxed, so that it does not enlarge the future of every other write.
            Box::pin(self.send_patched(to, key, request, timeout)).await
        } else {
            self.send_write(to, request, timeout).await
        };
        Ok(response?)
    }

    /// Requests a primary's vote for the encoded `proposal` of a conditional operation.
    pub(crate) async fn vote(
        &self,
        to: &Destination,
        key: &DataKey,
        proposal: Bytes,
        round: u32,
        timeout: Duration,
    ) -> Result<Result<(), Preempted>, ReplicaFailure> {
        let request = WriteRequest {
            round: Some(round),
            ..write_request(key, proposal)
        };
        let response = self.send_write(to, request, timeout).await?;
        Ok(response.promised_round.map(Preempted).map_or(Ok(()), Err))
    }

    pub(super) async fn send_write(
        &self,
        to: &Destination,
        request: WriteRequest,
        timeout: Duration,
    ) -> Result<WriteResponse, CallError> {
        match self
            .replica_call(to, timeout, RequestKind::Write(request))
            .await?
        {
            ResponseKind::Write(response) => Ok(response),
            _ => Err(mismatched_response(to)),
        }
    }

    /// Fetches a page of a peer's promises and receipts. Bypasses the failure detector.
    pub(crate) async fn inherit(
        &self,
        to: &Destination,
        request: InheritRequest,
    ) -> Result<InheritResponse, CallError> {
        let peer = self.peer(to).map_err(|status| classify(status, false))?;
        let timeout = self.call_timeout * BULK_TIMEOUT_FACTOR;
        let call = self.send(&peer, to, timeout, |peer| async move {
            let response = peer.client.clone().inherit(request).await;
            response.map_err(|status| classify(status, true))
        });
        Ok(call.await?.into_inner())
    }
}

fn read_request(key: &DataKey, known: Option<&KnownRecord>) -> ReadRequest {
    ReadRequest {
        bucket: key.bucket().to_owned(),
        key: key.key(),
        known: known.map(|known| known.digest.0),
        ..ReadRequest::default()
    }
}

fn write_request(key: &DataKey, state: Bytes) -> WriteRequest {
    WriteRequest {
        bucket: key.bucket().to_owned(),
        key: key.key(),
        state,
        ..WriteRequest::default()
    }
}

fn decode_read(
    to: &Destination,
    key: &DataKey,
    known: Option<&KnownRecord>,
    response: ReadResponse,
) -> Result<ReplicaRead, ReplicaFailure> {
    if response.same {
        // `same` without a known record is a protocol error, and must not be read as "not found".
        let known = known.ok_or_else(|| mismatched_response(to))?;
        let (state, suspect) = (Some(known.state.clone()), response.suspect);
        return Ok(ReplicaRead { state, suspect });
    }
    let state = response
        .state
        .map(KeyState::decode)
        .transpose()
        .map_err(|error| {
            tracing::warn!(
                peer = %to.member, key_hash = %key.hash(), %error,
                "replica read failed: a peer sent a state that cannot be decoded"
            );
            ReplicaFailure {
                sent: true,
                kind: FailureKind::Storage,
            }
        })?;
    Ok(ReplicaRead {
        state,
        suspect: response.suspect,
    })
}
