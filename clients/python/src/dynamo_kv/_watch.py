"""The state machine of a watch: reconnects and deduplication, as steps that both clients execute."""

import logging
import random
from collections import Counter, deque
from dataclasses import dataclass

from . import _kv_pb2 as kv
from ._attempts import PAUSE_MAX_S, PAUSE_MIN_S
from ._binding import CLUSTER_HEADER
from ._clock import monotonic
from ._errors import Error, Invalid, Unavailable
from ._failures import DENIED, Failure
from ._found import Found, Key, decode_found, decode_name, encode_name
from ._nodes import REPLY_BYTES_MAX, RESOLVE_S, ChannelLease, Node, Nodes
from ._operations import Operations
from ._steps import WATCH, Attempt, AwaitResolution, Pause, Receive, Steps, Stream

# The default time without an event after which a watch fails over.
SILENCE_S = 6.0
# This many consecutive failures are more than the restart of one node, so a warning is logged.
FAILURES_BEFORE_WARNING = 8
# The pause after a node ran out of memory for watches. It doubles, because each attempt lists all watched keys.
TOO_LARGE_PAUSE_MIN_S, TOO_LARGE_PAUSE_MAX_S = 0.25, 30.0

log = logging.getLogger("dynamo_kv")


@dataclass
class Connection:
    """An open stream and its node."""

    stream: Stream
    nodes: Nodes
    node: Node
    lease: ChannelLease
    cluster: str
    """The UUID of the stream's cluster. Empty until a node has reported it."""
    unconfirmed: set[bytes]
    """Previously delivered keys that this stream has not sent yet."""


class WatchState:
    """One watch. It reads only while its caller waits, so gRPC's flow control bounds the backlog of a slow caller."""

    def __init__(self, operations: Operations, target: Key, prefix: bool, silence: float) -> None:
        if not silence > 0:
            raise Invalid("silence must be positive")
        self._ops, self._target, self._prefix, self._silence = operations, encode_name(target), prefix, silence
        self._digests: dict[bytes, int] = {}
        self._pending: deque[Found] = deque()
        self._has_delivered = self._closed = False
        self._connection: Connection | None = None
        # Since the last Ready.
        self._attempts_by_node: Counter[Node] = Counter()
        self._failures, self._last_failure = 0, ""
        self._has_retried_denial = False
        self._too_large_pause = TOO_LARGE_PAUSE_MIN_S
        self.ready = False
        self.followed = self.replicas = 0

    def next(self) -> Steps[Found | None]:
        """Returns the next change, or None once the watch is closed."""
        while not self._pending and not self._closed:
            yield from self._advance()
        return None if self._closed else self._pending.popleft()

    def initial(self, timeout: float) -> Steps[dict[str, Found]]:
        """Returns the part of the initial snapshot that has not been delivered yet."""
        deadline = monotonic() + timeout
        while not self.ready and not self._closed:
            if monotonic() >= deadline:
                cause = f": {self._last_failure}" if self._last_failure else ""
                raise self._error(Failure("DEADLINE_EXCEEDED", f"timed out waiting for the initial snapshot{cause}"))
            yield from self._advance()
        if not self.ready:
            raise self._error(Failure("CANCELLED", "the watch was closed"))
        last = {found.key: found for found in self._pending}
        self._pending.clear()
        return {key: found for key, found in last.items() if found}

    def close(self) -> None:
        """Closes the watch. Thread-safe."""
        self._closed = True
        self._disconnect()

    def _disconnect(self) -> None:
        connection, self._connection, self.followed = self._connection, None, 0
        if connection:
            connection.stream.cancel()

    def _advance(self) -> Steps[None]:
        """Processes one event, or makes one attempt to connect."""
        nodes, connection = self._ops.shared.nodes(), self._connection
        # A stream is unusable after a fork, and in another event loop.
        if connection is None or connection.nodes is not nodes:
            yield from self._connect(nodes)
            return
        started = monotonic()
        event = yield Receive(connection.stream)
        if self._closed:
            return
        router = self._ops.shared.routing.router()
        cluster = router.binding.cluster
        connection.cluster = connection.cluster or cluster
        if connection.cluster != cluster:
            self._disconnect()
        elif isinstance(event, Failure):
            if event.is_foreign_cluster():
                router.on_foreign_endpoint(nodes, connection.node)
            elif event.is_retryable() and not event.reason:
                nodes.mark_failed(connection.node, started, event.code == "DEADLINE_EXCEEDED")
            yield from self._back_off(event, connection.node)
        elif event.HasField("alive"):
            nodes.mark_healthy(connection.node)
            if connection.node.is_member:
                # A switch of the endpoints does not end this stream, so only a check can detect it.
                router.on_attempt(nodes, monotonic())
            self.followed, self.replicas = event.alive.followed, event.alive.replicas
        elif event.HasField("changed"):
            connection.unconfirmed.discard(event.changed.key)
            yield from self._on_changed(event.changed)
        elif event.HasField("ready"):
            self._on_ready(connection.unconfirmed)

    def _connect(self, nodes: Nodes) -> Steps[None]:
        router, now, fallbacks = self._ops.shared.routing.router(), monotonic(), []
        router.on_attempt(nodes, now)
        if router.binding.can_watch_at_members():
            fallbacks = router.fallback_nodes(nodes, self._attempts_by_node, now)
        node = nodes.choose(self._attempts_by_node, fallbacks)
        if node is None:
            yield AwaitResolution(RESOLVE_S)
            if nodes.choose({}) is None:
                yield from self._back_off(Failure("UNAVAILABLE", nodes.last_error))
            return
        self._attempts_by_node[node] += 1
        try:
            headers = self._ops.shared.routing.headers(nodes)
        except Invalid as problem:
            self.close()
            raise self._error(Failure("INVALID_ARGUMENT", str(problem))) from problem
        request = kv.WatchRequest(bucket=self._ops.bucket, reply_bytes_max=REPLY_BYTES_MAX)
        request.resume = self._has_delivered or self.ready
        setattr(request, "prefix" if self._prefix else "key", self._target)
        stream = yield Attempt(node, WATCH, request, self._silence, headers)
        cluster = dict(headers).get(CLUSTER_HEADER, "")
        self._connection = Connection(stream, nodes, node, nodes.lease(node), cluster, set(self._digests))
        if self._closed:
            self._disconnect()

    def _on_changed(self, changed: kv.Changed) -> Steps[None]:
        key = changed.key
        if self._digests.get(key) == changed.digest:
            return
        found = decode_found(self._ops.bucket, key, changed.found)
        if changed.found.left_out:
            try:
                found = yield from self._ops.get(key)
            except Unavailable as error:
                yield from self._back_off(Failure("UNAVAILABLE", str(error)))
                return
            except Error:
                self.close()
                raise
            except BaseException:
                # The caller was interrupted, and may resume. A new stream sends the key again.
                self._disconnect()
                raise
        if found:
            self._digests[key] = changed.digest
        elif self._digests.pop(key, None) is None:
            return
        self._pending.append(found)
        self._has_delivered = True

    def _on_ready(self, removed: set[bytes]) -> None:
        if not self._prefix and not self._has_delivered:
            removed, self._has_delivered = {self._target}, True
        for key in sorted(removed):
            self._digests.pop(key, None)
            self._pending.append(Found(self._ops.bucket, decode_name(key), (), b""))
        self.ready, self._failures, self._too_large_pause = True, 0, TOO_LARGE_PAUSE_MIN_S
        self._has_retried_denial = False
        # When this stream fails, the other healthy nodes are tried first.
        self._attempts_by_node = Counter([self._connection.node] if self._connection else [])

    def _back_off(self, failure: Failure, node: Node | None = None) -> Steps[None]:
        """Pauses before reconnecting. Closes the watch and raises the error if the failure is permanent."""
        self._disconnect()
        self._failures, self._last_failure = self._failures + 1, failure.message
        if failure.code in DENIED and not self._has_retried_denial and self._ops.shared.nodes().recover_from_denial():
            self._has_retried_denial = True
            # The endpoints have the new credentials first.
            self._attempts_by_node.clear()
            return
        if failure.reason == "WATCH_TOO_LARGE" and self.ready:
            # The watch has fitted before, so other clients' watches may be the cause.
            log.warning("%s; the watch keeps trying", self._error(failure, node))
            resume_at = monotonic() + self._too_large_pause
            self._too_large_pause = min(2 * self._too_large_pause, TOO_LARGE_PAUSE_MAX_S)
            while not self._closed and (left := resume_at - monotonic()) > 0:
                yield Pause(min(left, PAUSE_MAX_S))
            return
        if not failure.is_retryable():
            self.close()
            raise self._error(failure, node)
        if self._failures == FAILURES_BEFORE_WARNING:
            log.warning("%s; the watch keeps trying", self._error(failure, node))
        yield Pause(random.uniform(0, min(PAUSE_MIN_S * 2 ** min(self._failures - 1, 8), PAUSE_MAX_S)))

    def _error(self, failure: Failure, node: Node | None = None) -> Error:
        return failure.error_type()(
            failure.message,
            operation="watch_prefix" if self._prefix else "watch",
            bucket=self._ops.bucket or "default",
            key=decode_name(self._target),
            reason=failure.reason,
            node=str(node.address) if node else "",
            attempts=self._failures,
        )
