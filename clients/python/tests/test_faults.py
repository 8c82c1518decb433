"""The client's behaviour while nodes freeze, crash, restart or join."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from dynamo_kv import Client, Error, Unavailable
from dynamo_kv.testing import Ring

from .network import forward

THREADS = 8


class Load:
    """Threads that write and read continuously."""

    def __init__(self, kv: Client) -> None:
        self.kv = kv
        self.durations: list[float] = []
        self.failed: list[Exception] = []
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=(number,)) for number in range(THREADS)]

    def _run(self, number: int) -> None:
        count = 0
        while not self._stop.is_set():
            started = time.monotonic()
            try:
                self.kv.put(f"{number}", f"{count}")
                # A node that was frozen can resurrect an old value as a sibling (docs/guarantees.md).
                assert f"{count}".encode() in self.kv.get(f"{number}").values
            except (Error, AssertionError) as error:
                self.failed.append(error)
            self.durations.append(time.monotonic() - started)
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
@pytest.mark.parametrize("seconds", [2, pytest.param(10, marks=pytest.mark.long)])
def test_a_frozen_node_fails_no_call(dynamo: Ring, seconds: int) -> None:
    with Load(dynamo.client()) as load:
        wait_until(lambda: len(load.durations) > 100)
        before = len(load.durations)
        dynamo.pause("node-2")
        # This is the duration of the fault, not a wait for a condition.
        time.sleep(seconds)
        dynamo.resume("node-2")
        during = load.durations[before:]
    assert not load.failed
    assert len(during) > 100
    # Every thread can have a request at the node when it freezes. Afterwards, one call at a time probes it.
    slow = [duration for duration in during if duration > 0.4]
    print(f"{len(during)} calls, {len(slow)} of them slow")
    assert len(slow) <= 2 * THREADS + seconds, sorted(slow)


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

    def succeeds() -> bool:
        with contextlib.suppress(Unavailable):
            return bool(kv.get("a"))
        return False

    restarted = time.monotonic()
    wait_until(succeeds)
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
            Client("b", endpoint=f"nodes.test:{port}") as kv,
        ):
            for _ in range(6):
                kv.get("a")
            assert [one.connections for one in (first, second, third, fourth)] == [1, 1, 1, 0]
            addresses[0] = "127.0.0.4"
            wait_until(lambda: bool(kv.get("a") or fourth.connections))
            hosts = {node.address.host for node in kv._driver.nodes()._nodes.values()}
            assert hosts == set(addresses)


def test_failed_dns_resolution_is_retried(dynamo: Ring, monkeypatch: pytest.MonkeyPatch) -> None:
    host, _, port = dynamo.endpoint.partition(":")
    results: list[object] = [OSError("no such name"), [(2, 1, 6, "", (host, int(port)))]]
    monkeypatch.setattr("dynamo_kv._driver.resolve", lambda endpoint: results.pop(0))
    kv = Client("b", endpoint=f"nodes.test:{port}")
    with pytest.raises(Unavailable, match=r"cannot resolve nodes\.test: no such name"):
        kv.with_options(timeout=0.2).get("a")
    assert not kv.get("a")


def test_an_unresponsive_connection_is_replaced(dynamo: Ring) -> None:
    """A failed host does not close its connections, and another host may have taken over its address."""
    with forward("127.0.0.1", dynamo.endpoint) as proxy:
        kv = Client("b", endpoint=f"127.0.0.1:{proxy.port}", attempt_timeout=0.2)
        kv.put("a", "x")
        dynamo.pause("all")
        with pytest.raises(Unavailable):
            kv.get("a")
        dynamo.resume("all")
        assert kv.get("a").text == "x"
        assert proxy.connections > 1


def test_a_retried_increment_counts_once(dynamo: Ring) -> None:
    kv = dynamo.client()
    kv.ensure_bucket("counter")
    visits = kv.counter("home")
    visits.add()
    dynamo.pause("all")
    with pytest.raises(Unavailable) as raised:
        visits.add()
    dynamo.resume("all")
    assert raised.value.outcome == "unknown"
    assert visits.add(again=raised.value) == 2


@pytest.mark.usefixtures("long_timeouts")
def test_a_retry_after_the_window_is_rejected(dynamo: Ring) -> None:
    kv = dynamo.client()
    kv.ensure_bucket("counter")
    # The error of an attempt that was lost two minutes ago.
    error = Unavailable("timed out", outcome="unknown")
    error.op_id, error._uncertain_since = os.urandom(16), time.monotonic() - 120
    # The second round shows that the new error keeps the time of the first attempt.
    for _ in range(2):
        with pytest.raises(Unavailable) as raised:
            kv.with_options(timeout=1.5).counter("home").add(again=error)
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


def wait_until(condition: Callable[[], object], seconds: float = 60) -> None:
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, f"the condition was not met within {seconds} s"
        time.sleep(0.01)
