"""Decides which cluster a client uses. clients/conformance/clusters.md specifies the rules."""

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

CLUSTER_HEADER = "dynamo-cluster"
# A client with a ring checks an endpoint after the first time. After the second, it avoids the members until the check
# has ended.
CHECK_S, CHECK_VALIDITY_S = 2.0, 5.0
# The pause after a survey, and after a failure to learn the cluster.
SURVEY_PAUSE_S = 1.0
# The minimum number of connections that a move is based on. Behind a load balancer, each may reach another node.
SURVEY_CONNECTIONS = 8
# The time for connecting that a check or an identification gets in addition to the attempt timeout.
CONNECT_S = 2.0
# A call's last attempt starts with at most this many attempt timeouts left.
LAST_ATTEMPT_TIMEOUTS = 1.5

log = logging.getLogger("dynamo_kv")


class Interrupted(Exception):
    """A fork, the interpreter's exit or ``close`` has ended a check, whose result is therefore void."""


class Binding:
    """The cluster of one client in one process. Thread-safe. No public method waits for the network."""

    def __init__(self, parent: Binding | None, timeout: float) -> None:
        self.cluster: str = parent.cluster if parent else ""
        """The cluster's UUID. Empty until a node has reported it."""
        self.is_in_doubt = False
        """An endpoint has led to another cluster since the last survey ended."""
        self.member_addresses: dict[str, list[str]] = dict(parent.member_addresses) if parent else {}
        """The members' addresses in the last identification of each cluster."""
        self._has_expired = False
        """No check has been conclusive since an idle period."""
        self._is_undecided = False
        """The last survey was inconclusive, although an endpoint led to another cluster."""
        self._last_warning = ""
        self._timeout, self._pid = timeout, os.getpid()
        self._lock = threading.Lock()
        self._is_running = self._is_interrupted = self._is_closed = False
        self._started_at = self._checked_at = self._paused_until = -math.inf
        self._calls: list[Any] = []
        # Checks cannot use the channels of the pool, which may belong to an event loop.
        self._check_channel: Any = None
        self._check_target: tuple[Address, Secrets | None] | None = None

    def headers(self) -> Headers:
        """Returns the metadata with which a node of another cluster rejects the request."""
        return ((CLUSTER_HEADER, self.cluster),) if self.cluster else ()

    def bind(self, cluster: str) -> bool:
        """Sets the client's first cluster. Returns true if the client uses ``cluster``."""
        with self._lock:
            self.cluster = self.cluster or cluster
            return self.cluster == cluster

    def can_use_members(self, now: float, deadline: float, attempt_timeout: float) -> bool:
        """Returns false after an idle period, except for a call's last attempt while the endpoints are silent."""
        if not self._has_expired:
            return True
        is_silent = not self.is_in_doubt and not self._is_undecided and now - self._started_at >= attempt_timeout / 2
        return is_silent and deadline - now <= LAST_ATTEMPT_TIMEOUTS * attempt_timeout

    def can_watch_at_members(self) -> bool:
        """Returns false after an idle period if an endpoint has led to another cluster."""
        return not self._has_expired or not (self.is_in_doubt or self._is_undecided)

    def on_attempt(self, nodes: Nodes, ring: Ring | None, now: float, move: Callable[[str], None]) -> None:
        """Starts the background work that is due. ``move`` must drop the ring and set ``cluster``."""
        if not self._is_due(ring, now) or not nodes.addresses():
            return
        with self._lock:
            if not self._is_due(ring, now):
                return
            self._started_at = now
            self._has_expired = ring is not None and (self._has_expired or now > self._checked_at + CHECK_VALIDITY_S)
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
                    cluster = self._survey(nodes, ring)
                    if cluster not in ("", self.cluster):
                        log.warning(
                            "the client follows its endpoints to another cluster, from %s to %s", self.cluster, cluster
                        )
                        move(cluster)
                        self._last_warning = ""
                    self._is_undecided = self.is_in_doubt and not cluster
                    self.is_in_doubt, self._paused_until = False, monotonic() + SURVEY_PAUSE_S
                else:
                    self._is_undecided = False
                self._checked_at, self._has_expired = monotonic(), self._has_expired and self._is_undecided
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
        if result.is_foreign_cluster():
            self.is_in_doubt = True
        return self.is_in_doubt or self._has_expired

    def _close_check_channel(self) -> None:
        channel, self._check_channel = self._check_channel, None
        if channel is not None:
            with process.using_grpc():
                channel.close()

    def _survey(self, nodes: Nodes, ring: Ring | None) -> str:
        """Returns the cluster that the client must use, or an empty string if the survey is inconclusive."""
        own, endpoints = self.cluster, nodes.addresses()
        reports = self._identify_all(nodes, endpoints)
        if own in reports:
            return own
        if not (other := next(filter(None, reports), "")):
            return ""
        self.is_in_doubt = True
        repeats = endpoints * ((SURVEY_CONNECTIONS - 1) // len(endpoints))
        names = [member.address for member in ring.members] if ring else self.member_addresses.get(own, [])
        members = [(name, address) for name in names for address in resolve_member(name)]
        more = self._identify_all(nodes, repeats + [address for _, address in members])
        reports, member_reports = reports + more[: len(repeats)], more[len(repeats) :]
        if own in reports:
            return own
        if own in member_reports and other in member_reports:
            name, _ = members[member_reports.index(other)]
            remedy = "if the switch is deliberate, stop the former cluster or restart the client"
            self._warn_of_stay(other, f"the other cluster reuses the member address {name}; {remedy}")
            return own
        if not (cluster := agreed_cluster(own, reports)):
            self._warn_of_stay(other, "most endpoints do not respond, or they lead to different clusters")
        return cluster

    def _warn_of_stay(self, other: str, reason: str) -> None:
        if reason != self._last_warning:
            self._last_warning = reason
            log.warning("the client does not follow its endpoints from %s to %s: %s", self.cluster, other, reason)

    def _identify_all(self, nodes: Nodes, addresses: Sequence[Address]) -> list[str]:
        """Returns the cluster that a new connection to each address leads to, or an empty string."""
        with self._using_grpc(), contextlib.ExitStack() as stack:
            channels = [stack.enter_context(connect(address, nodes.secrets)) for address in addresses]
            results = self._get_rings(channels, 0, nodes.authorization())
        return ["" if isinstance(result, Failure) else self._record(result.ring) for result in results]

    def _record(self, ring: kv.Ring) -> str:
        """Stores the addresses of a ring's members, and returns the ring's cluster."""
        cluster = format_cluster(ring.cluster_id)
        self.member_addresses[cluster] = [member.client_address for member in ring.members]
        return cluster

    def _get_rings(self, channels: list[Any], epoch: int, headers: Headers) -> list[kv.GetRingResponse | Failure]:
        request, timeout = kv.GetRingRequest(known_epoch=epoch), GrpcTimeout(CONNECT_S + self._timeout)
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
