"""Sends the response that a vector prescribes."""

import math
import threading
import time
from collections.abc import Iterator
from typing import Any, NoReturn

import grpc

HEARTBEAT_INTERVAL_S = 0.1
INJECTED = "failure injected by the vector"


def abort(context: grpc.ServicerContext, failure: dict[str, Any]) -> NoReturn:
    """Ends a call with the status and trailers of a vector's `fail`."""
    trailers = tuple((f"dynamo-{name}", failure[name]) for name in ("reason", "outcome") if name in failure)
    context.set_trailing_metadata(trailers)
    context.abort(grpc.StatusCode[failure["code"]], failure.get("message", INJECTED))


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


def to_error(failure: dict[str, Any]) -> dict[str, Any]:
    """Converts a vector's `fail` to the `Error` of a response on a stream."""
    error = {
        "code": grpc.StatusCode[failure["code"]].value[0],
        "reason": failure.get("reason", ""),
        "message": failure.get("message", INJECTED),
    }
    return error | ({"outcome": {"state": f"STATE_{failure['outcome'].upper()}"}} if "outcome" in failure else {})


def watch_end(context: grpc.ServicerContext) -> threading.Event:
    """Returns an event that is set when the call ends."""
    ended = threading.Event()
    if not context.add_callback(ended.set):
        ended.set()
    return ended
