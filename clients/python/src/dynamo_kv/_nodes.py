"""The nodes that a client knows: one channel for each, and which one is asked next."""

from __future__ import annotations

import copy
import itertools
import random
import socket
import threading
import time
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field
from typing import Any

import grpc

from ._config import Credentials, Place, Secrets
from ._gate import Gate

# Between two looks whether a name has other addresses.
LOOK_S = 10.0
LOOK_AGAIN_S = 1.0
# How long a node that does not answer is put aside: doubling from the first to the second.
ASIDE_MIN_S, ASIDE_MAX_S = 1.0, 8.0
# A node that is silent so often in a row gets a new connection: the old one may lead to a machine that is gone, which
# TCP notices after a quarter of an hour.
SILENT_MAX = 2
# Calls on a channel that is no longer used are over by then.
RETIRED_S = 60.0
# The largest reply: room for some values of the largest size that a cluster is usually given.
REPLY_BYTES_MAX = 16 << 20

# https://github.com/grpc/grpc/blob/master/include/grpc/impl/channel_arg_names.h
OPTIONS: list[tuple[str, int | str]] = [
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),
    # Proxies are for the world outside: with one, a node's address would be asked for there.
    ("grpc.enable_http_proxy", 0),
    # Else a new channel would get the old connection.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    # Also how long one attempt to connect may take.
    ("grpc.min_reconnect_backoff_ms", 2000),
    ("grpc.max_receive_message_length", REPLY_BYTES_MAX),
    ("grpc.max_send_message_length", -1),
]

Open = Callable[[str, list[tuple[str, Any]], Any], Any]
"""Makes a channel, from a target, options and credentials."""


@dataclass(frozen=True)
class Address:
    """Of one node."""

    host: str
    port: int
    name: str
    """By which it was found; its certificate has this name."""

    def __str__(self) -> str:
        return str(Place(self.host, self.port))

    def target(self) -> str:
        """As gRPC spells it (https://github.com/grpc/grpc/blob/master/doc/naming.md)."""
        kind = "ipv6" if ":" in self.host else "ipv4"
        return f"{kind}:{self}".replace("%", "%25")


@dataclass(eq=False)
class Node:
    """One node, as this client has known it."""

    address: Address
    channel: Any = None
    calls: dict[str, Any] = field(default_factory=dict)
    aside_until: float = 0.0
    aside_since: float = 0.0
    pause: float = 0.0
    silent: int = 0


class Nodes:
    """All nodes of a client. Its methods may be called by several threads."""

    def __init__(self, places: tuple[Place, ...], credentials: Credentials | None, open: Open) -> None:
        self.places, self.credentials, self._open = places, credentials, open
        self._secrets: Secrets | None = credentials.secrets() if credentials else None
        self._begin()

    def anew(self) -> Nodes:
        """The same for another process or event loop, where these channels and locks are of no use."""
        other = copy.copy(self)
        other._begin()
        return other

    def _begin(self) -> None:
        self._lock = threading.Lock()
        self._nodes: dict[Address, Node] = {}
        self._retired: list[tuple[float, Any]] = []
        self._turn = itertools.count(random.randrange(1 << 16))
        self._look_at = 0.0
        self.gate = Gate()
        self.looking: Any = None
        """The thread or the task that looks names up."""
        self.problem = ""
        """Why names could not be looked up."""

    # --- Names

    def is_due(self) -> bool:
        """Whether to look the names up; true for one caller only."""
        now = time.monotonic()
        with self._lock:
            due = now >= self._look_at
            if due:
                self._look_at = now + LOOK_S
            return due

    def found(self, answers: Iterable[tuple[Place, Any]]) -> list[Any]:
        """Takes the answers of getaddrinfo, or its errors; returns channels that nobody uses any more."""
        secrets, now = self._secrets, time.monotonic()
        if self.credentials:
            try:
                secrets = self.credentials.secrets()
            except ValueError as error:
                # Somebody is exchanging the files; the old ones are good for a while.
                self.problem = str(error)
        with self._lock:
            known: dict[Address, Node] = {}
            for place, answer in answers:
                if isinstance(answer, OSError):
                    self.problem = f"cannot find {place.host}: {answer.strerror or answer}"
                    self._look_at = now + LOOK_AGAIN_S
                    addresses = [one for one in self._nodes if (one.name, one.port) == (place.host, place.port)]
                else:
                    addresses = [Address(one[4][0], place.port, place.host) for one in answer]
                for address in addresses:
                    known[address] = self._nodes.get(address) or Node(address)
            for address, node in self._nodes.items():
                if address not in known or secrets != self._secrets:
                    self._retire(node, now)
            self._nodes, self._secrets = known, secrets
            over = [channel for since, channel in self._retired if now - since > RETIRED_S]
            self._retired = [one for one in self._retired if now - one[0] <= RETIRED_S]
            return over

    def _retire(self, node: Node, now: float) -> None:
        if node.channel is not None:
            self._retired.append((now, node.channel))
            node.channel, node.calls = None, {}

    def all_channels(self) -> list[Any]:
        """Every channel, for the end. The client can be used again, and makes new ones."""
        with self._lock:
            channels = [node.channel for node in self._nodes.values() if node.channel is not None]
            channels += [channel for _, channel in self._retired]
            self._nodes, self._retired, self._look_at = {}, [], 0.0
            return channels

    # --- Whom to ask

    def choose(self, asked: dict[Node, int]) -> Node | None:
        """The next in turn that is not put aside, and was asked least during this operation."""
        now = time.monotonic()
        with self._lock:
            if not self._nodes:
                return None
            nodes = list(self._nodes.values())
            turn = next(self._turn) % len(nodes)
            order = nodes[turn:] + nodes[:turn]
            node = min(order, key=lambda node: (node.aside_until > now, asked.get(node, 0), max(node.aside_until, now)))
            if node.pause:
                # One request tries it; the others wait for what comes of that.
                node.aside_until = max(node.aside_until, now + ASIDE_MIN_S)
            return node

    def all_among(self, asked: Container[Node]) -> bool:
        """Whether no other node is known."""
        return all(node in asked for node in self._nodes.values())

    def answered(self, node: Node) -> None:
        """It is there."""
        node.aside_until = node.pause = 0.0
        node.silent = 0

    def put_aside(self, node: Node, began: float, silent: bool) -> None:
        """It did not answer to an attempt that began then."""
        now = time.monotonic()
        with self._lock:
            if began < node.aside_since:
                # One of many that were on their way at the same time.
                return
            node.pause = min(max(ASIDE_MIN_S, node.pause * 2), ASIDE_MAX_S)
            node.aside_since, node.aside_until = now, now + node.pause
            node.silent = node.silent + 1 if silent else 0
            if node.silent >= SILENT_MAX:
                node.silent = 0
                self._retire(node, now)

    # --- Channels

    def authorization(self) -> tuple[tuple[str, str], ...]:
        """The header with the token of the moment, if there is one."""
        token = self.credentials.token() if self.credentials else ""
        return (("authorization", f"Bearer {token}"),) if token else ()

    def call(self, node: Node, path: str, make: Callable[[Any], Any]) -> Any:
        """What carries out a method at a node."""
        known = node.calls.get(path)
        if known is not None:
            return known
        with self._lock:
            if node.channel is None:
                node.channel = self._channel(node.address)
            known = node.calls[path] = make(node.channel)
            return known

    def _channel(self, address: Address) -> Any:
        if self._secrets is None:
            authority = ("grpc.default_authority", str(Place(address.name, address.port)))
            return self._open(address.target(), [*OPTIONS, authority], None)
        secrets = self._secrets
        credentials = grpc.ssl_channel_credentials(secrets.ca, secrets.key, secrets.certificate)
        # The certificate is checked for the name that was looked up; for the address it would be refused.
        return self._open(address.target(), [*OPTIONS, ("grpc.ssl_target_name_override", address.name)], credentials)


def look_up(place: Place) -> Any:
    """The answer of getaddrinfo, or its error."""
    try:
        return socket.getaddrinfo(place.host, place.port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        return error if isinstance(error, OSError) else OSError(str(error))
