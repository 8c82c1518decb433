"""Watches on a real cluster. The conformance vectors cover the detailed rules."""

import asyncio
import subprocess
import sys
import textwrap
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from dynamo_kv import Client, Found, Invalid, Unavailable, Watch
from dynamo_kv.testing import Ring

from .helpers import wait_until

pytestmark = pytest.mark.usefixtures("time_limit", "long_timeouts")


def until(watch: Watch, *values: bytes) -> Found:
    """Returns the next event with these values, skipping duplicates of earlier events."""
    return next(found for found in watch if found.values == values)


def streams() -> int:
    return sum(thread.name == "dynamo-kv-watch" for thread in threading.enumerate())


def test_a_value_and_its_expiry_are_delivered(dynamo: Ring) -> None:
    kv = dynamo.client()
    with kv.watch("a") as watch:
        assert not next(watch)
        kv.put("a", "x", ttl=3600)
        found = next(watch)
        assert (found.key, found.text) == ("a", "x")
        assert found.expires_at
        # Node timestamps have millisecond precision.
        earliest_expiry = time.time() + 0.499
        kv.touch(found, ttl=0.5)
        until(watch)
        assert time.time() >= earliest_expiry


def test_a_prefix(dynamo: Ring) -> None:
    kv = dynamo.client()
    for key in [b"flag:a", b"flag:\xff", b"other"]:
        kv.put(key, "on")
    with kv.watch_prefix("flag:") as watch:
        first = watch.initial()
        assert first.keys() == {"flag:a", "flag:\udcff"}
        kv.put("other", "off")
        # An event's context is valid for a conditional write.
        kv.replace(first["flag:a"], "off")
        assert until(watch, b"off").key == "flag:a"
        kv.delete("flag:\udcff")
        assert until(watch).key == "flag:\udcff"


def test_a_counter(dynamo: Ring) -> None:
    kv = dynamo.client()
    kv.ensure_bucket("counter")
    kv.counter("a").add(3)
    assert next(kv.watch("a")).data == 3


@pytest.mark.dynamo(nodes=3)
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_a_watch_fails_over(dynamo: Ring, fault: str) -> None:
    kv = dynamo.client()
    for key in "ab":
        kv.put(key, "x")
    with kv.watch_prefix(silence=3) as watch:
        assert watch.initial().keys() == {"a", "b"}
        assert watch.replicas == 3
        assert watch._state._connection
        number = dynamo.endpoint.split(",").index(str(watch._state._connection.node.address)) + 1
        getattr(dynamo, fault)(f"node-{number}")
        writer = kv.with_options(attempt_timeout=1)
        writer.delete("a")
        writer.put("b", "y")
        last: dict[str, tuple[bytes, ...]] = {}
        while last != {"a": (), "b": (b"y",)}:
            found = next(watch)
            last[found.key] = found.values
        # The watch reads heartbeats only while it waits for an event.
        wait_until(lambda: writer.put("c", str(time.time())) and next(watch) and watch.followed > 0)


def test_a_watch_ends_when_dropped_or_closed(dynamo: Ring) -> None:
    kv = dynamo.client()
    for _ in kv.watch("a"):
        assert streams()
        break
    wait_until(lambda: not streams())
    with ThreadPoolExecutor(1) as pool:
        for whole_client in [False, True]:
            watch = kv.watch("a")
            next(watch)
            waiting = pool.submit(list, watch)
            wait_until(waiting.running)
            (kv if whole_client else watch).close()
            assert waiting.result(20) == []
            assert watch.followed == 0
    wait_until(lambda: not streams())


def test_an_invalid_bucket_ends_the_watch(dynamo: Ring) -> None:
    with pytest.raises(Invalid, match="watch No Such Name/a"):
        next(dynamo.client("No Such Name").watch("a"))


def test_an_outage_is_logged(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dynamo_kv._driver.resolve", lambda endpoint: OSError("no such name"))
    monkeypatch.setattr("dynamo_kv._watch.PAUSE_MAX_S", 0.01)
    with ThreadPoolExecutor(1) as pool, Client(endpoint="nodes.test:7700").watch("a") as watch:
        pool.submit(list, watch)
        wait_until(lambda: "cannot resolve nodes.test" in caplog.text)


def test_the_initial_snapshot_has_a_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dynamo_kv._driver.resolve", lambda endpoint: OSError("no such name"))
    with Client(endpoint="nodes.test:7700").watch_prefix() as watch, pytest.raises(Unavailable, match="timed out"):
        watch.initial(timeout=0.1)


def test_a_watch_survives_a_fork(dynamo: Ring) -> None:
    program = """
        import os, signal
        from dynamo_kv import Client
        kv = Client("fork", timeout=30, attempt_timeout=10)
        watch = kv.watch("watched")
        next(watch)
        child = os.fork()
        signal.alarm(30)
        if child == 0:
            kv.put("watched", "x")
            os._exit(0 if next(watch) else 1)
        assert os.waitpid(child, 0)[1] == 0
        assert next(watch).text == "x"
    """
    subprocess.run([sys.executable, "-c", textwrap.dedent(program)], check=True)


def test_asyncio(dynamo: Ring) -> None:
    async def use() -> None:
        kv = dynamo.async_client()
        async with kv.watch("a") as watch:
            assert not await anext(watch)
            stream = watch._state._connection
            # A cancelled wait keeps the stream open, and loses no event.
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(watch), 0.05)
            await kv.put("a", "x")
            assert (await anext(watch)).text == "x"
            assert watch._state._connection is stream

            async def rest() -> list[Found]:
                return [found async for found in watch]

            waiting = asyncio.create_task(rest())
            await kv.get("a")
        await waiting
        await kv.close()

    asyncio.run(use())
