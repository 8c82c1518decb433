"""Classifies failed attempts: whether to retry, which error to raise, and whether a write may have been applied."""

from dataclasses import dataclass
from typing import Any

import grpc

from . import _kv_pb2 as kv
from ._errors import Denied, Error, Invalid, Outcome, Unavailable

RETRYABLE = {"UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED", "ABORTED"}
# Without a reason, these codes come from the connection and not from the node.
RETRYABLE_WITHOUT_REASON = RETRYABLE | {"UNKNOWN", "INTERNAL"}
RETRYABLE_REASONS = {"OVERLOADED", "DISK_FULL", "FOREIGN_CLUSTER"}
# A node returns these codes before it forwards or stores anything.
NOT_APPLIED = {
    "INVALID_ARGUMENT",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "UNAUTHENTICATED",
    "FAILED_PRECONDITION",
    "OUT_OF_RANGE",
    "RESOURCE_EXHAUSTED",
    "UNIMPLEMENTED",
}
DENIED = {"PERMISSION_DENIED", "UNAUTHENTICATED"}
INVALID = {"INVALID_ARGUMENT", "FAILED_PRECONDITION", "OUT_OF_RANGE", "UNIMPLEMENTED"}
INVALID_REASONS = {"TOO_MANY_SIBLINGS", "VALUE_TOO_LARGE"}
OUTCOMES_BY_SEVERITY: list[Outcome] = ["not_applied", "unknown", "partial"]
OUTCOMES_BY_STATE: dict[int, Outcome] = {
    kv.WriteOutcome.STATE_NOT_APPLIED: "not_applied",
    kv.WriteOutcome.STATE_PARTIAL: "partial",
}
# gRPC's message for a request that was never sent
# (https://github.com/grpc/grpc/blob/master/src/core/load_balancing/pick_first/pick_first.cc).
NOT_CONNECTED = "failed to connect to all addresses"
# Part of gRPC's message for a TLS alert after the handshake, with which TLS 1.3 rejects a client certificate. A corrupt
# TLS record causes the same message, so the failure stays retryable.
TLS_ALERT = "TSI_DATA_CORRUPTED"
# The reason and the start of the message for a node that lacks a call or a response field.
OLDER_RELEASE = "OLDER_RELEASE"
NODE_TOO_OLD = "the node is too old for this client and must be upgraded"


@dataclass(frozen=True)
class Failure:
    """The error of one attempt, or of one entry of a batch."""

    code: str
    message: str
    reason: str = ""
    outcome: Outcome = "not_applied"

    @staticmethod
    def from_rpc(error: Any) -> Failure:
        """Converts a ``grpc.RpcError``."""
        code, message = error.code().name, error.details() or ""
        trailers = dict(error.trailing_metadata() or ())
        reason, reported = trailers.get("dynamo-reason", ""), trailers.get("dynamo-outcome", "")
        is_unsent = code in NOT_APPLIED or (not reason and message.startswith(NOT_CONNECTED))
        inferred: Outcome = "not_applied" if is_unsent and not reported else "unknown"
        outcome = next((known for known in OUTCOMES_BY_SEVERITY if known == reported), inferred)
        if code == "UNIMPLEMENTED":
            reason = OLDER_RELEASE
            message = f"{NODE_TOO_OLD}: it does not implement the call, or the address is not a node's client port"
        elif not reason and TLS_ALERT in message:
            message += "; the node has probably rejected the client certificate, which may be expired or of another CA"
        return Failure(code, message or code, reason, outcome)

    @staticmethod
    def from_entry(error: kv.Error) -> Failure:
        """Converts the error of one request in a batch or on a stream."""
        code = next((code.name for code in grpc.StatusCode if code.value[0] == error.code), "UNKNOWN")
        inferred: Outcome = "not_applied" if code in NOT_APPLIED and not error.outcome.state else "unknown"
        return Failure(code, error.message or code, error.reason, OUTCOMES_BY_STATE.get(error.outcome.state, inferred))

    def is_retryable(self) -> bool:
        """Returns true if another node, or the same node later, may succeed."""
        return self.code in (RETRYABLE if self.reason else RETRYABLE_WITHOUT_REASON) or self.reason in RETRYABLE_REASONS

    def is_foreign_cluster(self) -> bool:
        """Returns true if the node belongs to another cluster than the client."""
        return self.reason == "FOREIGN_CLUSTER"

    def error_type(self) -> type[Error]:
        """Returns the public exception class for this failure."""
        if self.code in DENIED:
            return Denied
        if self.is_foreign_cluster():
            return Unavailable
        return Invalid if self.code in INVALID or self.reason in INVALID_REASONS else Unavailable


STREAM_TIMED_OUT = Failure("DEADLINE_EXCEEDED", "the node stopped sending heartbeats")
STREAM_ENDED = Failure("UNAVAILABLE", "the node closed the stream")
# The reason keeps the node from being treated as failed.
FORKED = Failure("UNAVAILABLE", "the stream was closed for a fork", "FORKED")


def write_outcome(result: Any) -> Outcome:
    """Returns the effect of one write attempt. The result is None if the attempt is unanswered.

    A success is ``unknown``, because the operation can still fail.
    """
    if isinstance(result, Failure):
        return result.outcome
    if isinstance(result, kv.GetResponse):
        # A `get_and_touch` fails after its response only for values that the node has not renewed.
        return "not_applied"
    is_conflict = isinstance(result, (kv.PutIfResponse, kv.DeleteIfResponse)) and result.HasField("there")
    return "not_applied" if is_conflict else "unknown"


def is_overloaded(result: Any) -> bool:
    """Returns true if the node rejected the request, or one of its entries, with ``OVERLOADED``."""
    if isinstance(result, (tuple, list)):
        return any(map(is_overloaded, result))
    if isinstance(result, (kv.BatchGetResponse, kv.BatchPutResponse)):
        return any(entry.error.reason == "OVERLOADED" for entry in result.results)
    if isinstance(result, kv.Responses):
        return any(entry.error.reason == "OVERLOADED" for entry in result.responses)
    return isinstance(result, Failure) and result.reason == "OVERLOADED"
