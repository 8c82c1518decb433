"""The cache backend for Django."""

from __future__ import annotations

import asyncio
import importlib
import time
import unittest
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest
from django.core.cache import cache, caches
from django.db import connection
from django.test import SimpleTestCase, override_settings

from dynamo_kv import Client, Conflict, Found, Invalid
from dynamo_kv.django_cache import Cache
from dynamo_kv.testing import Ring, new_bucket

from .helpers import wait_until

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
