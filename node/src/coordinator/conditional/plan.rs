//! Turns the core's [`Decision`] about a conditional operation into a proposal and a reply. Does no I/O, so
//! that it can run on another thread if the value is large.

use std::sync::Arc;

use dynamo_clock as clock;
use dynamo_core::{
    conditional::{Ballot, Decision, Observation, Verdict, fencing_token},
    crdt,
    retry::Attempt,
    version::{Content, Dot, KeyState, Receipt, Revision, Seen, Sibling, Stamp},
};
use dynamo_proto::v1;

use super::{CheckedRequest, request::CheckedWrite};
use crate::{
    cluster::{ActiveRings, ServedBy},
    coordinator::{Coordinator, read, response_info, retry::forgotten_failure, write::encode_context},
    failure::Failure,
    messages::{
        conditional::{ConditionalReply, ConditionalRequest},
        data_types,
        write::{VersionedWrite, WriteReply, reply_context},
    },
};

/// The inputs of the decision in one round.
pub(super) struct Planner {
    pub(super) coordinator: Arc<Coordinator>,
    pub(super) checked: Arc<CheckedRequest>,
    pub(super) rings: Arc<ActiveRings>,
    pub(super) served_by: ServedBy,
    pub(super) attempt: Attempt,
    /// The first key hash of the partition.
    pub(super) partition: u64,
    pub(super) ballot: Ballot,
    /// The timestamp of a new version.
    pub(super) stamp: Stamp,
    /// The time against which expiries are judged, in Unix milliseconds.
    pub(super) now_ms: u64,
    pub(super) observation: Box<Observation>,
}

/// The rest of a round.
pub(super) struct RoundPlan {
    /// The record that a majority must vote for before the reply may be sent.
    pub(super) proposal: Option<KeyState>,
    /// The reply to the client. `None` if the operation needs another round.
    pub(super) reply: Option<ConditionalReply>,
    /// True if no new version is proposed, so that a successful reply reports an earlier attempt.
    pub(super) is_replay: bool,
}

impl Planner {
    /// Decides the operation. Returns `None` if it needs a proposal but the ballot has ended.
    ///
    /// # Errors
    /// If the write is invalid for the current value, the reply is too large, or an earlier attempt cannot be
    /// ruled out.
    pub(super) fn plan(&self) -> Result<Option<RoundPlan>, Failure> {
        let (observation, checked) = (&self.observation, &self.checked);
        let decision = checked.write.as_ref().map_or_else(
            || observation.decide_get(),
            |write| {
                observation.decide(
                    &write.condition(&checked.policy),
                    write.id,
                    self.attempt,
                    self.now_ms,
                )
            },
        );
        let (proposal, reply) = match (decision, &checked.write) {
            (Decision::Forgotten, _) => return Err(forgotten_failure(&checked.key)),
            (Decision::Reply(verdict), _) => (None, Some(self.report(verdict)?)),
            (decision, write) => {
                let next = self.coordinator.conditional.ballots.lock().next_revision(
                    self.partition,
                    self.ballot,
                    clock::monotonic_ms(),
                );
                let Some(revision) = next else { return Ok(None) };
                let write_back = |receipt| Some(observation.proposal(revision, KeyState::new(), receipt));
                match (decision, write) {
                    (Decision::Write(superseded), Some(write)) => {
                        return self.write(write, revision, superseded).map(Some);
                    }
                    (Decision::WriteBack(verdict, receipt), _) => {
                        (write_back(receipt), Some(self.report(verdict)?))
                    }
                    _ => (write_back(None), None),
                }
            }
        };
        Ok(Some(RoundPlan {
            proposal,
            reply,
            is_replay: true,
        }))
    }

    fn write(
        &self,
        write: &CheckedWrite,
        revision: Revision,
        superseded: Seen,
    ) -> Result<RoundPlan, Failure> {
        let (observation, command) = (&self.observation, &write.command);
        let updated = write.apply_update(
            &self.coordinator,
            observation.record.as_ref(),
            &superseded,
            self.stamp,
        )?;
        let VersionedWrite { dot, delta, context } =
            match (updated, write.content(&self.checked.policy, &superseded)) {
                (Some(updated), _) => updated,
                (None, content) => {
                    let mut sibling = Sibling {
                        stamp: self.stamp,
                        expires_at_ms: write.expires_at_ms(observation.record.as_ref(), self.now_ms),
                        op_id: command.op_id,
                        content: content.unwrap_or(Content::Tombstone),
                        has_own_expiry: false,
                    }
                    .with_own_expiry(command.has_own_expiry, observation.record.as_ref());
                    if sibling.is_tombstone()
                        && let Some(record) = &observation.record
                        && let Some(content) = crdt::with_deleted_op_ids(&sibling.content, record)
                    {
                        sibling.content = content;
                    }
                    let superseded = write.superseded_siblings(&self.checked.policy, superseded);
                    let (dot, delta) = observation.version(revision, &superseded, sibling);
                    let context = delta.context_seen();
                    VersionedWrite { dot, delta, context }
                }
            };
        let receipt = Receipt {
            id: write.id,
            dot: Some(dot),
        };
        let proposal = observation.proposal(revision, delta, Some(receipt));
        Ok(RoundPlan {
            reply: Some(self.written(write, dot, context, &proposal)),
            proposal: Some(proposal),
            is_replay: false,
        })
    }

    /// Builds the reply of an operation that writes no new version.
    fn report(&self, verdict: Verdict) -> Result<ConditionalReply, Failure> {
        let (checked, record) = (&self.checked, self.observation.record.clone());
        if let (Verdict::Applied(dot), Some(write)) = (verdict, &checked.write) {
            let (record, is_typed) = (
                record.unwrap_or_default(),
                write.command.change.content().is_none(),
            );
            let mut context = reply_context(&write.context, dot, &record, is_typed);
            if fencing_token(dot) > 0 {
                context.insert_up_to(dot);
            }
            return Ok(self.written(write, dot, context, &record));
        }
        // The key had no value when this condition first failed, although it may have one by now.
        let expects_present = checked
            .write
            .as_ref()
            .is_some_and(|write| write.any_value.is_some());
        let record = record.filter(|_| !expects_present);
        let live = record.iter().flat_map(|record| record.live(self.now_ms));
        let token = live.map(|(dot, _)| fencing_token(dot)).max().unwrap_or(0);
        let reply_bytes_max = match &checked.request {
            ConditionalRequest::Get(get) => get.reply_bytes_max,
            ConditionalRequest::Write(..) => read::REPLY_BYTES,
        };
        let (key, policy) = (&checked.key, &checked.policy);
        let mut current = read::current_response(
            &self.rings,
            key,
            policy,
            record,
            &self.served_by,
            reply_bytes_max,
            self.now_ms,
        )?;
        current.info = Some(self.info(token));
        Ok(ConditionalReply::Current(current))
    }

    /// Builds the reply to the write `dot`, after which the key has the state `record`.
    fn written(&self, write: &CheckedWrite, dot: Dot, context: Seen, record: &KeyState) -> ConditionalReply {
        let command = &write.command;
        let value = |data_type| crdt::resolve(data_type, record, self.now_ms).view();
        ConditionalReply::Written(WriteReply {
            context: encode_context(&self.rings, command.key.hash(), command.kind, context),
            outcome: None,
            info: Some(self.info(fencing_token(dot))),
            typed: command.reply_type().map(value).map(data_types::typed_value),
            expires_in_ms: 0,
        })
    }

    fn info(&self, fencing_token: u64) -> v1::ResponseInfo {
        v1::ResponseInfo {
            fencing_token,
            ..response_info(&self.served_by, self.checked.policy.version)
        }
    }
}
