"""Bursts of calls queue in the client."""

import asyncio
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest

from dynamo_kv import AsyncClient, Client, Unavailable
from dynamo_kv._limiter import LIMIT_INITIAL, LIMIT_MIN, ConcurrencyLimiter


class LimitedNode(grpc.GenericRpcHandler):
    """Sends an empty reply after 20 ms, and rejects requests beyond its limit as a node does."""

    def __init__(self) -> None:
        self.slots = threading.Semaphore(LIMIT_INITIAL)
        self.methods: list[str] = []
        self.forced_rejections = 0
        self.endpoint = ""

    def service(self, call: grpc.HandlerCallDetails) -> Any:
        if call.method.rpartition("/")[2] == "GetRing":
            # Background requests would distort the counts.
            return None

        def respond(_: bytes, context: grpc.ServicerContext) -> bytes:
            is_forced = self.forced_rejections > 0
            self.forced_rejections -= is_forced
            if is_forced or not self.slots.acquire(blocking=False):
                context.set_trailing_metadata((("dynamo-reason", "OVERLOADED"),))
                context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "too many requests")
            self.methods.append(call.method.rpartition("/")[2])
            time.sleep(0.02)
            self.slots.release()
            return b""

        return grpc.unary_unary_rpc_method_handler(respond)


@pytest.fixture
def node() -> Iterator[LimitedNode]:
    node = LimitedNode()
    server = grpc.server(ThreadPoolExecutor(200), handlers=[node])
    node.endpoint = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()
    yield node
    server.stop(None).wait()


def test_a_gather_of_many_updates_succeeds(node: LimitedNode) -> None:
    async def burst() -> None:
        async with AsyncClient(endpoint=node.endpoint, timeout=60, attempt_timeout=20) as kv:
            await kv.get("connect")
            await asyncio.gather(*(kv.update(str(number), lambda _: "x") for number in range(1000)))

    asyncio.run(burst())
    assert node.methods.count("Put") == 1000
    # Updates that have read write before the queued ones read.
    assert node.methods.index("Put") < 500


def test_many_threads_succeed(node: LimitedNode) -> None:
    with Client(endpoint=node.endpoint, timeout=60, attempt_timeout=20) as kv, ThreadPoolExecutor(300) as pool:
        list(pool.map(lambda number: kv.add(str(number), "x"), range(900)))
    assert len(node.methods) == 900


def test_a_call_that_times_out_in_the_queue_is_not_applied_and_frees_its_place(node: LimitedNode) -> None:
    with Client(endpoint=node.endpoint, timeout=30) as kv:
        limiter = kv._driver.nodes().limiter
        tickets = [limiter.acquire(has_priority=False) for _ in range(LIMIT_INITIAL)]
        with pytest.raises(Unavailable, match="queueing") as raised:
            kv.with_options(timeout=0.05).add("a", "x")
        assert (raised.value.outcome, node.methods) == ("not_applied", [])
        limiter.release(tickets[0], overloaded=False)
        kv.add("a", "x")


def test_rejections_in_a_burst_do_not_use_the_retry_budget(node: LimitedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dynamo_kv._attempts.PAUSE_MAX_S", 0.001)
    node.forced_rejections = 30
    with Client(endpoint=node.endpoint, timeout=60, attempt_timeout=20) as kv:
        kv._driver.nodes().limiter.acquire(has_priority=False)
        kv.add("a", "x")
    assert (node.forced_rejections, node.methods) == (0, ["Put"])


@pytest.mark.parametrize(("others_in_flight", "attempts"), [(0, 11), (1, LIMIT_INITIAL - LIMIT_MIN + 11)])
def test_the_retry_budget_applies_to_a_lone_request_and_at_the_minimum_limit(
    node: LimitedNode, monkeypatch: pytest.MonkeyPatch, others_in_flight: int, attempts: int
) -> None:
    monkeypatch.setattr("dynamo_kv._attempts.PAUSE_MAX_S", 0.001)
    node.forced_rejections = 1000
    with Client(endpoint=node.endpoint, timeout=60, attempt_timeout=20) as kv:
        for _ in range(others_in_flight):
            kv._driver.nodes().limiter.acquire(has_priority=False)
        with pytest.raises(Unavailable) as raised:
            kv.add("a", "x")
    assert (raised.value.reason, raised.value.attempts) == ("OVERLOADED", attempts)


def test_a_rejection_lowers_the_limit() -> None:
    limiter = ConcurrencyLimiter()
    tickets = [limiter.acquire(has_priority=False) for _ in range(LIMIT_INITIAL + 1)]
    limiter.release(tickets[0], overloaded=True)
    assert not tickets[-1].admitted
    limiter.release(tickets[1], overloaded=False)
    assert tickets[-1].admitted
