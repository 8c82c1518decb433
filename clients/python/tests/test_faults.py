"""The client's behaviour while nodes freeze, crash, restart or join."""

import asyncio
import os
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import pytest

from dynamo_kv import AsyncClient, Client, Error, Unavailable, _attempts, _clock
from dynamo_kv._driver_async import AsyncDriver
from dynamo_kv._failures import Failure
from dynamo_kv._nodes import Node, Nodes
from dynamo_kv.testing import Ring, new_bucket

from .helpers import single_attempt, wait_until
from .network import forward

pytestmark = pytest.mark.usefixtures("long_timeouts")

THREADS = 8


class Load:
    """Threads that write and read continuously."""

    def __init__(self, kv: Client) -> None:
        self.kv = kv
        self.calls: list[int] = []
        self.failed: list[Exception] = []
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(number,)) for number in range(THREADS)]

    def _run(self, number: int) -> None:
        count = 0
        while not self._stop.is_set():
            try:
                self.kv.put(f"{number}", f"{count}")
                # A node that was frozen can resurrect an old value as a sibling (docs/guarantees.md).
                assert f"{count}".encode() in self.kv.get(f"{number}").values
            except (Error, AssertionError) as error:
                self.failed.append(error)
            self.calls.append(number)
            count += 1

    def __enter__(self) -> Load:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()


@pytest.mark.dynamo(nodes=3)
@pytest.mark.parametrize(
    ("seconds", "timeout", "attempt_timeout"),
    # The long test has the default timeouts, and needs an idle machine.
    [(0, 60, 2), pytest.param(10, 2, 0.5, marks=pytest.mark.long)],
)
def test_a_frozen_endpoint_fails_no_call(
    dynamo: Ring, monkeypatch: pytest.MonkeyPatch, seconds: int, timeout: float, attempt_timeout: float
) -> None:
    choose, frozen = Nodes.choose, dynamo.endpoint.split(",")[1]
    # For each request to the frozen node, whether the client had marked the node as failed.
    are_probes: list[bool] = []

    def record(self: Nodes, tried: dict[Node, int], fallbacks: Sequence[Node] = ()) -> Node | None:
        node = choose(self, tried, fallbacks)
        if node and str(node.address) == frozen:
            are_probes.append(node.skip_seconds > 0)
        return node

    with Load(Client(new_bucket(), timeout=timeout, attempt_timeout=attempt_timeout, routing=False)) as load:
        wait_until(lambda: len(load.calls) > 100)
        dynamo.pause("node-2")
        paused_at = time.monotonic()
        monkeypatch.setattr(Nodes, "choose", record)
        wait_until(lambda: any(are_probes) and time.monotonic() >= paused_at + seconds)
        before = len(load.calls)
        wait_until(lambda: len(load.calls) > before + 100)
        requests, elapsed = len(are_probes), time.monotonic() - paused_at
        dynamo.resume("node-2")
    assert not load.failed
    # Every thread can send a request before the node is marked as failed. Then one call a second probes it.
    assert requests <= 2 * THREADS + elapsed


@pytest.mark.dynamo(nodes=3)
@pytest.mark.parametrize("seconds", [1, pytest.param(45, marks=pytest.mark.long)])
def test_calls_succeed_soon_after_all_nodes_return(dynamo: Ring, seconds: int) -> None:
    kv = dynamo.client()
    kv.put("a", "x")
    dynamo.kill()
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        with pytest.raises(Unavailable) as raised:
            kv.with_options(timeout=0.5).add("a", "y")
        assert raised.value.outcome in ("not_applied", "unknown")
    dynamo.start()
    restarted = time.monotonic()
    wait_until(lambda: kv.get("a"))
    print(f"a call succeeded {time.monotonic() - restarted:.2f} s after the nodes restarted")


def test_a_new_address_gets_requests(dynamo: Ring, monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
    monkeypatch.setattr("dynamo_kv._nodes.RESOLVE_S", 0.2)

    def resolve(endpoint: object) -> object:
        return [(2, 1, 6, "", (address, port)) for address in addresses]

    monkeypatch.setattr("dynamo_kv._driver.resolve", resolve)
    with forward("127.0.0.1", dynamo.endpoint) as first:
        port = first.port
        with (
            forward("127.0.0.2", dynamo.endpoint, port) as second,
            forward("127.0.0.3", dynamo.endpoint, port) as third,
            forward("127.0.0.4", dynamo.endpoint, port) as fourth,
            Client("b", endpoint=f"nodes.test:{port}", routing=False) as kv,
        ):
            for _ in range(6):
                kv.get("a")
            # The client learns its cluster on a connection of its own.
            wait_until(lambda: bool(kv.status().cluster))
            assert [one.connections for one in (first, second, third, fourth)] == [2, 1, 1, 0]
            addresses[0] = "127.0.0.4"
            wait_until(lambda: bool(kv.get("a") or fourth.connections))
            hosts = {node.address.host for node in kv._driver.nodes()._nodes.values()}
            assert hosts == set(addresses)


def test_failed_dns_resolution_is_retried(dynamo: Ring, monkeypatch: pytest.MonkeyPatch) -> None:
    host, _, port = dynamo.endpoint.partition(":")
    # Only the retry can find the address.
    monkeypatch.setattr("dynamo_kv._nodes.RESOLVE_S", 3600)
    result: object = OSError("no such name")
    monkeypatch.setattr("dynamo_kv._driver.resolve", lambda endpoint: result)
    kv = Client("b", endpoint=f"nodes.test:{port}")

    def reports_the_lookup() -> bool:
        with pytest.raises(Unavailable) as raised:
            kv.with_options(timeout=0.2).get("a")
        return "cannot resolve nodes.test: no such name" in str(raised.value)

    wait_until(reports_the_lookup)
    result = [(2, 1, 6, "", (host, int(port)))]
    assert not kv.get("a")


def test_an_unresponsive_connection_is_replaced(dynamo: Ring) -> None:
    """A failed host does not close its connections, and another host may have taken over its address."""
    with forward("127.0.0.1", dynamo.endpoint) as proxy:
        kv = Client("b", endpoint=f"127.0.0.1:{proxy.port}", routing=False)
        kv.put("a", "x")
        dynamo.pause("all")
        for _ in range(2):
            with single_attempt(), pytest.raises(Unavailable):
                kv.with_options(attempt_timeout=0.2).get("a")
        dynamo.resume("all")
        assert kv.get("a").text == "x"
        assert proxy.connections > 1


def test_a_retried_increment_counts_once(dynamo: Ring) -> None:
    kv = dynamo.client()
    kv.ensure_bucket("counter")
    visits = kv.counter("home")
    visits.add()
    dynamo.pause("all")
    with single_attempt(), pytest.raises(Unavailable) as raised:
        kv.with_options(attempt_timeout=0.5).counter("home").add()
    dynamo.resume("all")
    assert raised.value.outcome == "unknown"
    assert visits.add(again=raised.value) == 2


def test_a_retry_after_the_window_is_rejected(dynamo: Ring) -> None:
    kv = dynamo.client()
    kv.ensure_bucket("counter")
    # The error of an attempt that was lost two minutes ago.
    error = Unavailable("timed out", outcome="unknown")
    error.op_id, error._uncertain_since = os.urandom(16), time.monotonic() - 120
    # The second round shows that the new error keeps the time of the first attempt.
    for _ in range(2):
        with single_attempt(), pytest.raises(Unavailable) as raised:
            kv.counter("home").add(again=error)
        error = raised.value
        assert (error.reason, error.outcome) == ("OUTCOME_UNKNOWN", "unknown")
    assert kv.counter("home").get() == 0


@pytest.mark.dynamo(nodes=3)
def test_few_of_many_concurrent_calls_are_rejected(dynamo: Ring) -> None:
    kv = dynamo.client()

    def call(number: int) -> bool:
        try:
            kv.put(str(number), "x" * 100)
        except Unavailable as error:
            return error.reason != "OVERLOADED"
        return True

    with ThreadPoolExecutor(100) as pool:
        accepted = list(pool.map(call, range(800)))
    # On an idle machine, no call is rejected.
    assert sum(accepted) >= 0.9 * len(accepted)


@pytest.mark.parametrize("step", ["_wait", "_attempt"])
def test_a_blocked_event_loop_fails_no_call(dynamo: Ring, monkeypatch: pytest.MonkeyPatch, step: str) -> None:
    """The wait for DNS, or the first attempt, times out long after the call's deadline."""
    original = getattr(AsyncDriver, step)

    async def block(*_: object) -> Failure:
        monkeypatch.setattr(AsyncDriver, step, original)
        monkeypatch.setattr(_attempts, "monotonic", lambda: _clock.monotonic() + 100)
        return Failure("DEADLINE_EXCEEDED", "the event loop was blocked")

    async def main() -> None:
        async with AsyncClient(new_bucket(), routing=False) as kv:
            assert await kv.create("a", "x")

    monkeypatch.setattr(AsyncDriver, step, block)
    asyncio.run(main())
