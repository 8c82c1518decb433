#!/usr/bin/env python3
"""Runs the conformance vectors in this directory against a client. See README.md."""

from __future__ import annotations

import argparse
import importlib.util
import json
import math
import os
import queue
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from operator import methodcaller
from pathlib import Path
from typing import Any, NoReturn

import grpc
import yaml
from google.protobuf.message import Message

# Importing the generated code must not leave a __pycache__ in the Python client.
sys.dont_write_bytecode = True

HERE = Path(__file__).resolve().parent
NODES_MAX = 3
# A program that takes longer to answer a call is considered hung.
ANSWER_TIMEOUT_S = 30
# How far a request's deadline may exceed the attempt timeout, to allow for a loaded machine.
DEADLINE_SLACK_S = 0.3
HEARTBEAT_INTERVAL_S = 0.1
# How long a stream may stay open after the client has closed its watch.
CLOSE_TIMEOUT_S = 2
# The most requests that a client may put in one message of a Serve stream.
SERVE_REQUESTS_MAX = 100
# Failure messages are truncated, because some vectors have large values.
MESSAGE_CHARS_MAX = 1000


def import_file(path: Path) -> Any:
    """Imports a module without importing its package."""
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec
    assert spec.loader
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


kv = import_file(HERE.parent / "python/src/dynamo_kv/_kv_pb2.py")
# GetRing is UNIMPLEMENTED, so that every client sends its requests to the addresses it was given.
METHODS = {
    method.name: method for method in kv.DESCRIPTOR.services_by_name["KeyValue"].methods if method.name != "GetRing"
}


class Mismatch(Exception):
    """The client deviated from the vector."""


@dataclass(frozen=True, repr=False)
class Exactly:
    """An expected mapping that allows no other fields."""

    value: dict[Any, Any]

    def __repr__(self) -> str:
        return repr(self.value)


@dataclass(frozen=True)
class Between:
    """An expected integer in a range that includes both bounds."""

    minimum: int
    maximum: int


def expand_range(loader: yaml.SafeLoader, node: Any) -> Any:
    """Expands `!range`: a copy of `each` for every number, which replaces `###`. With `mapping`, merges the copies."""
    spec = loader.construct_mapping(node, deep=True)
    template = json.dumps(spec["each"])
    copies = [json.loads(template.replace("###", f"{number:03}")) for number in range(spec["from"], spec["to"] + 1)]
    return {key: value for copy in copies for key, value in copy.items()} if spec.get("mapping") else copies


def construct_exactly(loader: yaml.SafeLoader, node: Any) -> Exactly:
    return Exactly(loader.construct_mapping(node, deep=True))


def construct_between(loader: yaml.SafeLoader, node: Any) -> Between:
    return Between(*loader.construct_sequence(node))


class VectorLoader(yaml.SafeLoader):
    """YAML with the tags that README.md describes."""


VectorLoader.add_constructor("!range", expand_range)
VectorLoader.add_constructor("!bytes", lambda _, node: "x" * int(node.value))
VectorLoader.add_constructor("!exactly", construct_exactly)
VectorLoader.add_constructor("!between", construct_between)


def to_dict(message: Message) -> dict[str, Any]:
    """Converts a message to the notation of the vectors. Bytes become text, except for `op_id`."""

    def convert(field: Any, value: Any) -> Any:
        if isinstance(value, Message):
            return to_dict(value)
        if isinstance(value, bytes):
            return value if field.name == "op_id" else value.decode("utf-8", "replace")
        if isinstance(value, str):
            return value
        if isinstance(value, Iterable):
            return [convert(field, item) for item in value]
        return field.enum_type.values_by_number[value].name if field.enum_type else value

    # An unset member of a oneof must not match an expected `false` or 0.
    unset = {field.name: None for oneof in message.DESCRIPTOR.oneofs for field in oneof.fields}
    return unset | {field.name: convert(field, value) for field, value in message.ListFields()}


def to_message(descriptor: Any, content: dict[str, Any]) -> Any:
    """Builds a message from the notation of the vectors."""

    def convert(field: Any, value: Any) -> Any:
        if isinstance(value, list):
            return [convert(field, item) for item in value]
        if field.message_type:
            return to_message(field.message_type, value)
        return value.encode() if isinstance(value, str) and field.type == field.TYPE_BYTES else value

    fields = descriptor.fields_by_name
    return getattr(kv, descriptor.name)(**{name: convert(fields[name], value) for name, value in content.items()})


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


def find_difference(expected: Any, actual: Any, op_ids: Bindings, path: str = "") -> str:
    """Describes the first part of `expected` that `actual` lacks. Returns an empty string if there is none."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        defaults = {str: "", int: 0, bool: False, list: []}
        differences = (
            find_difference(value, actual.get(name, defaults.get(type(value))), op_ids, f"{path}.{name}")
            for name, value in expected.items()
        )
        return next(filter(None, differences), "")
    if isinstance(expected, list) and isinstance(actual, list):
        if len(expected) != len(actual):
            return f"{path[1:]} has {len(actual)} items, expected {len(expected)}: {actual!r}"
        pairs = enumerate(zip(expected, actual, strict=True))
        return next(filter(None, (find_difference(*pair, op_ids, f"{path}[{index}]") for index, pair in pairs)), "")
    if isinstance(actual, bytes) and isinstance(expected, str) and expected.startswith("="):
        matches = len(actual) == 16 and op_ids.bind(expected[1:], actual)
        return "" if matches else f"{path[1:]} is {actual.hex()}, expected the op_id {expected[1:]}"
    if isinstance(expected, Between):
        matches = isinstance(actual, int) and expected.minimum <= actual <= expected.maximum
    else:
        matches = (expected.value if isinstance(expected, Exactly) else expected) == actual
    return "" if matches else f"{path[1:]} is {actual!r}, expected {expected!r}"


def has_unmarked_write(request: Any) -> bool:
    """Returns true if the request, or one nested in it, has an `op_id` but no `attempt`."""
    if isinstance(request, dict):
        return ("op_id" in request and "attempt" not in request) or has_unmarked_write(list(request.values()))
    return isinstance(request, list) and any(map(has_unmarked_write, request))


class Script:
    """The expected requests of one call, and their responses."""

    def __init__(self, step: dict[str, Any], node_names: Bindings, op_ids: Bindings) -> None:
        self._pending: list[dict[str, Any]] = list(step.get("requests", []))
        self._fallback = step.get("always")
        self._any_order = step.get("any_order", False)
        self._node_names, self._op_ids = node_names, op_ids
        self._lock = threading.Lock()
        self.recipients: list[str] = []
        """The node that received each request."""
        self.mismatches: list[str] = []
        self.watches: list[threading.Event] = []
        """One event for each Watch stream, set when the stream ends."""

    def respond(self, node: str, method: str, message: Message) -> dict[str, Any]:
        """Checks a request, and returns the entry of the vector that describes the response."""
        request = to_dict(message)
        with self._lock:
            self.recipients.append(node)
            number = len(self.recipients)
            if has_unmarked_write(request):
                return self._reject(f"request {number}, {method}: a write has an op_id but no attempt")
            expected = self._take_expected(method, request)
            if expected is None:
                return self._fallback or self._reject(f"unexpected request {number}: {method} {request}")
            if expected["is"] != method:
                return self._reject(f"request {number} is {method}, expected {expected['is']}")
            if difference := find_difference(expected.get("with", {}), request, self._op_ids):
                return self._reject(f"request {number}, {method}: {difference}")
            if "at" in expected and not self._node_names.bind(expected["at"], node):
                return self._reject(f"request {number} went to {node}, expected node {expected['at']}")
            if "not_at" in expected and self._node_names.get(expected["not_at"]) == node:
                return self._reject(f"request {number} went to node {expected['not_at']} again")
            return expected

    def _take_expected(self, method: str, request: dict[str, Any]) -> dict[str, Any] | None:
        for index, expected in enumerate(self._pending):
            if method == "Serve":
                # The requests on a stream are concurrent, so they are matched by key.
                key = (request["delete"] or {}).get("key")
                is_next = expected["is"] != method or expected["with"]["delete"]["key"] == key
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

    def count_missing(self) -> int:
        return sum(not expected.get("optional") for expected in self._pending)


class MockCluster:
    """gRPC servers on loopback that respond according to the current script."""

    def __init__(self) -> None:
        self.script: Script | None = None
        self.attempt_s = 0.5
        self.has_serve = False
        self.addresses: list[str] = []
        self._servers = []
        for _ in range(NODES_MAX):
            server = grpc.server(ThreadPoolExecutor(64), options=[("grpc.so_reuseport", 0)])
            port = server.add_insecure_port("127.0.0.1:0")
            address = f"127.0.0.1:{port}"
            server.add_generic_rpc_handlers((_Handler(self, address),))
            server.start()
            self.addresses.append(address)
            self._servers.append(server)

    def handle(self, node: str, method: str, request: Message, context: grpc.ServicerContext) -> Iterator[Message]:
        """Handles a unary or server-streaming call."""
        script = self._current_script(context)
        remaining = context.time_remaining()
        default_range = (0, self.attempt_s + DEADLINE_SLACK_S)
        minimum, maximum = {"Watch": (3600, math.inf), "ListKeys": (0, math.inf)}.get(method, default_range)
        if not minimum <= (math.inf if remaining is None else remaining) <= maximum:
            script.mismatches.append(f"{method} has a deadline of {remaining} s")
        ended = threading.Event()
        if not context.add_callback(ended.set):
            ended.set()
        if method == "Watch":
            script.watches.append(ended)
        response = script.respond(node, method, request)
        for reply in timed_replies(response, ended):
            yield to_message(METHODS[method].output_type, reply)
        if "fail" in response:
            abort(context, response["fail"])

    def handle_serve(self, node: str, messages: Iterator[Any], context: grpc.ServicerContext) -> Iterator[Message]:
        """Handles a Serve stream, which may outlive a call. Responds to each request as it arrives."""
        context.send_initial_metadata(())
        for message in messages:
            script = self._current_script(context)
            ids = {request.id for request in message.requests}
            if not len(ids) == len(message.requests) <= SERVE_REQUESTS_MAX:
                script.mismatches.append(f"a Serve message has {len(message.requests)} requests, with {len(ids)} ids")
            # In reverse, to catch a client that matches responses by position instead of by id.
            for request in reversed(message.requests):
                if not 0 < request.timeout_ms / 1000 <= self.attempt_s + DEADLINE_SLACK_S:
                    script.mismatches.append(f"a Serve request has a timeout of {request.timeout_ms} ms")
                response = script.respond(node, "Serve", request)
                if "fail" in response:
                    abort(context, response["fail"])
                if "reply" in response:
                    yield to_message(kv.Responses.DESCRIPTOR, {"responses": [response["reply"] | {"id": request.id}]})

    def _current_script(self, context: grpc.ServicerContext) -> Script:
        return self.script or abort(context, {"code": "INVALID_ARGUMENT", "message": "no call is in progress"})


def abort(context: grpc.ServicerContext, failure: dict[str, Any]) -> NoReturn:
    """Ends a call with the status and trailers of a vector's `fail`."""
    trailers = tuple((f"dynamo-{name}", failure[name]) for name in ("reason", "outcome") if name in failure)
    context.set_trailing_metadata(trailers)
    context.abort(grpc.StatusCode[failure["code"]], failure.get("message", "failure injected by the vector"))


def timed_replies(response: dict[str, Any], ended: threading.Event) -> Iterator[dict[str, Any]]:
    """Yields the messages of a response, with its pauses and heartbeats."""
    heartbeat = [{"alive": response["alive"]}] if "alive" in response else []

    def wait(seconds: float) -> Iterator[dict[str, Any]]:
        end = time.monotonic() + seconds
        while (remaining := end - time.monotonic()) > 0 and not ended.wait(min(remaining, HEARTBEAT_INTERVAL_S)):
            yield from heartbeat

    yield from heartbeat
    for reply in response.get("replies", [response["reply"]] if "reply" in response else []):
        yield from wait(reply["wait_ms"] / 1000) if "wait_ms" in reply else [reply]
    if response.get("silent") or (heartbeat and "fail" not in response):
        yield from wait(math.inf)


class _Handler(grpc.GenericRpcHandler):  # type: ignore[type-arg]
    def __init__(self, cluster: MockCluster, address: str) -> None:
        self._cluster, self._address = cluster, address

    def service(self, call: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Message, Message] | None:
        service, _, method = call.method.lstrip("/").rpartition("/")
        if service != "dynamo.v1.KeyValue" or method not in METHODS:
            return None
        parse, serialize = getattr(kv, METHODS[method].input_type.name).FromString, methodcaller("SerializeToString")

        def handle(message: Message, context: grpc.ServicerContext) -> Iterator[Message]:
            return self._cluster.handle(self._address, method, message, context)

        def handle_serve(messages: Iterator[Message], context: grpc.ServicerContext) -> Iterator[Message]:
            return self._cluster.handle_serve(self._address, messages, context)

        if method != "Serve":
            # On the wire, a stream of one message is the same as a unary response.
            return grpc.unary_stream_rpc_method_handler(handle, parse, serialize)
        # The Rust client sends all single-key requests on Serve, and falls back to unary calls after UNIMPLEMENTED.
        if not self._cluster.has_serve:
            return None
        return grpc.stream_stream_rpc_method_handler(handle_serve, parse, serialize)


class Program:
    """The process that makes calls with the client under test."""

    def __init__(self, command: list[str]) -> None:
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._lines: queue.Queue[str] = queue.Queue()
        threading.Thread(target=self._read_lines, daemon=True).start()

    def _read_lines(self) -> None:
        assert self._process.stdout
        for line in self._process.stdout:
            self._lines.put(line)
        self._lines.put("")

    def call(self, call: dict[str, Any]) -> dict[str, Any]:
        assert self._process.stdin
        try:
            self._process.stdin.write(json.dumps(call) + "\n")
            self._process.stdin.flush()
            line = self._lines.get(timeout=ANSWER_TIMEOUT_S)
        except queue.Empty:
            raise Mismatch(f"no answer after {ANSWER_TIMEOUT_S} s to {call}") from None
        except BrokenPipeError:
            line = ""
        if not line:
            raise Mismatch(f"the program exited instead of answering {call}")
        answer = json.loads(line)
        assert isinstance(answer, dict)
        return answer

    def close(self) -> None:
        assert self._process.stdin
        try:
            self._process.stdin.close()
            self._process.wait(5)
        except (BrokenPipeError, subprocess.TimeoutExpired):
            self._process.kill()


def run_vector(vector: dict[str, Any], cluster: MockCluster, program: Program) -> None:
    """Raises Mismatch if the client deviates from the vector."""
    options = {"operation_ms": 2000, "attempt_ms": 500, "silence_ms": 6000, "bucket": "b"} | vector.get("options", {})
    cluster.attempt_s = options["attempt_ms"] / 1000
    cluster.has_serve = vector.get("serve", False)
    # These sockets are bound but do not listen, so connections are refused.
    down = [socket.socket() for _ in range(vector.get("down", 0))]
    for sock in down:
        sock.bind(("127.0.0.1", 0))
    addresses = cluster.addresses[: vector.get("nodes", 1)] + [f"127.0.0.1:{sock.getsockname()[1]}" for sock in down]
    try:
        answer = program.call({"call": "open", "endpoint": ",".join(addresses)} | options)
        if "error" in answer:
            raise Mismatch(f"open: {answer}")
        node_names, op_ids = Bindings(), Bindings()
        for number, step in enumerate(vector["steps"], 1):
            if "wait_ms" in step:
                time.sleep(step["wait_ms"] / 1000)
                continue
            recipients = []
            for _ in range(step.get("times", 1)):
                recipients += run_step(f"step {number}", step, cluster, program, node_names, op_ids)
            if not step.get("at_least", 0) <= len(recipients) <= step.get("at_most", len(recipients)):
                raise Mismatch(f"step {number}: {len(recipients)} requests are outside the expected range")
            for name in step.get("reaches", []):
                if node_names.get(name) not in recipients:
                    raise Mismatch(f"step {number}: no request went to node {name}")
    finally:
        cluster.script = None
        for sock in down:
            sock.close()


def run_step(
    label: str, step: dict[str, Any], cluster: MockCluster, program: Program, node_names: Bindings, op_ids: Bindings
) -> list[str]:
    """Makes one call and checks it. Returns the node that received each request."""
    script = cluster.script = Script(step, node_names, op_ids)
    start = time.monotonic()
    answer = program.call(step["call"])
    elapsed_ms = (time.monotonic() - start) * 1000
    if script.mismatches:
        raise Mismatch(f"{label}: {script.mismatches[0]}")
    expected = step.get("answer", {})
    error = expected.get("error", {}) if isinstance(expected, dict) else {}
    if "node" in error:
        expected = expected | {"error": error | {"node": node_names.get(error["node"])}}
    if "error" in answer and not error:
        raise Mismatch(f"{label}: {answer}")
    if difference := find_difference(expected, answer, op_ids):
        raise Mismatch(f"{label}: the answer's {difference}; the whole answer is {answer}")
    if missing := script.count_missing():
        raise Mismatch(f"{label}: {missing} more requests were expected")
    if not all(ended.wait(CLOSE_TIMEOUT_S) for ended in script.watches):
        raise Mismatch(f"{label}: a stream is still open after its watch was closed")
    minimum, maximum = step.get("took_ms", [0, elapsed_ms])
    if not minimum <= elapsed_ms <= maximum:
        raise Mismatch(f"{label}: the call took {elapsed_ms:.0f} ms, expected {minimum} to {maximum} ms")
    return script.recipients


def run_worker(vectors: Iterator[dict[str, Any]], command: list[str]) -> list[dict[str, Any]]:
    """Runs vectors from a shared iterator, with its own mock cluster and program. Returns the failed vectors."""
    cluster, program, failed = MockCluster(), Program(command), []
    for vector in vectors:
        try:
            run_vector(vector, cluster, program)
        except Mismatch as mismatch:
            print(f"{vector['name']}\n    {str(mismatch)[:MESSAGE_CHARS_MAX]}", flush=True)
            failed.append(vector)
            # Restart the program, so that this failure cannot affect the next vector.
            program.close()
            program = Program(command)
    program.close()
    return failed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", metavar="TEXT", help="run only vectors whose name contains the text")
    parser.add_argument("--jobs", default=3, type=int, metavar="N", help="programs to run in parallel (default: 3)")
    parser.add_argument("command", nargs="+", metavar="COMMAND", help="the client's test program, after --")
    arguments = parser.parse_args()
    vectors = [
        vector
        for file in sorted(HERE.glob("*.yaml"))
        for vector in yaml.load(file.read_text(), VectorLoader)
        if arguments.only in vector["name"]
    ]
    jobs, remaining = max(1, min(arguments.jobs, len(vectors))), iter(vectors)
    with ThreadPoolExecutor(jobs) as pool:
        results = pool.map(run_worker, [remaining] * jobs, [arguments.command] * jobs)
        failed = [vector for result in results for vector in result]
    if failed:
        # Some vectors depend on timing and can fail on a loaded machine. A real bug fails again.
        failed = run_worker(iter(failed), arguments.command)
    print(f"{len(vectors) - len(failed)} passed, {len(failed)} failed")
    return 0 if vectors and not failed else 1


if __name__ == "__main__":
    code = main()
    sys.stdout.flush()
    # Exit without joining the threads of silent nodes.
    os._exit(code)
