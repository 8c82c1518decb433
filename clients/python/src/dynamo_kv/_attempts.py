"""The retry loop of one operation: node selection, deadlines, backoff, and the final error."""

import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from types import TracebackType
from typing import Any

from google.protobuf.message import Message

from . import _kv_pb2 as kv
from ._budget import Budget
from ._clock import monotonic
from ._errors import Error, Invalid, Outcome, Unavailable
from ._failures import DENIED, OUTCOMES_BY_SEVERITY, Failure, is_overloaded, write_outcome
from ._found import decode_name
from ._nodes import Node, Nodes
from ._retries import AttemptHistory, writes_in
from ._routed import LATE_S, RoutedRequest
from ._router import Router, Routing
from ._steps import LIST_KEYS, Attempt, AwaitAdmission, AwaitResolution, Headers, Method, Pause, Steps
from ._streams import Exchange, Stream, encode_duration
from ._tracing import Span

# The recipient of an attempt: an endpoint, or a member of the ring.
Target = Node | Stream

# Backoff with full jitter. The upper bound starts at the minimum and doubles up to the maximum.
PAUSE_MIN_S, PAUSE_MAX_S = 0.02, 0.5
# No attempt starts with less time left.
ATTEMPT_MIN_S = 0.005
# An attempt that ends this long after its timeout shows that the process or its event loop was blocked.
STALL_S = 1.5
# The capacity of the retry budget, and the amount that each operation adds to it.
BUDGET_MAX, BUDGET_PER_OPERATION = 10.0, 0.2


@dataclass
class Shared:
    """The state that all operations of a client share."""

    nodes: Callable[[], Nodes]
    routing: Routing
    budget: Budget = field(default_factory=lambda: Budget(BUDGET_MAX, BUDGET_PER_OPERATION))
    """The budget for retries after ``OVERLOADED``."""


class Operation:
    """The attempts of one client call, and their combined outcome."""

    def __init__(
        self, shared: Shared, name: str, bucket: str, key: bytes, timeout: float, attempt_timeout: float
    ) -> None:
        self._shared, self._name, self._bucket = shared, name, bucket
        self.key = key
        """The key that errors report. A batch sets it to the key that failed."""
        # Leaves time for a second attempt.
        self._timeout, self._attempt_timeout = timeout, min(attempt_timeout, timeout / 2)
        self.start_request()
        self._has_started = self._is_throttled = self._is_batch = False
        self._has_retried_denial = self._has_stalled = False
        self._op_id = b""
        self.history = AttemptHistory()
        self._outcome: Outcome | None = None
        self._last_failure: tuple[Failure, str] | None = None
        self._last_with_reason: tuple[Failure, str] | None = None
        self._span = Span(name, bucket)
        shared.budget.deposit()
        self.reset_deadline()

    def __enter__(self) -> Operation:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if isinstance(error, Invalid) and not error.operation:
            # Argument checks do not know the operation that they run in.
            error.operation, error.outcome = self._name, self._outcome
            error.bucket, error.key = error.bucket or self._bucket or "default", error.key or decode_name(self.key)
        self._span.end(error)

    def reset_deadline(self) -> None:
        """Restarts the timeout and the backoff, after the operation has made progress."""
        self._deadline = monotonic() + self._timeout
        self._attempts_by_node: dict[Node, int] = {}
        self._pause = PAUSE_MIN_S

    def as_write(self, op_id: bytes = b"", *, is_batch: bool = False) -> Operation:
        """Makes every error report an outcome, even before the write is sent. A batch's is never ``partial``."""
        self._outcome, self._op_id, self._is_batch = self._outcome or "not_applied", op_id, is_batch
        return self

    def resume(self, again: Error | None) -> None:
        """Continues the write that failed with the error ``again``, whose op_id this operation reuses."""
        if again and again.op_id:
            self.history.resume(again.op_id, again._uncertain_since)
            self.record_outcome(again.outcome or "unknown")

    def record_outcome(self, outcome: Outcome) -> None:
        """Merges the outcome of one attempt into that of the operation."""
        if self._is_batch and outcome == "partial":
            outcome = "unknown"
        if OUTCOMES_BY_SEVERITY.index(outcome) >= OUTCOMES_BY_SEVERITY.index(self._outcome or "not_applied"):
            self._outcome = outcome

    def start_request(self) -> None:
        """Resets the record of attempts. Errors report their number for the last request only."""
        self._attempts = 0
        self._attempts_by_node = {}
        self._tried: set[object] = set()
        self._needs_endpoint = False

    def send[Q, R: Message](self, method: Method[Q, R], request: Q) -> Steps[R]:
        """Sends a unary request, with retries, until a node replies or the deadline passes."""
        self.start_request()
        while True:
            node, started, result = yield from self.attempt(method, request)
            if not isinstance(result, Failure):
                reply: R = result
                return reply
            yield from self.back_off(result, node, started)

    def list_pages(self, request: kv.ListKeysRequest) -> Steps[list[kv.ListKeysResponse]]:
        """Returns the next pages of a listing. If the stream fails after some pages, returns those."""
        while True:
            node, started, (pages, failure) = yield from self.attempt(LIST_KEYS, request)
            if failure is None:
                return list(pages)
            # A page without a token completes the listing only if no error follows.
            resumable = [page for page in pages if page.next_page_token]
            if not resumable or not failure.is_retryable():
                yield from self.back_off(failure, node, started)
                continue
            if failure.code != "DEADLINE_EXCEEDED":
                self._update_health(node, failure, started)
            return resumable

    def attempt[Q, R: Message](self, method: Method[Q, R], request: Q) -> Steps[tuple[Target, float, Any]]:
        """Makes one attempt. Returns the node, the start time, and the result as described for ``Attempt``."""
        limiter = self._shared.nodes().limiter
        # Started operations go first. Otherwise, in a burst, every update would read and none would write in time.
        ticket, overloaded = limiter.acquire(has_priority=self._has_started), False
        try:
            if ticket.admission:
                # A request sent at the last moment would only be cancelled, which wastes the node's time.
                wait = max(0, self._deadline - monotonic() - self._attempt_timeout / 2)
                yield AwaitAdmission(ticket.admission, wait)
            if not ticket.admitted and self._attempts and self._last_failure:
                raise self._final_error()
            if not ticket.admitted:
                raise self.error(Unavailable, "timed out queueing behind this client's other calls; raise `timeout`")
            self._has_started = True
            node, started, result = yield from self._send_to_next_node(method, request)
            self._excuse_stall(started)
            overloaded = is_overloaded(result)
            return node, started, result
        finally:
            self._is_throttled = limiter.release(ticket, overloaded)

    def _excuse_stall(self, started: float) -> None:
        """Restarts the timeout, once per operation, if a wait that began at ``started`` was blocked locally."""
        if not self._has_stalled and (now := monotonic()) >= started + self._attempt_timeout + STALL_S:
            self._has_stalled, self._deadline = True, now + self._timeout

    def _send_to_next_node[Q, R: Message](self, method: Method[Q, R], request: Q) -> Steps[tuple[Target, float, Any]]:
        router = self._shared.routing.router()
        is_routed = router.settings.is_enabled and bool(method.request_field)
        nodes = self._shared.nodes()
        if nodes.stale_until:
            yield AwaitResolution(max(0, min(nodes.stale_until - monotonic(), self._attempt_timeout)))
        while True:
            now = monotonic()
            remaining = self._deadline - now
            if remaining < ATTEMPT_MIN_S:
                raise self._final_error()
            router.on_attempt(nodes, now)
            # Cluster checks and ring requests need the endpoints' addresses, which each new event loop resolves again.
            if is_routed and nodes.has_resolved and not self._needs_endpoint:
                routed = self._routed(router, method, request)
                if stream := self._choose_primary(routed, now):
                    if attempt := (yield from self._send_to_primary(routed, stream, now)):
                        return attempt
                    continue
            fallbacks = [] if method.request_field else self._fallback_nodes(router, now)
            node = self._shared.nodes().choose(self._attempts_by_node, fallbacks)
            if node is None:
                yield AwaitResolution(remaining)
                # Slow DNS ends the wait on time, but a blocked event loop does not.
                if monotonic() > self._deadline + LATE_S:
                    self._excuse_stall(now)
                if self._shared.nodes().choose({}) is None:
                    self._last_failure = (Failure("UNAVAILABLE", self._shared.nodes().last_error), "")
                    yield Pause(min(0.1, remaining))
                continue
            headers = self._headers()
            self._attempts_by_node[node] = self._attempts_by_node.get(node, 0) + 1
            self._attempts += 1
            self._tried.add(node)
            timeout = min(remaining, self._attempt_timeout)
            if isinstance(request, kv.Requests):
                # Multiplexed requests do not inherit the deadline and trace context of their stream.
                for entry in request.requests:
                    entry.timeout_ms = encode_duration(timeout)
                    entry.traceparent = dict(headers).get("traceparent", "")
            self.history.mark(request, now)
            result = yield Attempt(node, method, request, timeout, headers)
            if not isinstance(result[1] if method.is_stream else result, Failure):
                self._shared.nodes().mark_healthy(node)
                self._on_success(router if is_routed else None, result)
            self._record_attempt(method, request, now, result)
            return node, now, result

    def _fallback_nodes(self, router: Router, now: float) -> list[Node]:
        if self._has_retried_denial or not router.binding.can_use_members(now, self._deadline, self._attempt_timeout):
            return []
        return router.fallback_nodes(self._shared.nodes(), self._attempts_by_node, now)

    def _routed[Q, R: Message](self, router: Router, method: Method[Q, R], request: Q) -> RoutedRequest:
        nodes = self._shared.nodes()
        return RoutedRequest(router, nodes, method, request, self._tried, self._deadline, self._attempt_timeout)

    def _choose_primary(self, routed: RoutedRequest, now: float) -> Stream | None:
        nodes = self._shared.nodes()
        routed.router.refresh(nodes, now)
        stream = routed.choose(now)
        if stream is None and self._tried and nodes.has_tried_all(self._tried):
            self._tried.clear()
            return routed.choose(now)
        return stream

    def _send_to_primary(
        self, routed: RoutedRequest, stream: Stream, now: float
    ) -> Steps[tuple[Target, float, Any] | None]:
        """Makes one attempt with its hedge. Returns None if the stream was closed before the request was sent."""
        request = routed.request
        exchanges: list[Exchange] = []
        self.history.mark(request, now)
        yield from routed.attempt(
            stream, now, self._span.headers(), lambda hedged_at: self.history.mark(request, hedged_at, now), exchanges
        )
        self._attempts += len(exchanges)
        results = [(exchange, exchange.result) for exchange in exchanges]
        for exchange, result in results:
            self._record_attempt(routed.method, request, exchange.started, result)
        for exchange, result in results:
            if result is not None and not isinstance(result, Failure):
                self._on_success(routed.router, result)
                return exchange.stream, now, result
        if not results:
            return None
        failures = [(self._check_denial(routed.router, one.stream, failure), one.stream) for one, failure in results]
        # The retry rules apply to both failures, so the one with the stricter rule decides.
        failures.sort(key=lambda entry: (not entry[0].is_retryable(), entry[0].reason == "OVERLOADED"))
        for failure, target in failures[:-1]:
            self._record_failure(failure, target)
        failure, target = failures[-1]
        return target, now, failure

    def _check_denial(self, router: Router, stream: Stream, failure: Failure) -> Failure:
        """Makes a denial retryable at an endpoint, if the stream's credentials or cluster may be outdated."""
        if not (failure.code in DENIED or failure.is_foreign_cluster()) or not router.on_denied(stream, failure):
            return failure
        self._needs_endpoint = True
        return replace(failure, code="UNAVAILABLE", reason="")

    def _on_success(self, router: Router | None, reply: Any) -> None:
        self._last_with_reason = None
        if router:
            router.on_reply(reply)

    def _record_attempt[Q, R: Message](self, method: Method[Q, R], request: Q, started: float, result: Any) -> None:
        if method.is_write:
            outcome = write_outcome(result)
            self.record_outcome(outcome)
            for write in writes_in(request):
                self.history.record(write.op_id, started, outcome)

    def _record_failure(self, failure: Failure, node: Target) -> None:
        self._last_failure = (failure, str(node.address))
        if failure.reason:
            self._last_with_reason = self._last_failure

    def _headers(self) -> Headers:
        try:
            return (*self._span.headers(), *self._shared.routing.headers(self._shared.nodes()))
        except Invalid as problem:
            raise self.error(Invalid, str(problem)) from problem

    def back_off(
        self, failure: Failure, node: Target, started: float | None, *, has_progressed: bool = False
    ) -> Steps[None]:
        """Pauses before a retry, or raises the operation's error if there must be no retry.

        ``started`` is None for the failure of a batch entry, which does not affect the node's health. A batch that
        ``has_progressed`` needs no retry budget, because each retry is smaller than the previous attempt.
        """
        if started is not None:
            self._update_health(node, failure, started)
        self._record_failure(failure, node)
        if failure.code in DENIED and not self._has_retried_denial and self._shared.nodes().recover_from_denial():
            self._has_retried_denial = self._needs_endpoint = True
            return
        if not failure.is_retryable():
            raise self._final_error()
        needs_budget = failure.reason == "OVERLOADED" and not self._is_throttled and not has_progressed
        if needs_budget and not self._shared.budget.take():
            raise self._final_error()
        pause = random.uniform(0, self._pause)
        self._pause = min(self._pause * 2, PAUSE_MAX_S)
        if monotonic() + pause > self._deadline - ATTEMPT_MIN_S:
            raise self._final_error()
        yield Pause(pause)

    def _update_health(self, node: Target, failure: Failure, started: float) -> None:
        if isinstance(node, Stream):
            # A stream tracks its own health.
            return
        if failure.is_foreign_cluster():
            self._shared.routing.router().on_foreign_endpoint(self._shared.nodes(), node)
            return
        if failure.reason or not failure.is_retryable():
            self._shared.nodes().mark_healthy(node)
            return
        timed_out = failure.code == "DEADLINE_EXCEEDED"
        # An attempt that the operation's deadline cut short may have been too short for any node.
        if not timed_out or self._deadline - started >= self._attempt_timeout:
            self._shared.nodes().mark_failed(node, started, timed_out, is_retry=self._attempts > 1)

    def _final_error(self) -> Error:
        """Reports the last failure. If that is a connection error, prefers an earlier error from a node."""
        last = self._last_failure or (Failure("DEADLINE_EXCEEDED", "timed out before a request could be sent"), "")
        failure, node = (self._last_with_reason or last) if last[0].is_retryable() else last
        return self.error(failure.error_type(), failure.message, reason=failure.reason, node=node)

    def error[E: Error](self, kind: type[E], message: str, *, reason: str = "", node: str = "") -> E:
        """Returns an error with this operation's details."""
        error = kind(
            message,
            operation=self._name,
            bucket=self._bucket or "default",
            key=decode_name(self.key),
            reason=reason,
            node=node,
            attempts=self._attempts,
            outcome=self._outcome,
        )
        error.op_id, error._uncertain_since = self._op_id, self.history.uncertain_since(self._op_id)
        return error
