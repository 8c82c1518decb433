"""A mock member of the ring, and its long-lived `Serve` streams."""

import contextlib
import math
import queue
import threading
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import grpc
from google.protobuf.message import Message

from .identities import DEFAULT_CLUSTER, named_cluster
from .protocol import RESPONSE_FIELDS, kv, method_name, to_message
from .responses import abort, timed_replies, to_error, watch_end
from .script import HARMLESS_FAILURE, Script

if TYPE_CHECKING:
    from .cluster import MockCluster

MESSAGE_BYTES_MAX = 64 * 1024
# The pause before a new stream to a failed member.
PAUSE_MIN_S, PAUSE_MAX_S = 0.25, 8
# How far a client's clock may be off, because of its resolution.
CLOCK_SLACK_S = 0.02
# The calls that a member receives in place of the endpoints.
FALLBACK_METHODS = {"BatchGet", "BatchPut", "EnsureBucket", "GetRing", "ListKeys", "ReplicaGet", "Serve", "Watch"}


class Member:
    """One entry of a vector's `members`."""

    def __init__(self, name: str, spec: dict[str, Any], address: str, cluster: MockCluster) -> None:
        self.name, self.address, self.cluster = name, address, cluster
        self._spec = spec
        self.id: str = spec.get("id", name).lower()
        self.cluster_id: str = spec.get("cluster", DEFAULT_CLUSTER)
        self.faulty_handshake: dict[str, Any] | None = spec.get("handshake")
        self.streams: list[Stream] = []
        self._paused_until = 0.0

    def describe(self) -> dict[str, Any]:
        """Returns the member's `RingMember`."""
        host, _, port = self.cluster.client_addresses[self.address].rpartition(":")
        return {
            "member_id": self.id,
            "zone": self._spec.get("zone", ""),
            "weight": 1,
            "client_address": self._spec.get("client_address", f"{self._spec.get('host', host)}:{port}"),
            "ip_address": self.cluster.ring.spec.get("ip_addresses", {}).get(self.name, ""),
        }

    def report(self, mismatch: str) -> None:
        self.cluster.mismatches.append(f"member {self.name}: {mismatch}")

    def pause(self) -> None:
        """Records a failure, after which the client must not open a stream for a while."""
        doublings = len(self.streams) - 1 if self.faulty_handshake else 0
        self._paused_until = time.monotonic() + min(PAUSE_MIN_S * 2**doublings, PAUSE_MAX_S)

    def check_call(self, method: str, context: grpc.ServicerContext) -> None:
        """Checks a call that is not a request on the member's stream."""
        if method in FALLBACK_METHODS:
            if not any(stream.is_ready for stream in self.streams):
                self.report(f"{method} arrived before a handshake had succeeded")
            if (cluster := named_cluster(context)) != self.cluster_id:
                self.report(f"the dynamo-cluster of {method} is {cluster!r}")
        elif not any(stream.is_ready and stream.peer == context.peer() for stream in self.streams):
            self.report(f"{method} is not on the connection of a stream whose handshake has succeeded")

    def serve(self, messages: Iterator[Any], context: grpc.ServicerContext) -> Iterator[Message]:
        """Handles a `Serve` call."""
        if (early_s := self._paused_until - time.monotonic()) > CLOCK_SLACK_S:
            self.report(f"stream {len(self.streams) + 1} was opened {early_s:.3f} s before the end of the pause")
        remaining = context.time_remaining()
        if remaining is not None and remaining < 3600:
            self.report(f"a stream has a deadline of {remaining} s")
        if (cluster := named_cluster(context)) != self.cluster_id:
            self.report(f"a stream's dynamo-cluster is {cluster!r}")
        self.cluster.identities.admit(self.name, context)
        stream = Stream(self, context)
        self.streams.append(stream)
        return stream.run(messages)


class Stream:
    """A stream to a member. Checks the rules that hold in every vector, and responds to requests concurrently."""

    def __init__(self, member: Member, context: grpc.ServicerContext) -> None:
        self._member, self._cluster, self._context = member, member.cluster, context
        self.peer = context.peer()
        self.is_ready = False
        self.is_closed = False
        """True once the client has half-closed the stream, or the stream has ended."""
        self._ended = watch_end(context)
        self._outbox: queue.Queue[dict[str, Any]] = queue.Queue()
        """Each item is a `Response`, or an `ends_stream`."""
        self._unanswered: set[int] = set()
        self._clock_origin = (-math.inf, math.inf)
        """The bounds on the time at which the clock of `sent_at_ms` was 0."""

    def run(self, messages: Iterator[Any]) -> Iterator[Message]:
        self._context.send_initial_metadata(())
        threading.Thread(target=self._receive, args=(messages,), daemon=True).start()
        while "ends_stream" not in (item := self._outbox.get()):
            yield to_message(kv.Responses.DESCRIPTOR, {"responses": [item]})
        if item["ends_stream"]["code"] != "OK":
            abort(self._context, item["ends_stream"])

    def release(self) -> None:
        """Fails the requests that have no response yet."""
        for request_id in list(self._unanswered):
            self._send(request_id, {"error": to_error(HARMLESS_FAILURE)})

    def _send(self, request_id: int, response: dict[str, Any]) -> None:
        self._unanswered.discard(request_id)
        self._outbox.put(response | {"id": request_id})

    def _receive(self, messages: Iterator[Any]) -> None:
        is_first = True
        with contextlib.suppress(grpc.RpcError):
            for message in messages:
                if message.ByteSize() > MESSAGE_BYTES_MAX:
                    self._member.report(f"a message has {message.ByteSize()} bytes")
                for request in message.requests:
                    if request.id in self._unanswered:
                        self._member.report(f"two requests in progress have the id {request.id}")
                    self._unanswered.add(request.id)
                    (self._on_handshake if is_first else self._on_request)(request)
                    is_first = False
        self.is_closed = True
        self._outbox.put({"ends_stream": {"code": "OK"}})

    def _on_handshake(self, request: Any) -> None:
        member, ring = self._member, self._cluster.ring
        if not request.HasField("get_ring") or request.get_ring.known_epoch not in ring.epochs:
            member.report(f"the first request of a stream is not get_ring with the ring's epoch: {request}")
        self._check_sent_at(request, self._cluster.started_at)
        response = member.faulty_handshake or {"reply": {}}
        if "reply" in response:
            identity = {"epoch": ring.epoch, "member_id": member.id, "cluster_id": member.cluster_id}
            response = {"reply": identity | response["reply"]}
        if member.faulty_handshake:
            member.pause()
        else:
            self.is_ready = True
        self._respond(request.id, "get_ring", response)

    def _on_request(self, request: Any) -> None:
        script, kind = self._cluster.script, request.WhichOneof("request")
        assert script
        if not self.is_ready:
            self._member.report(f"{kind} is on a stream whose handshake has not succeeded")
        if not 0 < request.timeout_ms / 1000 <= self._cluster.deadline_max_s:
            self._member.report(f"a request has a timeout of {request.timeout_ms} ms")
        self._check_sent_at(request, script.started_at)
        response = script.respond(self._member.address, method_name(kind), getattr(request, kind), request)
        threading.Thread(target=self._respond, args=(request.id, kind, response, script), daemon=True).start()

    def _check_sent_at(self, request: Any, earliest: float) -> None:
        """Checks that a single clock puts every `sent_at_ms` between its `earliest` time and its arrival."""
        sent_at_s = request.sent_at_ms / 1000
        low, high = self._clock_origin
        low, high = self._clock_origin = max(low, earliest - sent_at_s), min(high, time.monotonic() - sent_at_s)
        if not request.sent_at_ms or low > high + CLOCK_SLACK_S:
            self._member.report(f"sent_at_ms is {request.sent_at_ms}, which does not follow a millisecond clock")

    def _respond(self, request_id: int, kind: str, response: dict[str, Any], script: Script | None = None) -> None:
        if script:
            script.wait_for_requests(response.get("after", 0))
        if response.get("silent"):
            return
        for reply in timed_replies(response, self._ended):
            self._send(request_id, {RESPONSE_FIELDS.get(kind, kind): reply})
        if "fail" in response:
            self._send(request_id, {"error": to_error(response["fail"])})
        if "ends_stream" in response:
            self._member.pause()
            self._outbox.put(response)
