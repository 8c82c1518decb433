"""Ring-aware routing: keeps the ring and the streams to its members up to date, and selects a key's primary.

clients/conformance/routing.md specifies the rules.
"""

import contextlib
import logging
import math
import os
import random
import threading
import weakref
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import grpc

from . import _kv_pb2 as kv
from ._binding import Binding, format_cluster
from ._budget import Budget
from ._clock import GrpcTimeout, monotonic
from ._config import Credentials, RoutingSettings
from ._errors import Invalid
from ._failures import Failure
from ._hedging import HedgeDelay
from ._location import Location
from ._nodes import Address, Node, Nodes, connect
from ._process import can_block_in_threads, process
from ._ring import Member, Ring
from ._steps import GET, GET_RING, Headers, Method
from ._streams import Identity, Stream

# The interval of ring requests, normally and while the ring is suspect.
REFRESH_S, REFRESH_SUSPECT_S = 30.0, 1.0
# The interval at which the credential files are read.
RELOAD_S = 1.0
# The capacity of the hedge budget, and the amount that each request adds to it.
HEDGES_MAX, HEDGES_PER_REQUEST = 100.0, 0.05
# This many failed handshakes in a row cause a warning.
HANDSHAKES_BEFORE_WARNING = 3

log = logging.getLogger("dynamo_kv")


@dataclass(frozen=True)
class Status:
    """A snapshot of a client's routing state."""

    cluster: str
    """The UUID of the client's cluster. Empty until a node has reported it."""
    zone: str
    """The client's zone, or an empty string."""
    members: tuple[str, ...]
    """The ids of the ring's members. Empty without a ring."""
    connected: tuple[str, ...]
    """The ids of the members to which the client has a ready stream."""


class Router:
    """The ring and the streams of one client in one process. Thread-safe. No method waits for the network."""

    def __init__(
        self, settings: RoutingSettings, credentials: Credentials | None, timeout: float, parent: Binding | None = None
    ) -> None:
        """``timeout`` limits ring requests and handshakes, in seconds."""
        self.settings, self._credentials, self._timeout = settings, credentials, timeout
        self.binding = Binding(parent, timeout)
        self._warnings: set[str] = set()
        self.hedge_budget = Budget(HEDGES_MAX, HEDGES_PER_REQUEST)
        self._get_delay, self._other_delay = HedgeDelay(), HedgeDelay()
        self._lock = threading.Lock()
        self._ring: Ring | None = None
        self._requested_at = -math.inf
        self._is_suspect = self._is_requesting = self._is_closed = False
        self._ring_call: Any = None
        self._identity: Identity | None = None if credentials else Identity()
        self._reload_at = 0.0
        self._streams: dict[str, Stream] = {}
        """The latest stream of each member, by member id."""
        self._locations: dict[tuple[str, str], Location] = {}
        """The location of each member of the ring, by member id and address."""
        self._has_reached_member = False
        """A request has found a ready member at some time."""
        self._has_ring_endpoint_failed = False
        """The last request for the ring failed at an endpoint."""
        self._fallback_offset = random.randrange(1 << 16)
        """The position in the ring of the preferred fallback node. It spreads the clients over the members."""
        self._all_streams: weakref.WeakSet[Stream] = weakref.WeakSet()

    def hedge_delay(self, method: Method[Any, Any]) -> HedgeDelay:
        """Returns the hedge delay that applies to a method."""
        return self._get_delay if method is GET else self._other_delay

    def status(self) -> Status:
        """Returns the cluster, the zone and the members."""
        with self._lock:
            members = tuple(member.id for member in self._ring.members) if self._ring else ()
            connected = tuple(name for name in members if name in self._streams and self._streams[name].is_ready())
            return Status(self.binding.cluster, self.settings.zone, members, connected)

    def _warn_once(self, message: str, *arguments: object) -> None:
        with self._lock:
            is_new = message not in self._warnings
            self._warnings.add(message)
        if is_new:
            log.warning(message, *arguments)

    # --- The cluster

    def on_attempt(self, nodes: Nodes, now: float) -> None:
        """Starts a check of the cluster if one is due."""
        self.binding.on_attempt(nodes, self._ring, now, self._move)

    def on_foreign_endpoint(self, nodes: Nodes, node: Node) -> None:
        """Handles a rejection by an endpoint that leads to another cluster."""
        nodes.mark_foreign(node)
        self.binding.is_in_doubt = True

    def _move(self, cluster: str) -> None:
        with self._lock:
            self._retain_streams(())
            self._ring, self._is_suspect, self.binding.cluster = None, True, cluster

    # --- Streams

    def ready_primaries(self, bucket: str, key: bytes, now: float, *, prefers_zone: bool) -> list[Stream]:
        """Returns the ready streams to a key's primaries in order of preference, and opens the missing ones."""
        if (ring := self._ring) is None:
            return []
        streams = []
        for member in ring.primaries(bucket, key, self.settings.zone if prefers_zone else ""):
            stream = self._streams.get(member.id)
            if stream and stream.failed_handshakes and self._has_reached_member:
                self._mark_suspect()
            if stream is None or now >= stream.reopen_at:
                self._open(member, ring, stream)
                continue
            stream.expire_abandoned(now)
            if stream.is_ready():
                self._has_reached_member = True
                streams.append(stream)
        return streams

    def fallback_nodes(self, nodes: Nodes, attempts: Mapping[Node, int], now: float) -> list[Node]:
        """Returns the ready members that compete with the endpoints for a request that is not a single-key request.

        There are none while an endpoint is neither tried nor marked as failed. In the background, refreshes the ring if
        that is due, and opens streams if no ready member is left.
        """

        def is_usable(node: Node) -> bool:
            return not attempts.get(node) and node.skip_until <= now

        if not self.settings.is_enabled or not nodes.has_resolved:
            return []
        self.refresh(nodes, now)
        if any(map(is_usable, nodes.endpoint_nodes())):
            return []
        members = nodes.member_nodes(self._ready_addresses())
        if usable := next(filter(is_usable, members), None):
            return [usable]
        self.ready_primaries("", random.randbytes(8), now, prefers_zone=False)
        return members

    def _ready_addresses(self) -> dict[object, Address]:
        """Returns the address of each ready stream, in the order of the ring from the preferred fallback node."""
        if (ring := self._ring) is None:
            return {}
        first = self._fallback_offset % len(ring.members)
        streams = (self._streams.get(member.id) for member in ring.members[first:] + ring.members[:first])
        return {stream: stream.peer for stream in streams if stream and stream.peer and stream.is_ready()}

    def _open(self, member: Member, ring: Ring, previous: Stream | None) -> None:
        with self._lock:
            is_current = ring is self._ring and previous is self._streams.get(member.id)
            if not is_current or not member.address or self._identity is None or self._is_closed:
                return
            failed_handshakes = previous.failed_handshakes if previous else 0
            location = self._locations[member.id, member.address]
            stream = Stream(member, location, ring, self._identity, failed_handshakes, self._mark_suspect)
            self._streams[member.id] = stream
            self._all_streams.add(stream)
        stream.open(self._timeout, self.settings.priority)
        if failed_handshakes == HANDSHAKES_BEFORE_WARNING:
            self._warn_once(
                "cannot connect to member %s at %s, so its requests go to other members or the endpoints; "
                "set DYNAMO_ROUTING=off if the members are not reachable from this network",
                member.id,
                member.address,
            )

    def _retain_streams(self, members: Sequence[Member]) -> None:
        """Half-closes and forgets the streams to all other members and addresses. The caller holds the lock."""
        current = {(member.id, member.address) for member in members}
        for member_id, stream in list(self._streams.items()):
            if (member_id, stream.address) not in current:
                del self._streams[member_id]
                stream.half_close()

    def _update_locations(self, members: Sequence[Member]) -> None:
        """Stores the members' IP addresses. A new address ends a member's pause. The caller holds the lock."""
        previous, self._locations = self._locations, {}
        for member in members:
            key = member.id, member.address
            location = self._locations[key] = previous.get(key) or Location(member.ip)
            stream = self._streams.get(member.id)
            if location.update(member.ip) and stream and stream.failed_handshakes:
                self._streams.pop(member.id).half_close()

    def replace_silent(self, since: float) -> None:
        """Half-closes the ready streams that have delivered nothing after ``since``."""
        with self._lock:
            for stream in self._streams.values():
                if stream.is_ready() and stream.is_silent_since(since):
                    stream.half_close()

    def release(self) -> None:
        """Half-closes all streams. Takes no lock, so a finalizer can call it."""
        self._is_closed = True
        for stream in list(self._streams.values()):
            stream.half_close()

    def close(self) -> None:
        """Ends all streams and the ring request."""
        with self._lock:
            self._is_closed = True
            streams = list(self._all_streams)
        self._cancel_ring_call()
        self.binding.close()
        for stream in streams:
            stream.close()

    # --- Credentials

    def on_denied(self, stream: Stream, failure: Failure) -> bool:
        """Replaces a stream whose credentials or cluster may be outdated. Returns true if a retry may succeed."""
        self._reload_credentials(monotonic())
        is_outdated = failure.code != "PERMISSION_DENIED" or stream.identity != self._identity
        if is_outdated:
            stream.half_close()
        return is_outdated

    def _reload_credentials(self, now: float) -> None:
        if self._credentials is None:
            return
        secrets = self._identity.secrets if self._identity else None
        # While the files are being rotated, the old certificates remain valid.
        with contextlib.suppress(Invalid):
            secrets = self._credentials.secrets()
        try:
            identity = Identity(secrets, self._credentials.authorization()) if secrets else None
        except Invalid:
            # Requests go to the endpoints, and report the error there.
            identity = None
        with self._lock:
            if identity != self._identity:
                self._identity = identity
                self._retain_streams(())
            # Set last, so that no concurrent request skips the reload and uses an outdated stream.
            self._reload_at = now + RELOAD_S

    # --- The ring

    def refresh(self, nodes: Nodes, now: float) -> None:
        """Reloads the credentials and starts a ring request, each only if it is due."""
        if now >= self._reload_at:
            self._reload_credentials(now)
        if not self._is_ring_due(now) or (address := nodes.random_address()) is None:
            return
        with self._lock:
            identity = self._identity
            if identity is None or not self._is_ring_due(now):
                return
            self._requested_at, self._is_suspect, self._is_requesting = now, False, True
        members = list(self._ready_addresses().values()) if self._has_ring_endpoint_failed else []
        source = random.choice(members or [address])
        if not process.start_thread(lambda: self._request_ring(source, identity, bool(members)), "dynamo-kv-ring"):
            self._is_requesting = False

    def _is_ring_due(self, now: float) -> bool:
        interval = REFRESH_SUSPECT_S if self._is_suspect else REFRESH_S
        return now >= self._requested_at + interval and not self._is_requesting

    def on_reply(self, reply: Any) -> None:
        """Marks the ring as suspect if the reply to a single-key request reports a later epoch."""
        if isinstance(reply, (kv.PutIfResponse, kv.DeleteIfResponse)):
            reply = reply.there if reply.HasField("there") else reply.written
        if (ring := self._ring) and reply.info.ring_epoch > ring.epoch:
            self._mark_suspect()

    def _mark_suspect(self) -> None:
        self._is_suspect = True

    def _request_ring(self, address: Address, identity: Identity, is_member: bool) -> None:
        try:
            with process.in_background(os.getpid(), self._cancel_ring_call) as may_run:
                if may_run:
                    with connect(address, identity.secrets) as channel:
                        self._ring_call = GET_RING.bind(channel).future(
                            kv.GetRingRequest(with_primaries=True),
                            timeout=GrpcTimeout(self._timeout),
                            metadata=(*identity.authorization, *self.binding.headers()),
                        )
                        if not self._is_closed:
                            self._on_ring_call(self._ring_call)
                            has_failed = self._ring_call.code() != grpc.StatusCode.OK
                            self._has_ring_endpoint_failed = has_failed and not is_member
        finally:
            self._ring_call, self._is_requesting = None, False

    def _on_ring_call(self, call: Any) -> None:
        if call.code() == grpc.StatusCode.OK:
            self.adopt(Ring.decode(call.result()))
        elif (failure := Failure.from_rpc(call)).is_retryable():
            if failure.is_foreign_cluster():
                self.binding.is_in_doubt = True
            self._mark_suspect()
        else:
            self.adopt(None)

    def _cancel_ring_call(self) -> None:
        if (call := self._ring_call) is not None:
            call.cancel()

    def adopt(self, ring: Ring | None) -> None:
        """Replaces the ring, unless the new one is older or belongs to another cluster. None stops routing."""
        with self._lock:
            if ring and not self.binding.bind(format_cluster(ring.cluster_id)):
                self._mark_suspect()
                return
            if ring and self._ring and ring.is_older_than(self._ring):
                return
            self._retain_streams(ring.members if ring else ())
            self._update_locations(ring.members if ring else ())
            self._ring = ring
        if ring and (zone := self.settings.zone) and all(member.zone != zone for member in ring.members):
            self._warn_once("no member is in the client's zone %r; check DYNAMO_ZONE", zone)


class Routing:
    """The owner of a client's router. The streams' threads do not reference it, so they end when it is collected."""

    def __init__(self, settings: RoutingSettings, credentials: Credentials | None, timeout: float) -> None:
        self._settings, self._credentials, self._timeout = settings, credentials, timeout
        self._routers: dict[int, Router] = {}
        """By process id. A forked child has its own router."""
        weakref.finalize(self, release_router, self._routers).atexit = False

    def router(self) -> Router:
        """Returns the router of the current process. With routing off, it only tracks the cluster."""
        pid = os.getpid()
        if router := self._routers.get(pid):
            return router
        # A forked child keeps its parent's cluster, unless the child could never check it.
        ancestors = list(self._routers.values())
        parent = ancestors[-1].binding if ancestors and can_block_in_threads() else None
        return self._routers.setdefault(pid, Router(self._settings, self._credentials, self._timeout, parent))

    def headers(self, nodes: Nodes) -> Headers:
        """Returns the metadata of a request to an endpoint, with the current token."""
        return (*nodes.authorization(), *self._settings.priority, *self.router().binding.headers())

    def close(self) -> None:
        """Ends all streams. If the client is used again, it starts with a new router."""
        if router := self._routers.pop(os.getpid(), None):
            router.close()


def release_router(routers: dict[int, Router]) -> None:
    """Half-closes the streams of a client that was garbage-collected."""
    if router := routers.get(os.getpid()):
        router.release()


def select(streams: Sequence[Stream], tried: Container[object], now: float, *, is_hedge: bool = False) -> Stream | None:
    """Returns the first stream to a member that is not in ``tried``. An overdue one is last, and gets no hedge."""
    overdue = None
    for stream in streams:
        if stream.member.id not in tried:
            if not stream.is_overdue(now):
                return stream
            overdue = overdue or stream
    return None if is_hedge else overdue
