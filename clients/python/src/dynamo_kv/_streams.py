"""A multiplexed ``Serve`` stream to one member of the ring.

Both clients run their streams in daemon threads, with gRPC's blocking API. A ``grpc.aio`` stream would belong to one
event loop, and would leave pending tasks in it for as long as the client exists.
"""

import contextlib
import itertools
import math
import os
import queue
import threading
import uuid
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import grpc

from . import _kv_pb2 as kv
from ._clock import GrpcTimeout, monotonic
from ._config import Secrets
from ._failures import Failure
from ._location import Location
from ._nodes import REPLY_BYTES_MAX, Address, connect, resolve_member
from ._process import process
from ._ring import Member, Ring
from ._steps import SERVE, Headers, Method

# The size limits of a message, and of a request in it. A larger request is a unary call.
MESSAGE_BYTES_MAX, REQUEST_BYTES_MAX = 64 << 10, 32 << 10
# A message can hold other responses in addition to one of the maximum size.
RESPONSES_BYTES_MAX = 2 * REPLY_BYTES_MAX
# The pause before a member gets a new stream. It doubles with each consecutive failed handshake.
REOPEN_MIN_S, REOPEN_MAX_S = 0.25, 8.0
# The time for the DNS lookup of a member that has an IP address. Each consecutive failed handshake adds as much.
LOOKUP_S = 1.0
# How often an idle stream with unanswered requests checks their timeouts.
EXPIRY_POLL_S = 0.1
# The range of `Request.timeout_ms` and `Request.hedge_after_ms`.
DURATION_MS_MAX = 2**32 - 1

TIMED_OUT = Failure("DEADLINE_EXCEEDED", "the node did not respond in time", outcome="unknown")
WRONG_RESPONSE = Failure("INTERNAL", "the node's response does not match the request", outcome="unknown")


@dataclass(frozen=True)
class Identity:
    """The credentials that a stream was opened with."""

    secrets: Secrets | None = None
    authorization: Headers = ()


@dataclass(eq=False, slots=True)
class Exchange:
    """One attempt at a member, and its result. Times are monotonic seconds."""

    stream: Stream
    method: Method[Any, Any]
    started: float
    deadline: float
    hedge_delay: float
    on_silence: Callable[[float], None]
    """Receives ``started`` if the attempt's timeout ends the stream."""
    is_cut_short: bool = False
    """The operation's deadline has shortened the attempt, so a timeout is no evidence against the member."""
    id: int = 0
    is_abandoned: bool = False
    """No caller waits for the result any longer."""
    result: Any = None
    """The reply or a Failure. None while the request is unanswered."""
    wake: Callable[[None], object] | None = None

    def complete(self, result: Any) -> None:
        """Sets the result, and wakes the caller."""
        self.result = result
        if wake := self.wake:
            wake(None)


class Stream:
    """A stream and its connection, from the handshake to the end. Thread-safe."""

    def __init__(
        self,
        member: Member,
        location: Location,
        ring: Ring,
        identity: Identity,
        failed_handshakes: int,
        on_loss: Callable[[], None],
    ) -> None:
        """``on_loss`` is called after a failure that suggests that the ring has changed."""
        self.member, self.address, self.identity = member, member.address, identity
        self.failed_handshakes = failed_handshakes
        """The member's number of consecutive failed handshakes."""
        self.reopen_at = math.inf
        """When the member may get another stream. Infinite while this stream is opening or ready."""
        self.peer: Address | None = None
        """The resolved address of the connection."""
        self._ring, self._on_loss = ring, on_loss
        self._location, self._ip = location, location.next_ip()
        self._metadata: Headers = (("dynamo-cluster", str(uuid.UUID(bytes=ring.cluster_id))), *identity.authorization)
        self._created_at = self._received_at = monotonic()
        self._has_handshake = self._has_ended = False
        self._lock = threading.Lock()
        self._ids = itertools.count(1)
        # The unanswered requests, oldest first. Gets are separate, because they have their own hedge delay.
        self._gets: dict[int, Exchange] = {}
        self._others: dict[int, Exchange] = {}
        self._unary_calls: dict[Exchange, Any] = {}
        self._outbox: list[bytes] = []
        self._sender_wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._channel: Any = None
        self._call: Any = None
        self._timer: threading.Timer | None = None

    def open(self, timeout: float, headers: Headers) -> None:
        """Connects and makes the handshake in the background, within ``timeout`` seconds."""
        self._metadata = (*self._metadata, *headers)
        if not process.start_thread(lambda: self._run(timeout), "dynamo-kv-stream"):
            self._end("no thread is available")

    def is_ready(self) -> bool:
        """Returns true if the stream accepts requests."""
        return self._has_handshake and self.reopen_at == math.inf

    def is_silent_since(self, since: float) -> bool:
        """Returns true if the stream has delivered nothing after this time."""
        return self._received_at <= since

    def is_overdue(self, now: float) -> bool:
        """Returns true if a request has been unanswered for longer than its hedge delay."""
        for pending in self._gets, self._others:
            if not pending:
                continue
            with self._lock:
                oldest = next(iter(pending.values()), None)
            if oldest and now > oldest.started + oldest.hedge_delay:
                return True
        return False

    # --- Requests

    def submit(self, exchange: Exchange, request: Any, headers: Headers, *, may_hedge: bool) -> bool:
        """Queues a request until the next ``flush``. Returns false if the stream no longer accepts requests."""
        method = exchange.method
        message = kv.Requests()
        entry = self._add_entry(message, exchange.started, exchange.deadline)
        getattr(entry, method.request_field).CopyFrom(request)
        if headers:
            entry.traceparent = dict(headers).get("traceparent", "")
        if may_hedge and method.is_write:
            entry.hedge_after_ms = encode_duration(exchange.hedge_delay)
        data = message.SerializeToString()
        with self._lock:
            if not self.is_ready():
                return False
            exchange.id = entry.id
            (self._gets if method.request_field == "get" else self._others)[exchange.id] = exchange
            self._outbox.append(data)
        return True

    def _add_entry(self, message: kv.Requests, now: float, deadline: float) -> kv.Request:
        sent_at_ms = 1 + max(0, int((now - self._created_at) * 1000))
        return message.requests.add(
            id=next(self._ids), timeout_ms=encode_duration(deadline - now), sent_at_ms=sent_at_ms
        )

    def flush(self) -> None:
        """Sends the queued requests in the background."""
        if self._outbox and self._sender_wakeups.empty():
            self._sender_wakeups.put(None)

    def submit_unary(self, exchange: Exchange, request: Any, headers: Headers) -> bool:
        """Starts a unary call on the stream's connection. Returns false if the stream no longer accepts requests."""

        def on_done(call: Any) -> None:
            with self._lock:
                del self._unary_calls[exchange]
            exchange.complete(call.result() if call.code() == grpc.StatusCode.OK else Failure.from_rpc(call))

        timeout = GrpcTimeout(exchange.deadline - exchange.started)
        with self._lock:
            if not self.is_ready():
                return False
            stub = exchange.method.bind(self._channel)
            call = stub.future(request, timeout=timeout, metadata=(*headers, *self._metadata))
            self._unary_calls[exchange] = call
        call.add_done_callback(on_done)
        return True

    def expire(self, exchange: Exchange) -> None:
        """Fails an attempt that has timed out. Ends the stream if it has delivered nothing since the attempt began."""
        with self._lock:
            self._take(exchange.id)
        if exchange.result is None:
            exchange.complete(TIMED_OUT)
        if self.is_silent_since(exchange.started) and not exchange.is_cut_short:
            self._abort("the node stopped responding")
            exchange.on_silence(exchange.started)

    def expire_abandoned(self, now: float) -> None:
        """Applies the timeouts of requests that no caller waits for, such as those whose hedge has succeeded."""
        for pending in self._gets, self._others:
            while pending:
                with self._lock:
                    oldest = next(iter(pending.values()), None)
                if not (oldest and oldest.is_abandoned and now >= oldest.deadline):
                    break
                self.expire(oldest)

    def _take(self, request_id: int) -> Exchange | None:
        return self._gets.pop(request_id, None) or self._others.pop(request_id, None)

    def _unanswered(self) -> list[Exchange]:
        with self._lock:
            return [*self._gets.values(), *self._others.values(), *self._unary_calls]

    # --- Closing

    def half_close(self) -> None:
        """Lets the unanswered requests finish, and accepts no more. Takes no lock, so a finalizer can call it."""
        if self.reopen_at == math.inf:
            self.reopen_at = 0.0
            self._sender_wakeups.put(None)

    def close(self) -> None:
        """Ends the stream and its connection, and fails the unanswered requests."""
        self.half_close()
        self._abort("the client closed the stream")

    def _close_when_idle(self) -> None:
        self.half_close()
        if all(exchange.is_abandoned for exchange in self._unanswered()):
            self.close()

    def _abort(self, cause: str) -> None:
        self._end(cause)
        with self._lock:
            calls = [self._call, *self._unary_calls.values()]
        for call in calls:
            if call is not None:
                call.cancel()

    def _abort_after(self, seconds: float, cause: str) -> None:
        timer = threading.Timer(min(seconds, threading.TIMEOUT_MAX), self._abort, (cause,))
        with self._lock:
            if self._has_ended:
                return
            previous, self._timer = self._timer, timer
        if previous:
            previous.cancel()
        if not process.start_thread(timer.run, "dynamo-kv-timer"):
            self._abort(cause)

    def _end(self, cause: str) -> None:
        with self._lock:
            if self.reopen_at == math.inf and not self._has_handshake:
                self._location.on_failure(self._ip)
                if self._ip:
                    self.reopen_at = 0.0
            if self.reopen_at == math.inf:
                self.failed_handshakes += not self._has_handshake
                self.reopen_at = monotonic() + reopen_pause(self.failed_handshakes)
                if self.failed_handshakes <= 1:
                    self._on_loss()
            self._has_ended = True
            unanswered = [*self._gets.values(), *self._others.values()]
            for requests in self._gets, self._others, self._outbox:
                requests.clear()
        if self._timer:
            self._timer.cancel()
        self._sender_wakeups.put(None)
        for exchange in unanswered:
            exchange.complete(Failure("UNAVAILABLE", f"the stream to the node ended: {cause}", outcome="unknown"))

    # --- The stream's threads

    def _run(self, timeout: float) -> None:
        pid = os.getpid()
        try:
            if self._location.ip and not self._ip:
                self._abort_after(LOOKUP_S * (self.failed_handshakes + 1), "the DNS lookup timed out")
            if not (addresses := resolve_member(self.address, self._ip)):
                return
            # Consecutive handshakes try the addresses of a name in turn.
            address = self.peer = addresses[self.failed_handshakes % len(addresses)]
            with process.in_background(pid, self._close_when_idle) as may_run:
                if may_run and not self._has_ended:
                    with connect(address, self.identity.secrets, reply_bytes_max=RESPONSES_BYTES_MAX) as self._channel:
                        self._serve(timeout)
        finally:
            self._end("no connection was made")

    def _serve(self, timeout: float) -> None:
        self._abort_after(timeout, "the handshake timed out")
        stub = self._channel.stream_stream(SERVE.path, response_deserializer=kv.Responses.FromString)
        cause = "the node closed it"
        try:
            self._call = stub(self._messages(timeout), metadata=self._metadata)
            for message in self._call if not self._has_ended else ():
                self._received_at = monotonic()
                if self._has_handshake:
                    self._deliver(message.responses)
                elif message.responses and not self._finish_handshake(message.responses[0].get_ring):
                    break
        except grpc.RpcError as error:
            cause = Failure.from_rpc(error).message
            # The error is the call itself, and its traceback would keep it alive in a reference cycle.
            error.__traceback__ = None
        # A call's finalizer takes a lock (``_Rendezvous.__del__`` in grpc/_channel.py). At interpreter exit, one of
        # gRPC's daemon threads can be stopped while it holds that lock, so the call must be freed before then.
        self._call = None
        self._end(cause)
        with self._lock:
            calls = list(self._unary_calls.values())
        # Closing the connection would cancel these calls.
        for call in calls:
            with contextlib.suppress(grpc.FutureCancelledError):
                call.exception()

    def _finish_handshake(self, reply: kv.GetRingResponse) -> bool:
        if (reply.member_id, reply.cluster_id) != (self.member.id, self._ring.cluster_id):
            return False
        with self._lock:
            if self.reopen_at != math.inf:
                return False
            self._has_handshake, self.failed_handshakes = True, 0
            if self._timer:
                self._timer.cancel()
        return True

    def _deliver(self, responses: Iterable[kv.Response]) -> None:
        with self._lock:
            answered = [(self._take(response.id), response) for response in responses]
        for exchange, response in answered:
            if exchange:
                exchange.complete(decode_response(response, exchange.method))

    def _await_wakeup(self) -> None:
        """Waits for requests to send, and applies the timeouts of abandoned requests while the client is idle."""
        while True:
            try:
                return self._sender_wakeups.get(timeout=EXPIRY_POLL_S if self._gets or self._others else None)
            except queue.Empty:
                self.expire_abandoned(monotonic())

    def _messages(self, timeout: float) -> Iterator[bytes]:
        """Yields the serialized messages. gRPC sends them from its own thread, and then half-closes the stream."""
        handshake, now = kv.Requests(), monotonic()
        self._add_entry(handshake, now, now + timeout).get_ring.CopyFrom(
            kv.GetRingRequest(known_epoch=self._ring.epoch)
        )
        yield handshake.SerializeToString()
        is_open = True
        while is_open:
            self._await_wakeup()
            with self._lock:
                requests, self._outbox, is_open = self._outbox, [], self.reopen_at == math.inf
            yield from pack(requests)
        # A frozen node would never end the stream.
        now = monotonic()
        deadline = max([now + timeout, *(exchange.deadline for exchange in self._unanswered())])
        self._abort_after(deadline - now, "the node stopped responding")


def pack(requests: list[bytes]) -> Iterator[bytes]:
    """Merges serialized ``Requests`` messages up to the size limit. In protobuf, concatenation is a merge."""
    start = size = 0
    for end, request in enumerate(requests):
        if size + len(request) > MESSAGE_BYTES_MAX:
            yield b"".join(requests[start:end])
            start, size = end, 0
        size += len(request)
    if size:
        yield b"".join(requests[start:])


def decode_response(response: kv.Response, method: Method[Any, Any]) -> Any:
    """Returns the reply that the unary call would have returned, or a Failure."""
    kind = response.WhichOneof("response")
    if kind == "error":
        return Failure.from_entry(response.error)
    reply = getattr(response, kind) if kind else None
    return reply if isinstance(reply, method.reply) else WRONG_RESPONSE


def encode_duration(seconds: float) -> int:
    """Converts a duration to milliseconds. The result is at least 1, because 0 means unset."""
    return max(1, round(min(seconds * 1000, DURATION_MS_MAX)))


def reopen_pause(failed_handshakes: int) -> float:
    """Returns the seconds for which a member gets no new stream."""
    return min(REOPEN_MIN_S * 2.0 ** min(max(failed_handshakes - 1, 0), 16), REOPEN_MAX_S)
