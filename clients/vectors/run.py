#!/usr/bin/env python3
"""Holds a client to the vectors of this folder: README.md says how."""

from __future__ import annotations

import argparse
import importlib.util
import json
import math
import queue
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from operator import methodcaller
from pathlib import Path
from typing import Any

import grpc
import yaml
from google.protobuf.message import Message

# What is read from beside the Python client leaves nothing there.
sys.dont_write_bytecode = True

HERE = Path(__file__).resolve().parent
NODES_MAX = 3
# A client that has not answered by then hangs.
ANSWER_S = 30
# How much longer than asked for a client may let an attempt take: a busy machine is slow.
SLACK_S = 0.3
# Between two Alive of a watch.
ALIVE_S = 0.1
# A stream that a client has closed is over by then.
CLOSED_S = 2


def generated(path: Path) -> Any:
    """The messages, without the Python client, which has them."""
    spec = importlib.util.spec_from_file_location("_kv_pb2", path)
    assert spec
    assert spec.loader
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


kv = generated(HERE.parent / "python/src/dynamo_kv/_kv_pb2.py")
# The vectors speak of calls. What only the Rust client asks for, a stream and the ring, is UNIMPLEMENTED.
METHODS = {
    method.name: method
    for method in kv.DESCRIPTOR.services_by_name["KeyValue"].methods
    if method.name not in ("Serve", "GetRing")
}


class Problem(Exception):
    """What a client did wrong."""


def plain(message: Message) -> dict[str, Any]:
    """A message as a vector spells it: bytes are text, but for those that name an operation."""

    def value(field: Any, value: Any) -> Any:
        if isinstance(value, Message):
            return plain(value)
        if isinstance(value, bytes):
            return value if field.name == "op_id" else value.decode("utf-8", "replace")
        if isinstance(value, str):
            return value
        if isinstance(value, Iterable):
            return [plain(one) if isinstance(one, Message) else one.decode("utf-8", "replace") for one in value]
        return field.enum_type.values_by_number[value].name if field.enum_type else value

    return {field.name: value(field, content) for field, content in message.ListFields()}


def built(kind: Any, content: dict[str, Any]) -> Any:
    """The message that a vector spells."""

    def value(field: Any, value: Any) -> Any:
        if isinstance(value, list):
            return [built_one(field, one) for one in value]
        return built_one(field, value)

    def built_one(field: Any, one: Any) -> Any:
        if field.message_type:
            return built(field.message_type, one)
        return one.encode() if isinstance(one, str) and field.type == field.TYPE_BYTES else one

    fields = kind.fields_by_name
    return getattr(kv, kind.name)(**{name: value(fields[name], one) for name, one in content.items()})


class Names:
    """Names that a vector gives to what it sees: the same name for the same thing, and no two for one."""

    def __init__(self) -> None:
        self._known: dict[str, Any] = {}

    def fits(self, name: str, thing: Any) -> bool:
        if name not in self._known and thing in self._known.values():
            return False
        return bool(self._known.setdefault(name, thing) == thing)

    def get(self, name: str) -> Any:
        return self._known.get(name)


class Script:
    """What the nodes expect and answer during one call."""

    def __init__(self, step: dict[str, Any], nodes: Names, operations: Names) -> None:
        self._requests: list[dict[str, Any]] = list(step.get("requests", []))
        self._always = step.get("always")
        self._nodes, self._operations = nodes, operations
        self._lock = threading.Lock()
        self.asked: list[str] = []
        self.problems: list[str] = []
        self.watches: list[threading.Event] = []
        """The end of each."""

    def next(self, node: str, method: str, request: Message) -> dict[str, Any]:
        """The answer to a request."""
        with self._lock:
            self.asked.append(node)
            if not self._requests:
                if self._always:
                    return dict(self._always)
                return self._wrong(f"one more request than expected: {method} {plain(request)}")
            wanted = self._requests.pop(0)
            number = len(self.asked)
            if wanted["is"] != method:
                return self._wrong(f"request {number} is {method}, not {wanted['is']}")
            difference = differs(wanted.get("with", {}), plain(request), self._operations)
            if difference:
                return self._wrong(f"request {number}, {method}: {difference}")
            if "at" in wanted and not self._nodes.fits(wanted["at"], node):
                return self._wrong(f"request {number} went to {node}, which is not {wanted['at']}")
            if "not_at" in wanted and self._nodes.get(wanted["not_at"]) == node:
                return self._wrong(f"request {number} went to {wanted['not_at']} again")
            return wanted

    def _wrong(self, problem: str) -> dict[str, Any]:
        self.problems.append(problem)
        # Nobody repeats this.
        return {"fail": {"code": "INVALID_ARGUMENT", "reason": "INVALID_ARGUMENT", "message": problem}}

    def missing(self) -> int:
        return len(self._requests)


def differs(wanted: Any, got: Any, names: Names, at: str = "") -> str:
    """Where `got` lacks something of `wanted`; empty if nowhere."""
    if isinstance(wanted, dict) and isinstance(got, dict):
        empty = {str: "", int: 0, bool: False, list: []}
        return next(
            filter(
                None,
                (
                    differs(one, got.get(name, empty.get(type(one))), names, f"{at}.{name}")
                    for name, one in wanted.items()
                ),
            ),
            "",
        )
    if isinstance(wanted, list) and isinstance(got, list) and len(wanted) == len(got):
        return next(filter(None, (differs(*pair, names, f"{at}[]") for pair in zip(wanted, got, strict=True))), "")
    if isinstance(got, bytes) and isinstance(wanted, str) and wanted.startswith("="):
        same = len(got) == 16 and names.fits(wanted[1:], got)
        return "" if same else f"{at[1:]} is {got.hex()}, which is not {wanted[1:]}"
    return "" if wanted == got else f"{at[1:]} is {got!r}, not {wanted!r}"


class Nodes:
    """Nodes on loopback that answer as the script of the moment says."""

    def __init__(self) -> None:
        self.script: Script | None = None
        self.attempt_s = 0.5
        self.addresses: list[str] = []
        self._servers = []
        for _ in range(NODES_MAX):
            server = grpc.server(ThreadPoolExecutor(64), options=[("grpc.so_reuseport", 0)])
            port = server.add_insecure_port("127.0.0.1:0")
            address = f"127.0.0.1:{port}"
            server.add_generic_rpc_handlers((_At(self, address),))
            server.start()
            self.addresses.append(address)
            self._servers.append(server)

    def answer(self, node: str, method: str, request: Message, context: grpc.ServicerContext) -> Iterator[Message]:
        script = self.script
        if script is None:
            context.abort(grpc.StatusCode.INVALID_ARGUMENT, "no call is under way")
            return
        remaining = context.time_remaining()
        least, most = {"Watch": (3600, math.inf), "ListKeys": (0, math.inf)}.get(method, (0, self.attempt_s + SLACK_S))
        if not least <= (math.inf if remaining is None else remaining) <= most:
            script.problems.append(f"{method} has a deadline of {remaining} s")
        over = threading.Event()
        if not context.add_callback(over.set):
            over.set()
        if method == "Watch":
            script.watches.append(over)
        answer = script.next(node, method, request)
        for reply in replies(answer, over):
            yield built(METHODS[method].output_type, reply)
        if fail := answer.get("fail"):
            trailers = tuple((f"dynamo-{name}", fail[name]) for name in ("reason", "outcome") if name in fail)
            context.set_trailing_metadata(trailers)
            context.abort(grpc.StatusCode[fail["code"]], fail.get("message", "as the vector says"))


def replies(answer: dict[str, Any], over: threading.Event) -> Iterator[dict[str, Any]]:
    """The messages of an answer, each at its time."""
    alive = [{"alive": answer["alive"]}] if "alive" in answer else []

    def wait(seconds: float) -> Iterator[dict[str, Any]]:
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0 and not over.wait(min(left, ALIVE_S)):
            yield from alive

    yield from alive
    for reply in answer.get("replies", [answer["reply"]] if "reply" in answer else []):
        yield from wait(reply["wait_ms"] / 1000) if "wait_ms" in reply else [reply]
    if answer.get("silent") or (alive and "fail" not in answer):
        yield from wait(math.inf)


class _At(grpc.GenericRpcHandler):  # type: ignore[type-arg]
    def __init__(self, nodes: Nodes, address: str) -> None:
        self._nodes, self._address = nodes, address

    def service(self, call: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Message, Message] | None:
        service, _, method = call.method.lstrip("/").rpartition("/")
        if service != "dynamo.v1.KeyValue" or method not in METHODS:
            return None
        request = getattr(kv, METHODS[method].input_type.name).FromString

        def stream(message: Message, context: grpc.ServicerContext) -> Iterator[Message]:
            return self._nodes.answer(self._address, method, message, context)

        # A stream of one message is the same on the wire as a single answer.
        return grpc.unary_stream_rpc_method_handler(stream, request, methodcaller("SerializeToString"))


class Client:
    """The client's program."""

    def __init__(self, command: list[str]) -> None:
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._lines: queue.Queue[str] = queue.Queue()
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        assert self._process.stdout
        for line in self._process.stdout:
            self._lines.put(line)
        self._lines.put("")

    def call(self, call: dict[str, Any]) -> dict[str, Any]:
        assert self._process.stdin
        try:
            self._process.stdin.write(json.dumps(call) + "\n")
            self._process.stdin.flush()
            line = self._lines.get(timeout=ANSWER_S)
        except queue.Empty:
            raise Problem(f"no answer to {call} after {ANSWER_S} s") from None
        except BrokenPipeError:
            line = ""
        if not line:
            raise Problem(f"the client's program has ended instead of answering {call}")
        answer = json.loads(line)
        assert isinstance(answer, dict)
        return answer

    def end(self) -> None:
        assert self._process.stdin
        self._process.stdin.close()
        try:
            self._process.wait(5)
        except subprocess.TimeoutExpired:
            self._process.kill()


def carry_out(vector: dict[str, Any], nodes: Nodes, client: Client) -> None:
    """Raises a Problem if the client does not do as the vector says."""
    options = {"operation_ms": 2000, "attempt_ms": 500, "silence_ms": 6000, "bucket": "b"} | vector.get("options", {})
    nodes.attempt_s = options["attempt_ms"] / 1000
    # Bound, but nobody listens: connections are refused.
    closed = [socket.socket() for _ in range(vector.get("down", 0))]
    for one in closed:
        one.bind(("127.0.0.1", 0))
    addresses = nodes.addresses[: vector.get("nodes", 1)] + [f"127.0.0.1:{one.getsockname()[1]}" for one in closed]
    try:
        opened = client.call({"call": "open", "endpoint": ",".join(addresses)} | options)
        if "error" in opened:
            raise Problem(f"open: {opened}")
        names, operations = Names(), Names()
        for number, step in enumerate(vector["steps"], 1):
            if "wait_ms" in step:
                time.sleep(step["wait_ms"] / 1000)
                continue
            asked = []
            for _ in range(step.get("times", 1)):
                asked += take_step(f"step {number}", step, nodes, client, names, operations)
            if not step.get("at_least", 0) <= len(asked) <= step.get("at_most", len(asked)):
                raise Problem(f"step {number}: {len(asked)} requests")
            for name in step.get("reaches", []):
                if names.get(name) not in asked:
                    raise Problem(f"step {number}: no request went to {name}")
    finally:
        nodes.script = None
        for one in closed:
            one.close()


def take_step(
    where: str, step: dict[str, Any], nodes: Nodes, client: Client, names: Names, operations: Names
) -> list[str]:
    """Makes one call; returns the nodes that were asked."""
    script = nodes.script = Script(step, names, operations)
    began = time.monotonic()
    answer = client.call(step["call"])
    took_ms = (time.monotonic() - began) * 1000
    if script.problems:
        raise Problem(f"{where}: {script.problems[0]}")
    wanted = step.get("answer", {})
    node = wanted.get("error", {}).get("node")
    if node is not None:
        wanted = wanted | {"error": wanted["error"] | {"node": names.get(node)}}
    if "error" in answer and "error" not in wanted:
        raise Problem(f"{where}: {answer}")
    if difference := differs(wanted, answer, names):
        raise Problem(f"{where}: the answer's {difference}; it is {answer}")
    if script.missing():
        raise Problem(f"{where}: {script.missing()} more requests were expected")
    if not all(over.wait(CLOSED_S) for over in script.watches):
        raise Problem(f"{where}: a stream is still open after its watch was closed")
    least, most = step.get("took_ms", [0, took_ms])
    if not least <= took_ms <= most:
        raise Problem(f"{where}: it took {took_ms:.0f} ms")
    return script.asked


def play(vectors: Iterator[dict[str, Any]], command: list[str]) -> list[dict[str, Any]]:
    """Takes vectors until none is left, with nodes and a program of its own. Returns those that failed."""
    nodes, client, failed = Nodes(), Client(command), []
    for vector in vectors:
        try:
            carry_out(vector, nodes, client)
        except Problem as problem:
            print(f"{vector['name']}\n    {problem}", flush=True)
            failed.append(vector)
            # The next one gets a program without this one's past.
            client.end()
            client = Client(command)
    client.end()
    return failed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", metavar="TEXT", help="vectors whose name has the text")
    parser.add_argument("--without", action="append", default=[], metavar="FEATURE", help="skip vectors that need it")
    parser.add_argument("--jobs", default=3, type=int, metavar="N", help="programs side by side (default: 3)")
    parser.add_argument("command", nargs="+", metavar="COMMAND", help="the client's program, after --")
    arguments = parser.parse_args()
    vectors = [one for file in sorted(HERE.glob("*.yaml")) for one in yaml.safe_load(file.read_text())]
    vectors = [one for one in vectors if arguments.only in one["name"] and one.get("needs") not in arguments.without]
    # Vectors mostly wait.
    jobs, rest = max(1, min(arguments.jobs, len(vectors))), iter(vectors)
    with ThreadPoolExecutor(jobs) as pool:
        failed = [one for some in pool.map(play, [rest] * jobs, [arguments.command] * jobs) for one in some]
    if failed:
        # Vectors have times, so a slow moment of the machine can fail one. What a client does wrong it does again.
        failed = play(iter(failed), arguments.command)
    print(f"{len(vectors) - len(failed)} passed, {len(failed)} failed")
    return 0 if vectors and not failed else 1


if __name__ == "__main__":
    # Threads of silent nodes do not hold it up.
    code = main()
    sys.stdout.flush()
    import os

    os._exit(code)
