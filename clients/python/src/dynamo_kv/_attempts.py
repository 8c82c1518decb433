"""One operation: which attempts it makes, and what its caller is told in the end.

Nothing here does I/O. An operation is a generator: it yields what is to be done, and is sent what came of it. So both
clients carry out the same operations.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Generator
from concurrent.futures import Future
from dataclasses import dataclass, field
from operator import methodcaller
from types import TracebackType
from typing import Any, Generic, Protocol, TypeVar

import grpc
from google.protobuf.message import Message

from . import _kv_pb2 as kv
from ._errors import Denied, Error, Invalid, Outcome, Unavailable
from ._found import name_out
from ._nodes import Node, Nodes
from ._tracing import Span

Q = TypeVar("Q")
R = TypeVar("R", bound=Message)
T = TypeVar("T")
E = TypeVar("E", bound=Error)

# The first pause before another attempt is random up to this; the bound doubles up to the second.
PAUSE_MIN_S, PAUSE_MAX_S = 0.02, 0.5
# No node answers in less.
ATTEMPT_MIN_S = 0.005
# Repetitions after a refusal because of too much load: so many are free, and each operation earns a part of another.
FREE, EARNED = 10.0, 0.2

AGAIN = {"UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED", "ABORTED"}
# Without a reason these come from the connection, not from the node.
AGAIN_WITHOUT_REASON = AGAIN | {"UNKNOWN", "INTERNAL"}
AGAIN_REASONS = {"OVERLOADED", "DISK_FULL"}
# Refusals that a node gives before it sends or stores anything.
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
WORSE: list[Outcome] = ["not_applied", "unknown", "partial"]
# What gRPC says if it has not even sent a request
# (https://github.com/grpc/grpc/blob/master/src/core/load_balancing/pick_first/pick_first.cc).
NOT_CONNECTED = "failed to connect to all addresses"


@dataclass(frozen=True)
class Method(Generic[Q, R]):
    """A call of the service."""

    name: str
    reply: type[R]
    writes: bool = False
    stream: bool = False

    @property
    def path(self) -> str:
        """As it goes over the wire."""
        return f"/dynamo.v1.KeyValue/{self.name}"

    def on(self, channel: Any) -> Any:
        """What carries it out on a channel, of either kind."""
        make = channel.unary_stream if self.stream else channel.unary_unary
        serialize = methodcaller("SerializeToString")
        return make(self.path, request_serializer=serialize, response_deserializer=self.reply.FromString)


GET = Method[kv.GetRequest, kv.GetResponse]("Get", kv.GetResponse)
BATCH_GET = Method[kv.BatchGetRequest, kv.BatchGetResponse]("BatchGet", kv.BatchGetResponse)
REPLICA_GET = Method[kv.ReplicaGetRequest, kv.ReplicaGetResponse]("ReplicaGet", kv.ReplicaGetResponse)
LIST_KEYS = Method[kv.ListKeysRequest, kv.ListKeysResponse]("ListKeys", kv.ListKeysResponse, stream=True)
WATCH = Method[kv.WatchRequest, kv.WatchEvent]("Watch", kv.WatchEvent, stream=True)
PUT = Method[kv.PutRequest, kv.PutResponse]("Put", kv.PutResponse, writes=True)
PUT_IF = Method[kv.PutIfRequest, kv.PutIfResponse]("PutIf", kv.PutIfResponse, writes=True)
DELETE = Method[kv.DeleteRequest, kv.DeleteResponse]("Delete", kv.DeleteResponse, writes=True)
UPDATE = Method[kv.UpdateRequest, kv.UpdateResponse]("Update", kv.UpdateResponse, writes=True)
ENSURE_BUCKET = Method[kv.EnsureBucketRequest, kv.EnsureBucketResponse](
    "EnsureBucket", kv.EnsureBucketResponse, writes=True
)


@dataclass(frozen=True)
class Attempt:
    """To do: send a request to a node.

    Answered by the reply or a Failure; for a listing by a list, and a Failure or None. A watch is answered at once by
    a Stream, and its timeout is that of each event.
    """

    node: Node
    method: Method[Any, Any]
    request: Any
    timeout: float
    headers: tuple[tuple[str, str], ...]


@dataclass(frozen=True)
class Pause:
    """To do: wait so long."""

    seconds: float


@dataclass(frozen=True)
class LookUp:
    """To do: wait until names have been looked up, at most so long."""

    seconds: float


@dataclass(frozen=True)
class AwaitTurn:
    """To do: wait until the gate admits the request, at most so long."""

    turn: Future[None]
    seconds: float


class Stream(Protocol):
    """The events of a watch at one node."""

    def receive(self) -> Any:
        """The next event, or a Failure."""

    def cancel(self) -> None:
        """Ends it at once."""


@dataclass(frozen=True)
class Receive:
    """To do: wait for the next event. Answered by it, or a Failure."""

    stream: Stream


Steps = Generator[Attempt | AwaitTurn | Pause | LookUp | Receive, Any, T]


@dataclass(frozen=True)
class Failure:
    """Of one attempt."""

    code: str
    message: str
    reason: str = ""
    outcome: Outcome = "not_applied"

    @staticmethod
    def of(error: Any) -> Failure:
        """What gRPC raised."""
        code, message = error.code().name, error.details() or ""
        # Not of the object itself: the keys of the first releases are pairs.
        trailers = dict(iter(error.trailing_metadata() or ()))
        reason, told = trailers.get("dynamo-reason", ""), trailers.get("dynamo-outcome", "")
        unsent = code in NOT_APPLIED or (not reason and message.startswith(NOT_CONNECTED))
        guessed: Outcome = "not_applied" if unsent and not told else "unknown"
        outcome = next((known for known in WORSE if known == told), guessed)
        if code == "UNIMPLEMENTED" and not message:
            message = "UNIMPLEMENTED: the node's release does not have this call"
        return Failure(code, message or code, reason, outcome)

    @staticmethod
    def within(error: kv.Error) -> Failure:
        """Of one key of a batch."""
        code = next((code.name for code in grpc.StatusCode if code.value[0] == error.code), "UNKNOWN")
        return Failure(code, error.message or code, error.reason)

    def is_momentary(self) -> bool:
        """Whether another node, or the same one later, may do better."""
        return self.code in (AGAIN if self.reason else AGAIN_WITHOUT_REASON) or self.reason in AGAIN_REASONS

    def kind(self) -> type[Error]:
        """How the caller is told."""
        if self.code in DENIED:
            return Denied
        return Invalid if self.code in INVALID or self.reason in INVALID_REASONS else Unavailable


SILENT = Failure("DEADLINE_EXCEEDED", "the node is silent")
ENDED = Failure("UNAVAILABLE", "the stream has ended")
# The reason keeps the node from being treated as failed.
FORKED = Failure("UNAVAILABLE", "the stream was closed for a fork", "FORKED")


def outcome_of(answer: Any) -> Outcome:
    """What one attempt to write has done. An operation can still fail after one that succeeded."""
    if isinstance(answer, Failure):
        return answer.outcome
    refused = isinstance(answer, kv.PutIfResponse) and answer.HasField("there")
    return "not_applied" if refused else "unknown"


class Budget:
    """Of repetitions that a busy cluster can bear."""

    def __init__(self) -> None:
        # Without a lock, which another thread could hold during a fork. A change that is lost does no harm.
        self._left = FREE

    def earn(self) -> None:
        """An operation begins."""
        self._left = min(FREE, self._left + EARNED)

    def take(self) -> bool:
        """Whether there is one left."""
        if self._left < 1:
            return False
        self._left -= 1
        return True


@dataclass(frozen=True)
class Shared:
    """What all operations of a client share."""

    nodes: Callable[[], Nodes]
    budget: Budget = field(default_factory=Budget)


class Operation:
    """The attempts of one operation, and the truth about them."""

    def __init__(
        self, shared: Shared, name: str, bucket: str, key: bytes, timeout: float, attempt_timeout: float
    ) -> None:
        self._shared, self._name, self._bucket, self._key = shared, name, bucket, key
        # Time is left for a second attempt.
        self._timeout, self._attempt_timeout = timeout, min(attempt_timeout, timeout / 2)
        self._attempts = 0
        self._has_begun = self._is_throttled = False
        self._op_id = b""
        self._outcome: Outcome | None = None
        self._last: tuple[Failure, str] | None = None
        self._said: tuple[Failure, str] | None = None
        self._span = Span(name, bucket)
        shared.budget.earn()
        self.renew()

    def __enter__(self) -> Operation:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._span.end(error)

    def renew(self) -> None:
        """Something was achieved: the time begins anew for what is left to do."""
        self._deadline = time.monotonic() + self._timeout
        self._asked: dict[Node, int] = {}
        self._pause = PAUSE_MIN_S

    def about(self, key: bytes) -> None:
        """Errors name this key of several."""
        self._key = key

    def writes(self, op_id: bytes = b"") -> Operation:
        """Errors tell what became of the write, also those before it is sent."""
        self._outcome, self._op_id = self._outcome or "not_applied", op_id
        return self

    def send(self, method: Method[Q, R], request: Q) -> Steps[R]:
        """Sends a request until a node answers, or the time is over."""
        self._attempts = 0
        while True:
            node, began, answer = yield from self._attempt(method, request)
            if not isinstance(answer, Failure):
                reply: R = answer
                return reply
            yield from self.failed(answer, node, began)

    def pages(self, request: kv.ListKeysRequest) -> Steps[list[kv.ListKeysResponse]]:
        """Some pages of a listing: those that arrived, if there are any."""
        while True:
            node, began, (pages, failure) = yield from self._attempt(LIST_KEYS, request)
            if failure is None:
                return list(pages)
            # Only the last page has no token. Nodes of the first release also sent such a one before a failure.
            arrived = [page for page in pages if page.next_page_token]
            if not arrived or not failure.is_momentary():
                yield from self.failed(failure, node, began)
                continue
            if failure.code != "DEADLINE_EXCEEDED":
                self._judge(node, failure, began)
            return arrived

    def _attempt(self, method: Method[Q, R], request: Q) -> Steps[tuple[Node, float, Any]]:
        gate = self._shared.nodes().gate
        # Operations that have begun go first. Otherwise, in a burst, every put would read and none would write in time.
        ticket, overloaded = gate.enter(first=self._has_begun), False
        try:
            if ticket.turn:
                # A request sent at the last moment would only be cancelled, which wastes the node's time.
                yield AwaitTurn(ticket.turn, max(0, self._deadline - time.monotonic() - self._attempt_timeout / 2))
            if not ticket.admitted and self._attempts:
                raise self._error()
            if not ticket.admitted:
                raise self.error(Unavailable, "timed out queueing behind this client's other calls; raise `timeout`")
            self._has_begun = True
            node, began, answer = yield from self._ask(method, request)
            failure = answer[1] if method.stream else answer
            overloaded = isinstance(failure, Failure) and failure.reason == "OVERLOADED"
            return node, began, answer
        finally:
            self._is_throttled = gate.leave(ticket, overloaded)

    def _ask(self, method: Method[Q, R], request: Q) -> Steps[tuple[Node, float, Any]]:
        while True:
            now = time.monotonic()
            left = self._deadline - now
            if left < ATTEMPT_MIN_S:
                raise self._error()
            node = self._shared.nodes().choose(self._asked)
            if node is None:
                yield LookUp(left)
                if self._shared.nodes().choose({}) is None:
                    self._last = (Failure("UNAVAILABLE", self._shared.nodes().problem or "no node is known"), "")
                    yield Pause(min(0.1, left))
                continue
            headers = self._headers()
            self._asked[node] = self._asked.get(node, 0) + 1
            self._attempts += 1
            timeout = min(left, self._attempt_timeout)
            answer = yield Attempt(node, method, request, timeout, headers)
            failure = answer[1] if method.stream else answer
            if not isinstance(failure, Failure):
                self._shared.nodes().answered(node)
                self._said = None
            if method.writes:
                told: list[Outcome] = [self._outcome or "not_applied", outcome_of(answer)]
                worst: Outcome = max(told, key=WORSE.index)
                self._outcome = worst
            return node, now, answer

    def _headers(self) -> tuple[tuple[str, str], ...]:
        try:
            return (*self._span.headers(), *self._shared.nodes().authorization())
        except Invalid as problem:
            raise self.error(Invalid, str(problem)) from problem

    def failed(self, failure: Failure, node: Node | None = None, began: float = 0.0) -> Steps[None]:
        """Waits before the next attempt. Raises what the caller is told, if there should be none."""
        if node is not None:
            self._judge(node, failure, began)
        self._last = (failure, str(node.address) if node else "")
        if failure.reason:
            self._said = self._last
        if not failure.is_momentary():
            raise self._error()
        if failure.reason == "OVERLOADED" and not self._is_throttled and not self._shared.budget.take():
            raise self._error()
        pause = random.uniform(0, self._pause)
        self._pause = min(self._pause * 2, PAUSE_MAX_S)
        if time.monotonic() + pause > self._deadline - ATTEMPT_MIN_S:
            raise self._error()
        yield Pause(pause)

    def _judge(self, node: Node, failure: Failure, began: float) -> None:
        """What a failure says of the node."""
        if failure.reason or not failure.is_momentary():
            self._shared.nodes().answered(node)
            return
        silent = failure.code == "DEADLINE_EXCEEDED"
        # An attempt that ended with the time of the operation may have been too short for any node.
        if not silent or self._deadline - began >= self._attempt_timeout:
            self._shared.nodes().put_aside(node, began, silent)

    def _error(self) -> Error:
        """The last failure; if that is only a connection that broke, what a node has said before."""
        last = self._last or (Failure("DEADLINE_EXCEEDED", "there was no time to ask a node"), "")
        failure, node = (self._said or last) if last[0].is_momentary() else last
        return self.error(failure.kind(), failure.message, reason=failure.reason, node=node)

    def error(self, kind: type[E], message: str, *, reason: str = "", node: str = "") -> E:
        """An error that names this operation."""
        error = kind(
            message,
            operation=self._name,
            bucket=self._bucket or "default",
            key=name_out(self._key),
            reason=reason,
            node=node,
            attempts=self._attempts,
            outcome=self._outcome,
        )
        error.op_id = self._op_id
        return error
