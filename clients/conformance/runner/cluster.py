"""The mock nodes of one vector."""

import errno
import math
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import compress
from operator import methodcaller
from typing import Any

import grpc
from google.protobuf.message import Message

from .identities import Identities, named_cluster
from .nat import Nat
from .protocol import METHODS, RESPONSE_FIELDS, kv, method_name, to_dict, to_message
from .responses import abort, timed_replies, to_error, watch_end
from .ring import MockRing
from .script import Bindings, Script

# The fields of `open`. The timeouts are so long that they expire only in the vectors that shorten them.
TIMEOUTS = {"operation_ms": 60_000, "attempt_ms": 20_000, "silence_ms": 60_000}
# How far a request's deadline may exceed the attempt timeout, because gRPC rounds timeouts up.
DEADLINE_SLACK_S, DEADLINE_SLACK_FACTOR = 0.3, 1.05
# The most requests that a client may put in one message of a Serve stream.
SERVE_REQUESTS_MAX = 100


def bind(host: str, port: int) -> socket.socket:
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    try:
        sock.bind((host, port))
    except OSError:
        sock.close()
        raise
    return sock


def bind_both(host: str, other_host: str) -> tuple[socket.socket, socket.socket]:
    """Binds the same free port at two addresses."""
    while True:
        sock = bind(host, 0)
        try:
            return sock, bind(other_host, sock.getsockname()[1])
        except OSError as error:
            sock.close()
            if error.errno != errno.EADDRINUSE:
                raise


def address_of(sock: socket.socket) -> str:
    host, port = sock.getsockname()[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


class MockCluster:
    """The gRPC servers of one vector, on loopback. They respond according to the current script.

    Vectors share no server, because the last request of a call that timed out can arrive after the call.
    """

    def __init__(self, vector: dict[str, Any], allows_endpoint_streams: bool) -> None:
        self.options = TIMEOUTS | {"bucket": "b"} | vector.get("options", {})
        self.attempt_s: float = self.options["attempt_ms"] / 1000
        self.deadline_max_s = self.attempt_s * DEADLINE_SLACK_FACTOR + DEADLINE_SLACK_S
        self.has_serve = vector.get("serve", True)
        self._allows_endpoint_streams = allows_endpoint_streams
        self.script: Script | None = None
        self.started_at = time.monotonic()
        self.mismatches: list[str] = []
        """The deviations of background requests, which belong to no call."""
        self.node_names, self.op_ids = Bindings(), Bindings()
        self.failed_at: dict[str, float] = {}
        self._servers: dict[str, grpc.Server] = {}
        # These sockets reserve the ports. They do not listen, so a port without a server refuses connections.
        nodes, members = vector.get("nodes", 1), vector.get("members", {})
        endpoints = nodes + vector.get("down", 0)
        host, other_host = ("::1", "127.0.0.1") if vector.get("ipv6") else ("127.0.0.1", "::1")
        self._sockets = [bind(host, 0) for _ in range(endpoints)]
        # A member's wrong `host` must not lead to a mock of another program, so its port is reserved there too.
        self._decoys: dict[str, socket.socket] = {}
        for name, spec in members.items():
            if "port_of" in spec:
                sock = self._decoys[spec["port_of"]]
            elif "host" in spec or any(other.get("port_of") == name for other in members.values()):
                sock, self._decoys[name] = bind_both(host, other_host)
            else:
                sock = bind(host, 0)
            self._sockets.append(sock)
        self._addresses = [address_of(sock) for sock in self._sockets]
        self.ring = MockRing(vector, self._addresses[endpoints:], self)
        self.identities = Identities(members)
        names = ["E", *(f"E{number}" for number in range(2, endpoints + 1)), *members]
        self._names = dict(zip(self._addresses, names, strict=True))
        # In a vector without members, `at` names the nodes as they receive requests.
        if members:
            for address, name in self._names.items():
                self.node_names.bind(name, address)
        is_up = [index < nodes for index in range(endpoints)] + [not spec.get("down") for spec in members.values()]
        has_nat = any("forget" in step for step in vector["steps"])
        self.nat = Nat([sock.getsockname()[:2] for sock in self._sockets] if has_nat else [])
        self.client_addresses = dict(zip(self._addresses, self.nat.addresses or self._addresses, strict=True))
        """The address at which the client reaches each node."""
        self.endpoint = ",".join(self.client_addresses[address] for address in self._addresses[:endpoints])
        self._starter = threading.Timer(vector.get("down_ms", 0) / 1000, self._start_servers, [is_up])

    def __enter__(self) -> MockCluster:
        self._starter.start()
        if not self._starter.interval:
            self._starter.join()
        return self

    def __exit__(self, *_: object) -> None:
        self._starter.join()
        self.nat.close()
        for server in self._servers.values():
            server.stop(None)
        for sock in *self._sockets, *self._decoys.values():
            sock.close()

    def _start_servers(self, is_up: list[bool]) -> None:
        for sock, address in compress(zip(self._sockets, self._addresses, strict=True), is_up):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            server = grpc.server(ThreadPoolExecutor(64), [_Handler(self, address)])
            server.add_insecure_port(address)
            server.start()
            self._servers[self._names[address]] = server

    def stop(self, name: str) -> None:
        """Closes a node's connections. The node refuses new ones."""
        self._servers.pop(name).stop(None).wait()

    def handle(self, node: str, method: str, request: Message, context: grpc.ServicerContext) -> Iterator[Message]:
        """Handles a unary or server-streaming call."""
        self.identities.disturb(self._names[node], method, context)
        cluster, named = self.identities.admit(self._names[node], context), named_cluster(context)
        if method == "GetRing" and not to_dict(request).get("with_primaries"):
            self.ring.identifications += not named
            members = [member.describe() for member in self.ring.members.values() if member.cluster_id == cluster]
            ring = {"cluster_id": cluster, "members": members}
            identity = {"member_id": self._names[node].lower(), "cluster_id": cluster}
            yield to_message(METHODS[method].output_type, identity | {"ring": ring})
            return
        script = self._current_script(context)
        if method != "GetRing" and script.named_cluster not in (None, named):
            script.mismatches.append(f"the dynamo-cluster of {method} is {named!r}")
        remaining = context.time_remaining()
        default_range = (0, self.deadline_max_s)
        minimum, maximum = {"Watch": (3600, math.inf), "ListKeys": (0, math.inf)}.get(method, default_range)
        if not minimum <= (math.inf if remaining is None else remaining) <= maximum:
            script.mismatches.append(f"{method} has a deadline of {remaining} s")
        ended = watch_end(context)
        if method == "Watch":
            script.watches.append(ended)
        if member := self.ring.member_at(node):
            member.check_call(method, context)
        response = self.ring.respond(request) if method == "GetRing" else script.respond(node, method, request)
        if "leads_to" in response:
            self.identities.change(response)
        for reply in timed_replies(response, ended):
            yield to_message(METHODS[method].output_type, reply)
        if "fail" in response:
            abort(context, response["fail"])

    def handle_serve(self, node: str, messages: Iterator[Any], context: grpc.ServicerContext) -> Iterator[Message]:
        """Handles a Serve stream without a handshake, which may outlive a call. Responds to each request at once."""
        context.send_initial_metadata(())
        for message in messages:
            script = self._current_script(context)
            ids = {request.id for request in message.requests}
            if not len(ids) == len(message.requests) <= SERVE_REQUESTS_MAX:
                script.mismatches.append(f"a Serve message has {len(message.requests)} requests, with {len(ids)} ids")
            # In reverse, to catch a client that matches responses by position instead of by id.
            for request in reversed(message.requests):
                if not 0 < request.timeout_ms / 1000 <= self.deadline_max_s:
                    script.mismatches.append(f"a Serve request has a timeout of {request.timeout_ms} ms")
                if script.is_delete_many:
                    response = script.respond(node, "Serve", request)
                    if "fail" in response:
                        abort(context, response["fail"])
                else:
                    response = self._respond_as_unary(node, request, script, context)
                if "reply" in response:
                    yield to_message(kv.Responses.DESCRIPTOR, {"responses": [response["reply"] | {"id": request.id}]})

    def _respond_as_unary(
        self, node: str, request: Any, script: Script, context: grpc.ServicerContext
    ) -> dict[str, Any]:
        """Matches a request on an endpoint's stream like its unary call. The result's `reply` is a `Response`."""
        kind = request.WhichOneof("request")
        method = method_name(kind)
        if not self._allows_endpoint_streams:
            script.mismatches.append(f"{method} is on a stream to an endpoint")
        response = script.respond(node, method, getattr(request, kind))
        for reply in timed_replies(response | {"silent": False}, watch_end(context)):
            return {"reply": {RESPONSE_FIELDS.get(kind, kind): reply}}
        if "fail" not in response:
            return {}
        # Nodes always send a reason, so a failure without one is that of the connection.
        if "reason" not in response["fail"]:
            abort(context, response["fail"])
        return {"reply": {"error": to_error(response["fail"])}}

    def check_priority(self, method: str, metadata: dict[str, Any]) -> None:
        priority = metadata.get("dynamo-priority")
        if method != "GetRing" and priority != ("background" if self.options.get("background") else None):
            self.mismatches.append(f"the dynamo-priority of {method} is {priority!r}")

    def _current_script(self, context: grpc.ServicerContext) -> Script:
        return self.script or abort(context, {"code": "INVALID_ARGUMENT", "message": "no call is in progress"})


class _Handler(grpc.GenericRpcHandler):
    def __init__(self, cluster: MockCluster, address: str) -> None:
        self._cluster, self._address = cluster, address

    def service(self, call: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Message, Message] | None:
        service, _, method = call.method.lstrip("/").rpartition("/")
        member = self._cluster.ring.member_at(self._address)
        if service != "dynamo.v1.KeyValue" or method not in METHODS:
            return None
        self._cluster.check_priority(method, dict(call.invocation_metadata))
        parse, serialize = getattr(kv, METHODS[method].input_type.name).FromString, methodcaller("SerializeToString")

        def handle(message: Message, context: grpc.ServicerContext) -> Iterator[Message]:
            return self._cluster.handle(self._address, method, message, context)

        def handle_serve(messages: Iterator[Message], context: grpc.ServicerContext) -> Iterator[Message]:
            script = self._cluster.script
            # Only the stream of a `delete_many` has a deadline.
            is_batch = script and script.is_delete_many and context.time_remaining() < 3600
            if member and not is_batch:
                return member.serve(messages, context)
            if member:
                member.check_call(method, context)
            return self._cluster.handle_serve(self._address, messages, context)

        if method != "Serve":
            # On the wire, a stream of one message is the same as a unary response.
            return grpc.unary_stream_rpc_method_handler(handle, parse, serialize)
        if not member and not self._cluster.has_serve:
            return None
        return grpc.stream_stream_rpc_method_handler(handle_serve, parse, serialize)
