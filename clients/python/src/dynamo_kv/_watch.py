"""One watch: what its caller has been told, and its stream of the moment. As steps that both clients carry out."""

from __future__ import annotations

import logging
import random
import time
from collections import Counter, deque
from dataclasses import dataclass

from . import _kv_pb2 as kv
from ._attempts import PAUSE_MAX_S, PAUSE_MIN_S, WATCH, Attempt, Failure, LookUp, Pause, Receive, Steps, Stream
from ._errors import Error, Invalid, Unavailable
from ._found import Found, Key, found_out, name_in, name_out
from ._nodes import LOOK_S, REPLY_BYTES_MAX, Node, Nodes
from ._operations import Operations

# After so many failures in a row it is no restart of one node, and the log says so.
FAILURES_LOGGED = 8
# The pause after a node ran out of memory for watches. It doubles, because each attempt lists all watched keys.
TOO_LARGE_PAUSE_MIN_S, TOO_LARGE_PAUSE_MAX_S = 0.25, 30.0

log = logging.getLogger("dynamo_kv")


@dataclass
class Connected:
    """A stream, and where it comes from."""

    stream: Stream
    nodes: Nodes
    node: Node
    unnamed: set[bytes]
    """Keys that were there before, and that this stream has not named."""


class Watching:
    """It reads only while its caller waits. So gRPC's flow control bounds what waits for a slow one."""

    def __init__(self, do: Operations, what: Key, prefix: bool, silence: float) -> None:
        if not silence > 0:
            raise Invalid("a timeout is more than 0 seconds")
        self._do, self._what, self._prefix, self._silence = do, name_in(what), prefix, silence
        self._digests: dict[bytes, int] = {}
        self._untold: deque[Found] = deque()
        self._told = self._closed = False
        self._connected: Connected | None = None
        # Since the last Ready.
        self._asked: Counter[Node] = Counter()
        self._failures = 0
        self._too_large_pause = TOO_LARGE_PAUSE_MIN_S
        self.ready = False
        self.followed = self.replicas = 0

    def next(self) -> Steps[Found | None]:
        """The next change; None once the watch is closed."""
        while not self._untold and not self._closed:
            yield from self._advance()
        return None if self._closed else self._untold.popleft()

    def initial(self) -> Steps[dict[str, Found]]:
        """What is left of the first picture."""
        while not self.ready and not self._closed:
            yield from self._advance()
        if not self.ready:
            raise self._error(Failure("CANCELLED", "the watch was closed"))
        last = {found.key: found for found in self._untold}
        self._untold.clear()
        return {key: found for key, found in last.items() if found}

    def close(self) -> None:
        """Any thread may call this."""
        self._closed = True
        self._disconnect()

    def _disconnect(self) -> None:
        connected, self._connected, self.followed = self._connected, None, 0
        if connected:
            connected.stream.cancel()

    def _advance(self) -> Steps[None]:
        """Takes one event, or one step towards a stream."""
        nodes, connected = self._do.shared.nodes(), self._connected
        # A stream is of no use after a fork, or in another event loop.
        if connected is None or connected.nodes is not nodes:
            yield from self._connect(nodes)
            return
        began = time.monotonic()
        event = yield Receive(connected.stream)
        if self._closed:
            return
        if isinstance(event, Failure):
            if event.is_momentary() and not event.reason:
                nodes.put_aside(connected.node, began, event.code == "DEADLINE_EXCEEDED")
            yield from self._failed(event, connected.node)
        elif event.HasField("alive"):
            nodes.answered(connected.node)
            self.followed, self.replicas = event.alive.followed, event.alive.replicas
        elif event.HasField("changed"):
            connected.unnamed.discard(event.changed.key)
            yield from self._changed(event.changed)
        elif event.HasField("ready"):
            self._complete(connected.unnamed)

    def _connect(self, nodes: Nodes) -> Steps[None]:
        node = nodes.choose(self._asked)
        if node is None:
            yield LookUp(LOOK_S)
            if nodes.choose({}) is None:
                yield from self._failed(Failure("UNAVAILABLE", nodes.problem or "no node is known"))
            return
        self._asked[node] += 1
        try:
            headers = nodes.authorization()
        except Invalid as problem:
            self.close()
            raise self._error(Failure("INVALID_ARGUMENT", str(problem))) from problem
        request = kv.WatchRequest(bucket=self._do.bucket, reply_bytes_max=REPLY_BYTES_MAX)
        setattr(request, "prefix" if self._prefix else "key", self._what)
        stream = yield Attempt(node, WATCH, request, self._silence, headers)
        self._connected = Connected(stream, nodes, node, set(self._digests))
        if self._closed:
            self._disconnect()

    def _changed(self, changed: kv.Changed) -> Steps[None]:
        key = changed.key
        if self._digests.get(key) == changed.digest:
            return
        found = found_out(self._do.bucket, key, changed.found)
        if changed.found.left_out:
            try:
                found = yield from self._do.get(key)
            except Unavailable as error:
                yield from self._failed(Failure("UNAVAILABLE", str(error)))
                return
            except Error:
                self.close()
                raise
            except BaseException:
                # The caller was interrupted, and may come back. A new stream names the key again.
                self._disconnect()
                raise
        if found:
            self._digests[key] = changed.digest
        elif self._digests.pop(key, None) is None:
            return
        self._untold.append(found)
        self._told = True

    def _complete(self, gone: set[bytes]) -> None:
        if not self._prefix and not self._told:
            gone, self._told = {self._what}, True
        for key in sorted(gone):
            self._digests.pop(key, None)
            self._untold.append(Found(self._do.bucket, name_out(key), (), b""))
        self.ready, self._failures, self._too_large_pause = True, 0, TOO_LARGE_PAUSE_MIN_S
        # Of nodes that do equally well, the one that has just failed comes last.
        self._asked = Counter([self._connected.node] if self._connected else [])

    def _failed(self, failure: Failure, node: Node | None = None) -> Steps[None]:
        """Waits before the next stream. Raises what the caller is told, if there should be none."""
        self._disconnect()
        self._failures += 1
        if failure.reason == "WATCH_TOO_LARGE" and self.ready:
            # The watch has fitted before, so other clients' watches may be the cause.
            log.warning("%s; the watch keeps trying", self._error(failure, node))
            resume_at = time.monotonic() + self._too_large_pause
            self._too_large_pause = min(2 * self._too_large_pause, TOO_LARGE_PAUSE_MAX_S)
            while not self._closed and (left := resume_at - time.monotonic()) > 0:
                yield Pause(min(left, PAUSE_MAX_S))
            return
        # During an upgrade only some nodes can watch.
        others = failure.code == "UNIMPLEMENTED" and not self._do.shared.nodes().all_among(self._asked)
        if not failure.is_momentary() and not others:
            self.close()
            raise self._error(failure, node)
        if self._failures == FAILURES_LOGGED:
            log.warning("%s; the watch keeps trying", self._error(failure, node))
        yield Pause(random.uniform(0, min(PAUSE_MIN_S * 2 ** min(self._failures - 1, 8), PAUSE_MAX_S)))

    def _error(self, failure: Failure, node: Node | None = None) -> Error:
        return failure.kind()(
            failure.message,
            operation="watch_prefix" if self._prefix else "watch",
            bucket=self._do.bucket or "default",
            key=name_out(self._what),
            reason=failure.reason,
            node=str(node.address) if node else "",
            attempts=self._failures,
        )
