"""Compares the requests of a call with those that the vector expects."""

import json
import math
import re
import threading
import time
from typing import TYPE_CHECKING, Any

from google.protobuf.message import Message

from .notation import Age, Bounds, Contains, Exactly
from .protocol import to_dict

if TYPE_CHECKING:
    from .cluster import MockCluster

# The shortest time for which a client avoids a failed node.
EJECTION_MIN_S = 0.75
# How long to wait for a client's background work, such as a handshake or a hedge. Less than an attempt's timeout.
BACKGROUND_S = 15
# Failure messages are truncated, because some vectors have large values.
MESSAGE_CHARS_MAX = 1000
# Clients retry this error, and do not hold it against the node.
HARMLESS_FAILURE = {"code": "UNAVAILABLE", "reason": "QUORUM_NOT_MET", "outcome": "not_applied"}
# Stands for the random owner ID of a lock, in requests and in responses.
OWNER = "$owner"


class Mismatch(Exception):
    """The client deviated from the vector."""


class Bindings:
    """A one-to-one mapping from a vector's names to the nodes or op_ids that were observed."""

    def __init__(self) -> None:
        self._values: dict[str, Any] = {}

    def bind(self, name: str, value: Any) -> bool:
        """Returns false if the name has another value, or the value has another name."""
        if name not in self._values and value in self._values.values():
            return False
        return bool(self._values.setdefault(name, value) == value)

    def get(self, name: str) -> Any:
        return self._values.get(name)

    def name_of(self, value: str) -> str:
        """Returns the name of a value, or the value itself if it has none."""
        return next((name for name, bound in self._values.items() if bound == value), value)


def find_difference(expected: Any, actual: Any, script: Script, path: str = "") -> str:
    """Describes the first part of `expected` that `actual` lacks. Returns an empty string if there is none."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        defaults = {str: "", int: 0, bool: False, list: []}
        differences = (
            find_difference(value, actual.get(name, defaults.get(type(value))), script, f"{path}.{name}")
            for name, value in expected.items()
        )
        return next(filter(None, differences), "")
    if isinstance(expected, list) and isinstance(actual, list):
        if len(expected) != len(actual):
            return f"{path[1:]} has {len(actual)} items, expected {len(expected)}: {actual!r}"
        pairs = enumerate(zip(expected, actual, strict=True))
        differences = (find_difference(*pair, script, f"{path}[{index}]") for index, pair in pairs)
        return next(filter(None, differences), "")
    if isinstance(actual, bytes) and isinstance(expected, str) and expected.startswith("="):
        matches = len(actual) == 16 and script.cluster.op_ids.bind(expected[1:], actual)
        return "" if matches else f"{path[1:]} is {actual.hex()}, expected the op_id {expected[1:]}"
    if expected == OWNER:
        matches = bool(re.fullmatch("[0-9a-f]{32}", str(actual))) and script.owners.bind(OWNER, actual)
    elif isinstance(expected, Age):
        maximum_ms = math.ceil(script.elapsed_ms()) - expected.excluded_ms
        matches = isinstance(actual, int) and expected.minimum_ms <= actual <= maximum_ms
        expected = f"{expected.minimum_ms} to {maximum_ms}"
    elif isinstance(expected, Bounds):
        matches = isinstance(actual, int) and expected.minimum <= actual <= expected.maximum
    elif isinstance(expected, Contains):
        matches = isinstance(actual, str) and expected.text in actual
    else:
        matches = (expected.value if isinstance(expected, Exactly) else expected) == actual
    return "" if matches else f"{path[1:]} is {actual!r}, expected {expected!r}"


def has_unmarked_write(request: Any) -> bool:
    """Returns true if the request, or one nested in it, has an `op_id` but no `attempt`."""
    if isinstance(request, dict):
        return ("op_id" in request and "attempt" not in request) or has_unmarked_write(list(request.values()))
    return isinstance(request, list) and any(map(has_unmarked_write, request))


def flatten(requests: Any) -> list[dict[str, Any]]:
    """Returns the entries of nested lists, such as those of `!range`, as one list."""
    return [entry for item in requests for entry in flatten(item)] if isinstance(requests, list) else [requests]


class Script:
    """The expected requests of one call, and their responses."""

    def __init__(self, step: dict[str, Any], cluster: MockCluster) -> None:
        self.cluster = cluster
        self.started_at = time.monotonic()
        self._pending: list[dict[str, Any]] = flatten(step.get("requests", []))
        self.named_cluster: str | None = step.get("cluster")
        self.owners = Bindings()
        self.is_delete_many = step.get("call", {}).get("call") == "delete_many"
        self._fallback = step.get("always")
        self._any_order = step.get("any_order", False)
        self._lock = threading.Condition()
        self.recipients: list[str] = []
        """The node that received each request."""
        self.mismatches: list[str] = []
        self.watches: list[threading.Event] = []
        """One event for each Watch stream, set when the stream ends."""

    def respond(self, node: str, method: str, message: Message, envelope: Message | None = None) -> dict[str, Any]:
        """Checks a request, and returns the entry of the vector that describes the response.

        `envelope` is the `Request` that carried the message, if it arrived on a member's stream.
        """
        request, name = to_dict(message), self.cluster.node_names.name_of(node)
        with self._lock:
            self.recipients.append(node)
            self._lock.notify_all()
            number = len(self.recipients)
            if has_unmarked_write(request):
                return self._reject(f"request {number}, {method}: a write has an op_id but no attempt")
            expected = self._take_expected(node, method, request)
            if expected is None:
                return self._fallback or self._reject(f"unexpected request {number} at {name}: {method} {request}")
            if expected["is"] != method:
                return self._reject(f"request {number} is {method}, expected {expected['is']}")
            if difference := find_difference(expected.get("with", {}), request, self):
                return self._reject(f"request {number}, {method}: {difference}")
            if problem := self._check_node(node, expected):
                return self._reject(f"request {number} went to {problem}")
            if name in self.cluster.ring.members and (envelope is None) != expected.get("unary", False):
                return self._reject(f"request {number} is {'not ' if envelope is None else ''}on a stream")
            if envelope and (difference := find_difference(expected.get("envelope", {}), to_dict(envelope), self)):
                return self._reject(f"request {number}, {method}: {difference}")
            # A client cannot notice the failure earlier than this.
            if "fail" in expected:
                self.cluster.failed_at[node] = time.monotonic()
            elif expected.get("silent"):
                self.cluster.failed_at[node] = self.started_at + self.cluster.attempt_s
            if (owner := self.owners.get(OWNER)) and "reply" in expected:
                return expected | {"reply": json.loads(json.dumps(expected["reply"]).replace(OWNER, owner))}
            return expected

    def _check_node(self, node: str, expected: dict[str, Any]) -> str:
        """Describes why the request must not go to this node. Returns an empty string if it may."""
        names = self.cluster.node_names
        if "at" in expected and not names.bind(expected["at"], node):
            return f"{names.name_of(node)}, expected node {expected['at']}"
        if "not_at" in expected and names.get(expected["not_at"]) == node:
            return f"node {expected['not_at']} again"
        if "avoids" in expected and names.get(expected["avoids"]) == node:
            seconds = time.monotonic() - self.cluster.failed_at[node]
            if seconds < EJECTION_MIN_S:
                return f"node {expected['avoids']}, {seconds:.3f} s after its failure"
        return ""

    def elapsed_ms(self) -> float:
        return (time.monotonic() - self.started_at) * 1000

    def _take_expected(self, node: str, method: str, request: dict[str, Any]) -> dict[str, Any] | None:
        for index, expected in enumerate(self._pending):
            if method == "Serve":
                # The requests on a stream are concurrent, so they are matched by key.
                key = (request["delete"] or {}).get("key")
                is_next = expected["is"] != method or expected["with"]["delete"]["key"] == key
            elif self._any_order and self.cluster.ring.members:
                is_next = self.cluster.node_names.get(expected["at"]) == node
            else:
                is_next = expected["is"] == method or not (self._any_order or expected.get("optional"))
            if is_next:
                return self._pending.pop(index)
        return None

    def _reject(self, mismatch: str) -> dict[str, Any]:
        self.mismatches.append(mismatch)
        # No client retries this error, so the call ends at once.
        message = mismatch[:MESSAGE_CHARS_MAX]
        return {"fail": {"code": "INVALID_ARGUMENT", "reason": "INVALID_ARGUMENT", "message": message}}

    def wait_for_requests(self, count: int) -> None:
        """Waits until the call has sent this many requests, and records a mismatch if it does not."""
        with self._lock:
            if not self._lock.wait_for(lambda: len(self.recipients) >= count or self.mismatches, BACKGROUND_S):
                self.mismatches.append(f"request {count} was not sent while the earlier ones were unanswered")

    def count_missing(self) -> int:
        return sum(not expected.get("optional") for expected in self._pending)


class WarmUpScript(Script):
    """Rejects a `Get` on every stream, so that the call visits all ready primaries and then an endpoint.

    With `members_reply`, the first member responds instead.
    """

    def __init__(self, cluster: MockCluster, members_reply: bool) -> None:
        super().__init__({"always": {"reply": {}}}, cluster)
        self._members_reply = members_reply

    def respond(self, node: str, method: str, message: Message, envelope: Message | None = None) -> dict[str, Any]:
        response = super().respond(node, method, message, envelope)
        if envelope:
            return response if self._members_reply else {"fail": HARMLESS_FAILURE}
        if self.cluster.node_names.name_of(node) in self.cluster.ring.members:
            self.mismatches.append("a member received a small request as a unary call")
        return response
