"""Fills in the ``attempt`` field of writes, from which a node decides whether to search for an earlier attempt."""

from collections.abc import Sequence

from . import _kv_pb2 as kv
from ._errors import Outcome

# The range of `Attempt.retry_age_ms`.
AGE_MS_MAX = 2**32 - 1


class AttemptHistory:
    """The attempts of one operation that may have been applied. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._uncertain_since: dict[bytes, float] = {}
        self._resumed_op_id = b""

    def resume(self, op_id: bytes, uncertain_since: float | None) -> None:
        """Continues the write of an earlier call. Other calls may have continued that write as well."""
        self._resumed_op_id = op_id
        if uncertain_since is not None:
            self._uncertain_since[op_id] = uncertain_since

    def record(self, op_id: bytes, started: float, outcome: Outcome) -> None:
        """Records the outcome of an attempt."""
        if outcome != "not_applied":
            self._uncertain_since.setdefault(op_id, started)

    def uncertain_since(self, op_id: bytes) -> float | None:
        """Returns the start of the earliest attempt that may have been applied, or None if there is none."""
        return self._uncertain_since.get(op_id)

    def mark(self, request: object, now: float, unanswered_since: float | None = None) -> None:
        """Sets ``attempt`` in every write of a request. A hedge passes the start of the unanswered attempt."""
        for write in writes_in(request):
            since = self._uncertain_since.get(write.op_id, unanswered_since)
            if since is None:
                write.attempt.CopyFrom(kv.Attempt(may_be_retry=write.op_id == self._resumed_op_id))
            else:
                write.attempt.CopyFrom(kv.Attempt(retry_age_ms=max(1, min(int((now - since) * 1000), AGE_MS_MAX))))


def writes_in(request: object) -> Sequence[kv.PutRequest | kv.DeleteRequest | kv.UpdateRequest]:
    """Returns the messages of a request that have an op_id."""
    match request:
        case kv.PutRequest() | kv.DeleteRequest() | kv.UpdateRequest():
            return [request]
        case kv.PutIfRequest() | kv.OverwriteRequest():
            return [request.put]
        case kv.DeleteIfRequest():
            return [request.delete]
        case kv.BatchPutRequest():
            return request.requests
        case kv.Requests():
            return [entry.delete for entry in request.requests if entry.HasField("delete")]
        case _:
            return []
