"""The cache backend for Django."""

import asyncio
import importlib
import socket
import time
import unittest
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest
from django.core.cache import cache, caches
from django.core.exceptions import ImproperlyConfigured
from django.db import connection
from django.test import SimpleTestCase, override_settings

from dynamo_kv import Client, Conflict, Found, Invalid, Unavailable
from dynamo_kv._increments import queue_for
from dynamo_kv.django_cache import Cache
from dynamo_kv.testing import Ring, new_bucket

from .helpers import single_attempt, wait_until

pytestmark = [pytest.mark.dynamo(nodes=3), pytest.mark.usefixtures("django_suites", "long_timeouts")]

BACKEND = "dynamo_kv.django_cache.Cache"


@pytest.fixture(autouse=True)
def kv(dynamo: Ring, django_suites: None, long_timeouts: None) -> Iterator[Client]:
    """Configures the default cache, and returns a client for its bucket."""
    bucket = new_bucket()
    default = {"BACKEND": BACKEND, "LOCATION": dynamo.endpoint.split(","), "OPTIONS": {"bucket": bucket}}
    with override_settings(CACHES={"default": default}):
        yield dynamo.client(bucket)


def simulate_clock(suite: Any, kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes timeouts 100 times as long, and makes the suite's ``time.sleep`` shorten the stored TTLs."""
    factor, get_timeout = 100, Cache.get_backend_timeout

    def stretch(self: Cache, timeout: Any) -> float | None:
        ttl = get_timeout(self, timeout)
        return ttl and ttl * factor

    def age(found: Found, seconds: float) -> None:
        if found.expires_at:
            remaining = found.expires_at.timestamp() - time.time() - seconds
            kv.touch(found, ttl=max(remaining, 0.001))
            wait_until(lambda: remaining > 0 or not kv.get(found.key))

    def sleep(seconds: float) -> None:
        for key in kv.keys():  # noqa: SIM118 - not a dictionary
            age(kv.get(key), seconds * factor)

    monkeypatch.setattr(Cache, "get_backend_timeout", stretch)
    monkeypatch.setattr(suite, "time", mock.Mock(wraps=time, sleep=sleep))
    # Removes Django's `retry` decorator, which repeats a test after a failure.
    for name, test in list(vars(suite.BaseCacheTests).items()):
        if name.startswith("test_") and "retries" in test.__code__.co_freevars:
            monkeypatch.setattr(suite.BaseCacheTests, name, test.__wrapped__)


@pytest.mark.dynamo(nodes=1)
def test_passes_djangos_base_cache_tests(dynamo: Ring, monkeypatch: pytest.MonkeyPatch) -> None:
    suite: Any = importlib.import_module("cache.tests")
    simulate_clock(suite, dynamo.client("django-cache"), monkeypatch)
    with connection.schema_editor() as editor:
        editor.create_model(suite.Poll)
    # The store never evicts entries. Django's own Redis and memcached backends exclude the same two caches.
    aliases = suite.caches_setting_for_tests(BACKEND=BACKEND, exclude={"cull", "zero_cull"})
    case = type("DynamoCacheTests", (suite.BaseCacheTests, SimpleTestCase), {"databases": {"default"}})
    tests = unittest.defaultTestLoader.loadTestsFromTestCase(override_settings(CACHES=aliases)(case))
    result = unittest.TextTestRunner().run(tests)
    assert result.wasSuccessful()
    assert result.testsRun > 50
    skipped = {test.id().rpartition(".")[2] for test, _ in result.skipped}
    assert skipped == {"test_cull", "test_zero_cull", "test_cull_delete_when_store_empty"}


def test_concurrent_increments_are_exact_and_keep_the_expiry(kv: Client) -> None:
    cache.set("hits", 0, timeout=600)
    expiry = kv.get(":1:hits").expires_at
    with ThreadPoolExecutor(6) as pool:
        assert sorted(pool.map(lambda _: cache.incr("hits"), range(30))) == list(range(1, 31))
    assert expiry
    assert (cache.get("hits"), kv.get(":1:hits").expires_at) == (30, expiry)


@pytest.mark.parametrize("error", [None, Unavailable("timed out"), KeyboardInterrupt()])
def test_increments_that_arrive_during_a_write_share_the_next_write(
    monkeypatch: pytest.MonkeyPatch, error: BaseException | None
) -> None:
    cache.set("hits", 0)
    queue, update, writes = queue_for((caches["default"]._client, ":1:hits")), Client.update, list[object]()

    def held_update(*arguments: Any) -> Found:
        writes.append(arguments)
        if len(writes) == 1:
            wait_until(lambda: len(queue._pending) == 31)
        elif len(writes) == 2 and error:
            raise error
        return update(*arguments)

    monkeypatch.setattr(Client, "update", held_update)
    with ThreadPoolExecutor(32) as pool:
        calls = [pool.submit(lambda: cache.incr("hits")) for _ in range(32)]
    assert len(writes) == 2
    assert sorted(call.result() for call in calls if not call.exception()) == ([1] if error else list(range(1, 33)))
    # An interruption reaches only the writing thread.
    unavailable = sum(isinstance(call.exception(), Unavailable) for call in calls)
    assert unavailable == {Unavailable: 31, KeyboardInterrupt: 30, type(None): 0}[type(error)]
    assert cache.incr("hits") == (2 if error else 33)


# The larger value also exceeds the size limit of a request.
@pytest.mark.parametrize("size", [1_100_000, 9_000_000])
def test_a_value_that_is_too_large_leaves_no_stale_entry(size: int, caplog: pytest.LogCaptureFixture) -> None:
    large = b"x" * size
    cache.set_many(dict.fromkeys(["secret", "b", "c", "d", "e"], "old"))
    cache.set("secret", large)
    assert not cache.add("secret", large)
    assert sorted(cache.set_many({"b": large, "c": "new", "d": large + b"x", "e": "newer"})) == ["b", "d"]
    assert cache.get_many(["secret", "b", "c", "d", "e"]) == {"c": "new", "e": "newer"}
    assert "TOO_LARGE" in caplog.text
    assert "secret" not in caplog.text


def test_a_failed_write_leaves_no_stale_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    cache.set_many({"a": 1, "b": 2, "c": 3})
    for method in "put", "put_many":
        monkeypatch.setattr(Client, method, mock.Mock(side_effect=Unavailable("no space", reason="DISK_FULL")))
    with pytest.raises(Unavailable):
        cache.set("a", 4)
    with pytest.raises(Unavailable):
        cache.set_many({"b": 5})
    assert cache.get_many(["a", "b", "c"]) == {"c": 3}


def test_ignore_errors_turns_an_outage_into_misses(caplog: pytest.LogCaptureFixture) -> None:
    with socket.socket() as refusing, single_attempt():
        refusing.bind(("127.0.0.1", 0))
        endpoint = f"127.0.0.1:{refusing.getsockname()[1]}"
        with pytest.raises(Unavailable):
            Cache(endpoint, {}).get("a")
        down = Cache(endpoint, {"OPTIONS": {"ignore_errors": True}})
        assert (down.get("a", 7), down.get_many(["a"]), down.get_or_set("a", 8)) == (7, {}, 8)
        assert [down.has_key("a"), down.add("a", 1), down.touch("a"), down.delete("a")] == [False] * 4
        assert down.set_many({"a": 1}) == ["a"]
        down.set("a", 1)
        down.delete_many(["a"])
        down.clear()
        with pytest.raises(ValueError, match="Key 'a' not found"):
            down.incr("a")
    assert "the error is ignored" in caplog.text


def test_ignore_errors_hides_no_wrong_setting() -> None:
    with pytest.raises(Invalid, match="needs a host and a port"):
        Cache("no-port", {"OPTIONS": {"ignore_errors": True}}).get("a")
    with pytest.raises(ImproperlyConfigured, match="ignore_errors"):
        Cache("", {"OPTIONS": {"ignore_errors": "False"}})


def test_async_methods_lose_no_increment() -> None:
    async def use() -> None:
        await cache.aset_many({"hits": 0, "other": 1})
        await asyncio.gather(*(cache.aincr("hits", 2) for _ in range(10)), cache.adecr("hits"))
        await cache.adelete_many(["other"])
        assert await cache.aget_many(["hits", "other"]) == {"hits": 19}

    asyncio.run(use())


def test_one_of_many_concurrent_adds_succeeds() -> None:
    with ThreadPoolExecutor(8) as pool:
        added = list(pool.map(lambda number: cache.add("owner", number), range(8)))
    assert added.count(True) == 1
    assert cache.get("owner") == added.index(True)


def test_touch_is_retried_after_a_concurrent_write(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    cache.set("hits", 1, timeout=600)
    replace = Client.replace

    def replace_after_increment(*arguments: Any, **options: Any) -> Found:
        monkeypatch.setattr(Client, "replace", replace)
        cache.incr("hits")
        return replace(*arguments, **options)

    monkeypatch.setattr(Client, "replace", replace_after_increment)
    assert cache.touch("hits", timeout=None)
    assert (cache.get("hits"), kv.get(":1:hits").expires_at) == (2, None)


def race_with_touch(monkeypatch: pytest.MonkeyPatch, write: Callable[[int], object]) -> list[Found]:
    """Calls ``write`` with the round's number before each write of a touch. Returns the growing list of rounds."""
    replace, rounds = Client.replace, list[Found]()

    def racing(self: Client, found: Found, *arguments: Any, **options: Any) -> Found:
        rounds.append(found)
        write(len(rounds))
        return replace(self, found, *arguments, **options)

    monkeypatch.setattr(Client, "replace", racing)
    return rounds


def test_touch_accepts_a_concurrent_timeout_after_two_conflicts(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    cache.set("hits", 1, timeout=600)
    rounds = race_with_touch(monkeypatch, lambda number: number < 5 and kv.get_and_touch(":1:hits", 1000 * number))
    assert cache.touch("hits", timeout=9000)
    assert len(rounds) == 2
    expiry = kv.get(":1:hits").expires_at
    assert expiry
    assert expiry.timestamp() == pytest.approx(time.time() + 2000, abs=300)


def test_touch_retries_conflicts_until_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    cache.set("hits", 0, timeout=600)
    rounds = race_with_touch(monkeypatch, lambda number: number < 50 and cache.incr("hits"))
    # The deadline passes in the 40th round.
    monkeypatch.setattr("dynamo_kv._conflict_backoff.monotonic", lambda: 0 if len(rounds) < 40 else 3600)
    monkeypatch.setattr("dynamo_kv._conflict_backoff.random_pause", lambda _: 0)
    with pytest.raises(Conflict):
        cache.touch("hits", timeout=9000)
    assert cache.get("hits") == 40


def test_touch_returns_false_after_a_concurrent_delete(monkeypatch: pytest.MonkeyPatch) -> None:
    cache.set("hits", 1, timeout=600)
    race_with_touch(monkeypatch, lambda _: cache.delete("hits"))
    assert not cache.touch("hits", timeout=None)
    assert not cache.has_key("hits")


def test_a_zero_timeout_removes_the_previous_value() -> None:
    cache.set_many({"a": 1, "b": 2, "c": 3})
    cache.set("a", 4, timeout=0)
    cache.set_many({"b": 5}, timeout=-1)
    assert not cache.add("c", 6, timeout=0)
    assert cache.get_many(["a", "b", "c"]) == {"c": 3}


def test_clear_deletes_in_several_passes(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dynamo_kv.django_cache.CLEAR_KEYS", 4)
    cache.set_many(dict.fromkeys(range(10)))
    cache.clear()
    assert list(kv.keys()) == []


def test_threads_share_one_client() -> None:
    client = caches["default"]._client
    with ThreadPoolExecutor(1) as pool:
        other = pool.submit(lambda: caches["default"]).result()
    assert other is not caches["default"]
    assert other._client is client


def test_a_bucket_with_another_policy_is_rejected(kv: Client) -> None:
    kv.ensure_bucket("siblings")
    with pytest.raises(Invalid) as raised:
        cache.get("a")
    assert raised.value.reason == "OTHER_POLICY"
