"""Decides which cluster a client uses. clients/conformance/clusters.md specifies the rules."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import threading
import uuid
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import grpc

from . import _kv_pb2 as kv
from ._clock import GrpcTimeout, monotonic
from ._config import Secrets
from ._errors import Invalid
from ._failures import Failure
from ._nodes import Address, Nodes, connect, resolve_member
from ._process import process
from ._ring import CLUSTER_ID_BYTES, Ring
from ._steps import GET_RING, Headers

# A client with a ring checks an endpoint after the first time. After the second, it avoids the members until the check
# has ended.
CHECK_S, CHECK_VALIDITY_S = 2.0, 5.0
# The pause after a survey, and after a failure to learn the cluster.
SURVEY_PAUSE_S = 1.0
# The minimum number of connections that a move is based on. Behind a load balancer, each may reach another node.
SURVEY_CONNECTIONS = 8

log = logging.getLogger("dynamo_kv")


class Interrupted(Exception):
    """A fork, the interpreter's exit or ``close`` has ended a check, whose result is therefore void."""


class Binding:
    """The cluster of one client in one process. Thread-safe. No public method waits for the network."""

    def __init__(self, cluster: str, timeout: float) -> None:
        self.cluster = cluster
        """The cluster's UUID. Empty until a node has reported it."""
        self.moves = 0
        self.is_in_doubt = False
        """A node of another cluster has rejected a request since the last survey."""
        self.has_expired = False
        """The check in progress follows an idle period."""
        self._timeout, self._pid = timeout, os.getpid()
        self._lock = threading.Lock()
        self._is_running = self._is_interrupted = self._is_closed = False
        self._checked_at = self._paused_until = -math.inf
        self._calls: list[Any] = []
        # Checks cannot use the channels of the pool, which may belong to an event loop.
        self._check_channel: Any = None
        self._check_target: tuple[Address, Secrets | None] | None = None

    def headers(self) -> Headers:
        """Returns the metadata with which a node of another cluster rejects the request."""
        return (("dynamo-cluster", self.cluster),) if self.cluster else ()

    def bind(self, cluster: str) -> bool:
        """Sets the client's first cluster. Returns true if the client uses ``cluster``."""
        with self._lock:
            self.cluster = self.cluster or cluster
            return self.cluster == cluster

    def on_attempt(self, nodes: Nodes, ring: Ring | None, now: float, move: Callable[[str], None]) -> None:
        """Starts the background work that is due. ``move`` must drop the ring and set ``cluster``."""
        if not self._is_due(ring, now) or not nodes.addresses():
            return
        with self._lock:
            if not self._is_due(ring, now):
                return
            self.has_expired = ring is not None and now > self._checked_at + CHECK_VALIDITY_S
            self._is_running, self._is_interrupted = True, False
        if not process.start_thread(lambda: self._run(nodes, ring, move), "dynamo-kv-cluster"):
            self._paused_until, self._is_running = now + SURVEY_PAUSE_S, False

    def close(self) -> None:
        """Ends the check in progress, and closes the connection for checks."""
        with self._lock:
            self._is_closed, is_running = True, self._is_running
        self._interrupt()
        if not is_running:
            self._close_check_channel()

    def _is_due(self, ring: Ring | None, now: float) -> bool:
        is_urgent = (self.is_in_doubt or not self.cluster) and now >= self._paused_until
        is_due = is_urgent or (ring is not None and now >= self._checked_at + CHECK_S)
        return is_due and not self._is_running and not self._is_closed

    def _run(self, nodes: Nodes, ring: Ring | None, move: Callable[[str], None]) -> None:
        try:
            # Requests report an unreadable token.
            with contextlib.suppress(Interrupted, Invalid):
                if not self.cluster:
                    self._learn(nodes)
                elif self.is_in_doubt or (ring and self._needs_survey(nodes, ring)):
                    if cluster := self._survey(nodes, ring):
                        log.warning(
                            "the client follows its endpoints to another cluster, from %s to %s", self.cluster, cluster
                        )
                        move(cluster)
                        self.moves += 1
                    self.is_in_doubt, self._paused_until = False, monotonic() + SURVEY_PAUSE_S
                self._checked_at, self.has_expired = monotonic(), False
        finally:
            with self._lock:
                self._is_running, is_closed = False, self._is_closed
            if is_closed:
                self._close_check_channel()

    def _learn(self, nodes: Nodes) -> None:
        for address in nodes.addresses():
            self.bind(self._identify_all(nodes, [address])[0])
            if self.cluster:
                return
        self._paused_until = monotonic() + SURVEY_PAUSE_S

    def _needs_survey(self, nodes: Nodes, ring: Ring) -> bool:
        """Checks one endpoint."""
        secrets = nodes.secrets
        if self._check_target not in [(address, secrets) for address in nodes.addresses()]:
            self._close_check_channel()
        with self._using_grpc():
            if self._check_channel is None:
                if (address := nodes.random_address()) is None:
                    return False
                self._check_channel, self._check_target = connect(address, secrets), (address, secrets)
            [result] = self._get_rings([self._check_channel], ring.epoch, (*nodes.authorization(), *self.headers()))
        if not isinstance(result, Failure):
            return False
        self._close_check_channel()
        return result.is_foreign_cluster() or self.has_expired

    def _close_check_channel(self) -> None:
        channel, self._check_channel = self._check_channel, None
        if channel is not None:
            with process.using_grpc():
                channel.close()

    def _survey(self, nodes: Nodes, ring: Ring | None) -> str:
        """Returns the cluster to which the client must move, or an empty string."""
        endpoints = nodes.addresses()
        reports = self._identify_all(nodes, endpoints)
        if not agreed_cluster(self.cluster, reports):
            return ""
        repeats = endpoints * ((SURVEY_CONNECTIONS - 1) // len(endpoints))
        members = [address for member in (ring.members if ring else ()) for address in resolve_member(member.address)]
        more = self._identify_all(nodes, repeats + members)
        cluster = agreed_cluster(self.cluster, reports + more[: len(repeats)])
        is_address_reused = {self.cluster, cluster} <= set(more[len(repeats) :])
        return "" if is_address_reused else cluster

    def _identify_all(self, nodes: Nodes, addresses: Sequence[Address]) -> list[str]:
        """Returns the cluster that a new connection to each address leads to, or an empty string."""
        with self._using_grpc(), contextlib.ExitStack() as stack:
            channels = [stack.enter_context(connect(address, nodes.secrets)) for address in addresses]
            results = self._get_rings(channels, 0, nodes.authorization())
        return ["" if isinstance(result, Failure) else format_cluster(result.ring.cluster_id) for result in results]

    def _get_rings(self, channels: list[Any], epoch: int, headers: Headers) -> list[kv.GetRingResponse | Failure]:
        request, timeout = kv.GetRingRequest(known_epoch=epoch), GrpcTimeout(self._timeout)
        self._calls = [GET_RING.bind(one).future(request, timeout=timeout, metadata=headers) for one in channels]
        if self._is_closed:
            self._interrupt()
        results = [one.result() if one.code() == grpc.StatusCode.OK else Failure.from_rpc(one) for one in self._calls]
        self._calls = []
        if self._is_interrupted:
            raise Interrupted
        return results

    @contextlib.contextmanager
    def _using_grpc(self) -> Iterator[None]:
        with process.in_background(self._pid, self._interrupt) as may_run:
            if not may_run or self._is_closed:
                raise Interrupted
            yield

    def _interrupt(self) -> None:
        self._is_interrupted = True
        for call in self._calls:
            call.cancel()


def format_cluster(cluster_id: bytes) -> str:
    """Returns a cluster's id as a UUID, or an empty string if the id is invalid."""
    return str(uuid.UUID(bytes=cluster_id)) if len(cluster_id) == CLUSTER_ID_BYTES else ""


def agreed_cluster(own: str, reports: Sequence[str]) -> str:
    """Returns the cluster other than ``own`` that all responding endpoints report, if at least half respond."""
    clusters = [cluster for cluster in reports if cluster]
    is_agreed = len(set(clusters)) == 1 and 2 * len(clusters) >= len(reports)
    return clusters[0] if is_agreed and clusters[0] != own else ""
