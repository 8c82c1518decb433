"""The cluster that each mock node belongs to."""

import threading
import time
import uuid
from typing import Any

import grpc

from .responses import abort

# A cluster's name in the vectors is its id of 16 bytes.
DEFAULT_CLUSTER = "the-mock-cluster"


def cluster_name(text: str) -> str:
    """Converts a UUID, which may be empty, to the notation of the vectors."""
    return text and uuid.UUID(text).bytes.decode()


def named_cluster(context: grpc.ServicerContext) -> str:
    """Returns the cluster in a call's metadata, or an empty string."""
    return cluster_name(str(dict(context.invocation_metadata()).get("dynamo-cluster", "")))


class Identities:
    """The clusters of a vector's nodes, by node name. A `leads_to` step changes them."""

    def __init__(self, members: dict[str, Any]) -> None:
        self._initial = {name: spec.get("cluster", DEFAULT_CLUSTER) for name, spec in members.items()}
        self._step: dict[str, Any] = {"leads_to": {}}
        self._peers: list[str] = []
        self._lock = threading.Lock()

    def change(self, step: dict[str, Any]) -> None:
        with self._lock:
            self._step, self._peers = step, []

    def disturb(self, name: str, method: str, context: grpc.ServicerContext) -> None:
        """Applies the step's `slow_ms` and `unidentified` to a unary call."""
        step = self._step
        if delay_ms := step.get("slow_ms", {}).get(name, {}).get(method):
            time.sleep(delay_ms / 1000)
        if name in step.get("unidentified", []) and not named_cluster(context):
            abort(context, {"code": "UNAVAILABLE"})
        if delay_ms and not context.is_active():
            abort(context, {"code": "CANCELLED"})

    def admit(self, name: str, context: grpc.ServicerContext) -> str:
        """Returns the cluster that a call has reached. Rejects the call if it names another cluster."""
        cluster: str = self._initial.get(name, DEFAULT_CLUSTER)
        with self._lock:
            if context.peer() not in self._peers:
                self._peers.append(context.peer())
            if context.peer() in self._peers[: self._step.get("connections")]:
                cluster = self._step["leads_to"].get(name, cluster)
        if named_cluster(context) not in ("", cluster):
            abort(context, {"code": "FAILED_PRECONDITION", "reason": "FOREIGN_CLUSTER"})
        return cluster
