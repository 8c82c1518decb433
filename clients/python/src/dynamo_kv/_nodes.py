"""The client's connection pool: one channel per node, health tracking, and round-robin node selection."""

import copy
import itertools
import math
import random
import socket
import threading
import weakref
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import grpc

from ._clock import monotonic
from ._config import Credentials, Endpoint, Secrets, parse_endpoint
from ._errors import Invalid
from ._limiter import ConcurrencyLimiter
from ._process import process

# The interval of DNS resolution, normally and after a failure.
RESOLVE_S = 10.0
RESOLVE_RETRY_S = 1.0
# A request waits up to the second time for a resolution that is overdue by the first, as after an idle period.
STALE_S, STALE_WAIT_S = 5.0, 0.2
# The minimum interval between new connections to an endpoint that leads to another cluster.
FOREIGN_S = 0.25
# How long a failed node is skipped. The time doubles from the minimum to the maximum.
SKIP_MIN_S, SKIP_MAX_S = 1.0, 8.0
# After this many consecutive timeouts a node gets a new connection. The old one may lead to a host that is gone, which
# TCP detects only after about 15 minutes.
TIMEOUTS_MAX = 2
# The grace period for calls on a retired channel.
RETIRED_S = 60.0
# A node allows 1,024 concurrent calls per connection, and gRPC queues the rest. Watches may use half of them.
CHANNEL_WATCHES_MAX = 512
# The maximum reply size. It fits a key with many large siblings.
REPLY_BYTES_MAX = 64 << 20

# https://github.com/grpc/grpc/blob/master/include/grpc/impl/channel_arg_names.h
OPTIONS: list[tuple[str, int | str]] = [
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),
    # A proxy from the environment is meant for external traffic, and cannot reach the nodes.
    ("grpc.enable_http_proxy", 0),
    # Otherwise a new channel would reuse the old connection.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    # This is also the connect timeout.
    ("grpc.min_reconnect_backoff_ms", 2000),
    ("grpc.max_send_message_length", -1),
]

OpenChannel = Callable[[str, list[tuple[str, Any]], Any], Any]
"""Creates a channel from a target, options and credentials."""


@dataclass(frozen=True)
class Address:
    """The resolved address of one node."""

    host: str
    port: int
    name: str
    """The configured host name, which the node's certificate must match."""

    def __str__(self) -> str:
        return str(Endpoint(self.host, self.port))

    def target(self) -> str:
        """Returns the gRPC target (https://github.com/grpc/grpc/blob/master/doc/naming.md)."""
        kind = "ipv6" if ":" in self.host else "ipv4"
        return f"{kind}:{self}".replace("%", "%25")


@dataclass(eq=False)
class Node:
    """The channel and health of one node."""

    address: Address
    is_member: bool = False
    """The node is a member that replaces the endpoints. See ``Router.fallback_nodes``."""
    channel: Any = None
    stubs: dict[str, Any] = field(default_factory=dict)
    leases: weakref.WeakSet[ChannelLease] = field(default_factory=weakref.WeakSet)
    """The leases of the watches on the current channel."""
    skip_until: float = 0.0
    failed_at: float = 0.0
    skip_seconds: float = 0.0
    timeouts: int = 0
    responded_at: float | None = None
    """The time of the last response on the current channel."""

    def is_silent_since(self, since: float) -> bool:
        """Returns true if the channel has worked before this time, but has delivered no response after it."""
        return self.responded_at is not None and self.responded_at <= since


@dataclass(eq=False)
class ChannelLease:
    """A watch's use of a channel. A retired channel stays open while this object exists."""

    channel: Any


class Nodes:
    """All nodes of a client. Thread-safe."""

    def __init__(self, endpoints: tuple[Endpoint, ...], credentials: Credentials | None, open: OpenChannel) -> None:
        self.endpoints, self.credentials, self._open = endpoints, credentials, open
        self.secrets: Secrets | None = credentials.secrets() if credentials else None
        self._reset()

    def fresh_copy(self) -> Nodes:
        """Returns a copy without channels and locks, for another process or event loop."""
        other = copy.copy(self)
        other._reset()
        return other

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._nodes: dict[Address, Node] = {}
        self._members: dict[object, Node] = {}
        """The nodes of ready members, by stream."""
        self._retired: list[tuple[float, Any]] = []
        self._leases: weakref.WeakSet[ChannelLease] = weakref.WeakSet()
        self._round_robin = itertools.count(random.randrange(1 << 16))
        self._resolve_at = 0.0
        self._denied_at = -math.inf
        self.has_resolved = False
        """The first resolution has ended, with or without addresses."""
        self.stale_until = 0.0
        """The time until which requests wait for the resolution in progress."""
        self.limiter = ConcurrencyLimiter()
        self.resolver: Any = None
        """The thread or task that resolves the endpoints."""
        self.last_error = "no node address is known"
        """The last error of DNS resolution or of reloading the credentials."""

    # --- DNS resolution

    def claim_resolution(self) -> bool:
        """Returns true, to one caller only, if it is time to resolve the endpoints."""
        now = monotonic()
        with self._lock:
            due = now >= self._resolve_at
            if due:
                if self._nodes and now > self._resolve_at + STALE_S:
                    self.stale_until = now + STALE_WAIT_S
                self._resolve_at = now + RESOLVE_S
            return due

    def update_addresses(self, results: Iterable[tuple[Endpoint, Any]]) -> list[Any]:
        """Applies the results or errors of getaddrinfo. Returns the retired channels, which the caller closes."""
        secrets, now = self._read_secrets(), monotonic()
        with self._lock:
            known: dict[Address, Node] = {}
            for endpoint, result in results:
                if isinstance(result, OSError):
                    self.last_error = f"cannot resolve {endpoint.host}: {result.strerror or result}"
                    self._resolve_at = now + RESOLVE_RETRY_S
                    addresses = [old for old in self._nodes if (old.name, old.port) == (endpoint.host, endpoint.port)]
                else:
                    addresses = [Address(host_of(info[4]), endpoint.port, endpoint.host) for info in result]
                for address in addresses:
                    known[address] = self._nodes.get(address) or Node(address)
            for address, node in self._nodes.items():
                if address not in known or secrets != self.secrets:
                    self._retire(node, now)
            if secrets != self.secrets:
                self._retain_members((), now)
            self._nodes, self.secrets, self.stale_until = known, secrets, 0.0
            self.has_resolved = True
            leased = {lease.channel for lease in self._leases}
            expired = [channel for since, channel in self._retired if now - since > RETIRED_S and channel not in leased]
            self._retired = [(since, channel) for since, channel in self._retired if channel not in expired]
            return expired

    def recover_from_denial(self) -> bool:
        """Reads the credentials again and replaces all channels. Returns false if the client has no credentials.

        The channels stay if the credentials are unchanged and an earlier denial has replaced them recently.
        """
        if not self.credentials:
            return False
        secrets, now = self._read_secrets(), monotonic()
        with self._lock:
            if secrets != self.secrets or now >= self._denied_at + RESOLVE_S:
                self.secrets, self._denied_at = secrets, now
                self._retain_members((), now)
                for node in self._nodes.values():
                    self._retire(node, now)
        return True

    def _read_secrets(self) -> Secrets | None:
        try:
            return self.credentials.secrets() if self.credentials else None
        except ValueError as error:
            # The files are being rotated. The old certificates remain valid for a while.
            self.last_error = str(error)
            return self.secrets

    def _retire(self, node: Node, now: float) -> None:
        if node.channel is not None:
            self._retired.append((now, node.channel))
        node.channel, node.stubs, node.responded_at = None, {}, None
        node.leases.clear()

    def _retain_members(self, streams: Container[object], now: float) -> None:
        for stream in [stream for stream in self._members if stream not in streams]:
            self._retire(self._members.pop(stream), now)

    def take_channels(self) -> list[Any]:
        """Removes and returns all channels. If the client is used again, it opens new ones."""
        with self._lock:
            self._retain_members((), monotonic())
            channels = [node.channel for node in self._nodes.values() if node.channel is not None]
            channels += [channel for _, channel in self._retired]
            self._nodes, self._retired, self._resolve_at = {}, [], 0.0
            return channels

    # --- Node selection

    def endpoint_nodes(self) -> list[Node]:
        """Returns the nodes that the endpoints resolve to."""
        return list(self._nodes.values())

    def member_nodes(self, addresses: Mapping[object, Address]) -> list[Node]:
        """Returns a node for the address of each ready stream, and retires the nodes of all other streams."""
        with self._lock:
            self._retain_members(addresses, monotonic())
            return [self._members.setdefault(key, Node(peer, is_member=True)) for key, peer in addresses.items()]

    def choose(self, tried: dict[Node, int], fallbacks: Sequence[Node] = ()) -> Node | None:
        """Returns the next node in round-robin order, preferring healthy nodes and then the fewest attempts.

        The ``fallbacks`` compete with the endpoints.
        """
        now = monotonic()
        with self._lock:
            if not (nodes := [*self._nodes.values(), *fallbacks]):
                return None
            first = next(self._round_robin) % len(nodes)
            order = nodes[first:] + nodes[:first]
            node = min(order, key=lambda node: (node.skip_until > now, tried.get(node, 0), max(node.skip_until, now)))
            if node.skip_seconds:
                # One request probes a failed node, and the others keep skipping it.
                node.skip_until = max(node.skip_until, now + SKIP_MIN_S)
            return node

    def random_address(self) -> Address | None:
        """Returns the address of a node, preferably a healthy one, without affecting the round-robin order."""
        with self._lock:
            nodes = list(self._nodes.values())
        healthy = [node for node in nodes if not node.skip_seconds]
        return random.choice(healthy or nodes).address if nodes else None

    def addresses(self) -> list[Address]:
        """Returns the addresses of all nodes."""
        return list(self._nodes)

    def has_tried_all(self, tried: Container[object]) -> bool:
        """Returns true if every known node has been tried."""
        return all(node in tried for node in self._nodes.values())

    def mark_healthy(self, node: Node) -> None:
        """Records a response from the node."""
        node.skip_until = node.skip_seconds = 0.0
        node.timeouts, node.responded_at = 0, monotonic()

    def mark_failed(self, node: Node, started: float, timed_out: bool, *, is_retry: bool = False) -> None:
        """Records a failed attempt with the given start time, and skips the node for a while.

        A NAT gateway drops all idle connections together, and trying them in turn would outlast the call. So if a
        channel that used to work times out, or fails a retry, all channels without a response since ``started`` are
        replaced.
        """
        now = monotonic()
        with self._lock:
            if (timed_out or is_retry) and node.is_silent_since(started):
                self._retire_silent(started, now)
            if started < node.failed_at:
                # The attempt was already in flight when the node was marked as failed.
                return
            node.skip_seconds = min(max(SKIP_MIN_S, node.skip_seconds * 2), SKIP_MAX_S)
            node.failed_at, node.skip_until = now, now + node.skip_seconds
            node.timeouts = node.timeouts + 1 if timed_out else 0
            if node.timeouts >= TIMEOUTS_MAX:
                node.timeouts = 0
                self._retire(node, now)

    def mark_foreign(self, node: Node) -> None:
        """Skips a node of another cluster, and replaces its channel, which a load balancer may send elsewhere."""
        now = monotonic()
        with self._lock:
            self._resolve_at = min(self._resolve_at, now + RESOLVE_RETRY_S)
            if now >= node.failed_at + FOREIGN_S:
                node.failed_at, node.skip_seconds, node.skip_until = now, SKIP_MIN_S, now + SKIP_MIN_S
                # The node rejects calls at once, so the channel needs only a short grace period.
                self._retire(node, now - RETIRED_S + RESOLVE_S)

    def replace_silent(self, since: float) -> None:
        """Replaces the channels that used to work, but have delivered no response after ``since``."""
        with self._lock:
            self._retire_silent(since, monotonic())

    def _retire_silent(self, since: float, now: float) -> None:
        for node in self._nodes.values():
            if node.is_silent_since(since):
                self._retire(node, now)

    # --- Channels

    def authorization(self) -> tuple[tuple[str, str], ...]:
        """Returns the authorization header with the current token, if there is one."""
        return self.credentials.authorization() if self.credentials else ()

    def stub(self, node: Node, path: str, make: Callable[[Any], Any]) -> Any:
        """Returns the node's cached stub for a method. Opens the channel if needed."""
        known = node.stubs.get(path)
        if known is not None:
            return known
        with self._lock:
            if node.channel is None:
                node.channel = connect(node.address, self.secrets, self._open)
            known = node.stubs[path] = make(node.channel)
            return known

    def lease(self, node: Node) -> ChannelLease:
        """Keeps the node's current channel open for a watch. Once it is full, later calls use a new channel."""
        with self._lock:
            lease = ChannelLease(node.channel)
            self._leases.add(lease)
            node.leases.add(lease)
            if len(node.leases) >= CHANNEL_WATCHES_MAX:
                self._retire(node, monotonic())
            return lease


def open_blocking_channel(target: str, options: list[tuple[str, Any]], credentials: Any) -> Any:
    """Opens a channel of gRPC's blocking API."""
    process.cooperate_with_gevent()
    if credentials is None:
        return grpc.insecure_channel(target, options)
    return grpc.secure_channel(target, credentials, options)


def connect(
    address: Address,
    secrets: Secrets | None,
    open: OpenChannel = open_blocking_channel,
    reply_bytes_max: int = REPLY_BYTES_MAX,
) -> Any:
    """Returns a new channel to one node. Without secrets it uses plaintext."""
    # gRPC compares an IPv6 address with the certificate as text, so it needs the canonical form without a zone.
    name = address.host.partition("%")[0] if ":" in address.name else address.name
    options = [
        *OPTIONS,
        ("grpc.max_receive_message_length", reply_bytes_max),
        ("grpc.default_authority", str(Endpoint(name, address.port))),
    ]
    if secrets is None:
        return open(address.target(), options, None)
    credentials = grpc.ssl_channel_credentials(secrets.ca, secrets.key, secrets.certificate)
    # The certificate is issued for the host name, not for the resolved address.
    return open(address.target(), [*options, ("grpc.ssl_target_name_override", name)], credentials)


def host_of(socket_address: tuple[Any, ...]) -> str:
    """Returns the IP address of a socket address, with the zone of a link-local IPv6 address."""
    host, _, *ipv6 = socket_address
    return f"{host}%{ipv6[1]}" if ipv6 and ipv6[1] else str(host)


def resolve(endpoint: Endpoint) -> Any:
    """Returns the result of getaddrinfo, or its error."""
    try:
        return socket.getaddrinfo(endpoint.host, endpoint.port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        return error if isinstance(error, OSError) else OSError(str(error))


def resolve_member(address: str, ip: str = "") -> list[Address]:
    """Resolves a member's ``host:port``, to ``ip`` if that is given. Returns no address after a failure."""
    try:
        endpoint = parse_endpoint(address)
    except Invalid:
        return []
    if ip:
        return [Address(ip, endpoint.port, endpoint.host)]
    results = resolve(endpoint)
    if isinstance(results, OSError):
        return []
    return [Address(host_of(info[4]), endpoint.port, endpoint.host) for info in results]
