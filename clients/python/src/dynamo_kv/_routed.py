"""One attempt at a primary of a key, with its hedge."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from . import _kv_pb2 as kv
from ._clock import monotonic
from ._failures import Failure
from ._nodes import Nodes
from ._router import Router, select
from ._steps import GET_AND_TOUCH, GET_LINEARIZABLE, AwaitResponse, Headers, Method, Steps
from ._streams import REQUEST_BYTES_MAX, Exchange, Stream

# A wait that ends this much too late shows that the process was paused. The wait is then extended by the same time,
# so that the streams' threads can read the responses that have arrived.
LATE_S = 0.02
REPLACED = Failure("UNAVAILABLE", "the node was slow, and the request went to another node", outcome="unknown")


@dataclass(slots=True)
class RoutedRequest:
    """A single-key request on its way to the key's primaries."""

    router: Router
    nodes: Nodes
    method: Method[Any, Any]
    request: Any
    tried: set[object]
    """The ids of the members, and the endpoints, that the request was sent to."""
    deadline: float
    attempt_timeout: float

    def choose(self, now: float, *, is_hedge: bool = False) -> Stream | None:
        """Returns the stream for the next attempt, or None if no ready primary is left."""
        if not self.router.binding.can_use_members(now, self.deadline, self.attempt_timeout):
            return None
        target, prefers_zone = route_of(self.method, self.request)
        streams = self.router.ready_primaries(target.bucket, target.key, now, prefers_zone=prefers_zone)
        return select(streams, self.tried, now, is_hedge=is_hedge)

    def attempt(
        self, stream: Stream, now: float, headers: Headers, on_hedge: Callable[[float], None], exchanges: list[Exchange]
    ) -> Steps[None]:
        """Sends the request, and a hedge if it is slow. Waits for a success, or until both have failed.

        Appends the attempts to ``exchanges``, none if the stream was closed concurrently. ``on_hedge`` receives the
        time of the hedge, and prepares the request for it.
        """
        delay = self.router.hedge_delay(self.method)
        is_large = self.request.ByteSize() > REQUEST_BYTES_MAX
        may_hedge = self.method.can_hedge and self.router.settings.has_hedging and not is_large
        first = self._exchange(stream, now, delay.seconds)
        try:
            if is_large:
                is_sent = stream.submit_unary(first, self.request, headers)
            else:
                is_sent = stream.submit(first, self.request, headers, may_hedge=may_hedge)
                self.router.hedge_budget.deposit()
            if not is_sent:
                return
            exchanges.append(first)
            self.tried.add(stream.member.id)
            second = (yield from self._await_hedge_target(first)) if may_hedge else None
            if second and (hedge := self._hedge(second, first.hedge_delay, headers, on_hedge)):
                exchanges.append(hedge)
                if self.method is GET_AND_TOUCH:
                    # Without an op_id, a hedge that outlived the call could change the TTL of a later value.
                    first.is_abandoned, first.wake = True, None
                    exchanges[0] = replace(first, result=REPLACED)
            if (yield from await_success(exchanges)) and not is_large:
                delay.record(monotonic() - now)
            if is_large and isinstance(first.result, Failure) and monotonic() >= first.deadline:
                # gRPC has applied the deadline, possibly before `await_success`.
                stream.expire(first)
        finally:
            for exchange in first, *exchanges:
                exchange.is_abandoned, exchange.wake = True, None

    def _exchange(self, stream: Stream, now: float, hedge_delay: float) -> Exchange:
        is_cut_short = self.deadline < now + self.attempt_timeout
        deadline = self.deadline if is_cut_short else now + self.attempt_timeout
        return Exchange(stream, self.method, now, deadline, hedge_delay, self._replace_silent, is_cut_short)

    def _replace_silent(self, since: float) -> None:
        """Replaces all streams and channels that are silent, because a NAT gateway may have forgotten them all."""
        self.router.replace_silent(since)
        self.nodes.replace_silent(since)

    def _await_hedge_target(self, first: Exchange) -> Steps[Stream | None]:
        """Returns the stream for a hedge once the request is slow, or None if it is answered or about to time out."""
        now = first.started
        # A primary or the budget can be unavailable for a moment, so the check is repeated after each delay.
        while now + first.hedge_delay < first.deadline:
            yield from await_any([first], now + first.hedge_delay)
            if first.result is not None or (now := monotonic()) >= first.deadline:
                break
            if (stream := self.choose(now, is_hedge=True)) and self.router.hedge_budget.take():
                return stream
        return None

    def _hedge(
        self, stream: Stream, hedge_delay: float, headers: Headers, on_hedge: Callable[[float], None]
    ) -> Exchange | None:
        now = monotonic()
        on_hedge(now)
        hedge = self._exchange(stream, now, hedge_delay)
        if not stream.submit(hedge, self.request, headers, may_hedge=self.method is not GET_AND_TOUCH):
            return None
        self.tried.add(stream.member.id)
        return hedge


def route_of(method: Method[Any, Any], request: Any) -> tuple[Any, bool]:
    """Returns the message that has the request's bucket and key, and whether any primary can coordinate the request."""
    match request:
        case kv.OverwriteRequest():
            return request.put, True
        case kv.GetAndTouchRequest():
            return request.get, request.tolerance_ms > 0
        case kv.PutIfRequest():
            return request.put, False
        case kv.DeleteIfRequest():
            return request.delete, False
        case _:
            return request, method is not GET_LINEARIZABLE


def await_success(exchanges: list[Exchange]) -> Steps[bool]:
    """Waits until an exchange has succeeded, or all have failed or timed out. Returns true after a success."""
    while True:
        unanswered = []
        for exchange in exchanges:
            result = exchange.result
            if result is None:
                unanswered.append(exchange)
            elif not isinstance(result, Failure):
                return True
        if not unanswered:
            return False
        oldest = unanswered[0]
        yield from await_any(unanswered, oldest.deadline)
        if oldest.result is None and monotonic() >= oldest.deadline:
            oldest.stream.expire(oldest)


def await_any(exchanges: list[Exchange], until: float) -> Steps[None]:
    """Waits until an exchange has a result, or until a monotonic time."""
    now = monotonic()
    while True:
        yield AwaitResponse(exchanges, max(0, until - now))
        if any(exchange.result is not None for exchange in exchanges):
            return
        # The timers of some event loops fire slightly early.
        if (now := monotonic()) >= until:
            break
    if now > until + LATE_S:
        yield AwaitResponse(exchanges, LATE_S)
