"""Flags, registers, maps and the TTL options of CRDTs, on a real cluster."""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from dynamo_kv import Client, Invalid, MapChange, MapValue, Policy, Unavailable
from dynamo_kv.testing import Ring

from .helpers import single_attempt

pytestmark = pytest.mark.usefixtures("long_timeouts", "time_limit")

# For each policy: a write that takes the TTL options, and the value that it creates.
WRITES: dict[Policy, tuple[Callable[..., object], object]] = {
    "counter": (lambda kv, **ttl: kv.counter("a").add(0, **ttl), 0),
    "set": (lambda kv, **ttl: kv.set("a").add("x", **ttl), {"x"}),
    "flag": (lambda kv, **ttl: kv.flag("a").enable(**ttl), True),
    "register": (lambda kv, **ttl: kv.register("a").set("", **ttl), b""),
    "map": (lambda kv, **ttl: kv.map("a").set("f", "x", **ttl), MapValue(registers={"f": b"x"})),
}
UPDATES: dict[Policy, Callable[..., object]] = {policy: write for policy, (write, _) in WRITES.items()}
UPDATES["lww"] = UPDATES["siblings"] = lambda kv, **ttl: kv.update("a", lambda _: "x", **ttl)


def bucket(dynamo: Ring, policy: Policy) -> Client:
    kv = dynamo.client()
    kv.ensure_bucket(policy)
    return kv


def test_flag(dynamo: Ring) -> None:
    kv = bucket(dynamo, "flag")
    flag = kv.flag("a")
    flag.disable()
    assert (flag.get(), bool(kv.get("a"))) == (False, False)
    flag.enable()
    assert flag.get() is True
    flag.disable()
    assert flag.get() is False


def test_register(dynamo: Ring) -> None:
    register = bucket(dynamo, "register").register("a")
    assert register.get() is None
    for value in b"x", b"":
        register.set(value)
        assert register.get() == value


def test_one_map_field_name_can_have_every_type(dynamo: Ring) -> None:
    profile = bucket(dynamo, "map").map("a")
    assert profile.get() == MapValue()
    changes = [MapChange.increment("f", 2), MapChange.add("f", "x", "y"), MapChange.flag("f", True)]
    profile.update([*changes, MapChange.register("f", "v"), MapChange.remove("absent"), MapChange.add("empty")])
    assert profile.get() == MapValue({"f": 2}, {"f": frozenset("xy")}, {"f": True}, {"f": b"v"})
    profile.update([MapChange.discard("f", "x"), MapChange.flag("f", False), MapChange.increment("g")])
    value = profile.get()
    assert (value.counters, value.sets) == ({"f": 2, "g": 1}, {"f": frozenset("y")})
    assert not value.flags.get("f")
    profile.remove("f")
    assert profile.get() == MapValue(counters={"g": 1})


def test_concurrent_map_increments_add_up(dynamo: Ring) -> None:
    basket = bucket(dynamo, "map").map("a")
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(basket.increment, ["milk", "eggs"] * 20))
    assert basket.get().counters == {"milk": 20, "eggs": 20}


def test_a_retried_map_update_is_applied_once(dynamo: Ring) -> None:
    kv = bucket(dynamo, "map")
    dynamo.pause("all")
    with single_attempt(), pytest.raises(Unavailable) as raised:
        kv.with_options(attempt_timeout=0.3).map("a").increment("f")
    dynamo.resume("all")
    for _ in range(2):
        kv.map("a").increment("f", again=raised.value)
    assert kv.map("a").get().counters == {"f": 1}


def test_async_handles(dynamo: Ring) -> None:
    async def use() -> None:
        async with dynamo.async_client() as kv:
            await kv.ensure_bucket("map")
            await kv.map("a").set("f", "x")
            assert await kv.map("a").get() == MapValue(registers={"f": b"x"})

    asyncio.run(use())


@pytest.mark.parametrize("policy", WRITES)
def test_gets_and_watches_expose_the_typed_value(dynamo: Ring, policy: Policy) -> None:
    kv, (write, value) = bucket(dynamo, policy), WRITES[policy]
    with kv.watch("a") as watch:
        assert not next(watch)
        write(kv)
        for found in next(watch), kv.get("a"):
            assert found
            assert {kind: getattr(found, kind) for kind in WRITES} == dict.fromkeys(WRITES) | {policy: value}


@pytest.mark.parametrize("policy", UPDATES)
def test_initial_ttl_applies_once_and_ttl_restarts(dynamo: Ring, policy: Policy) -> None:
    kv, write = bucket(dynamo, policy), UPDATES[policy]
    steps: list[tuple[dict[str, int], int]] = [
        ({"initial_ttl": 1000}, 1000),
        ({"initial_ttl": 5000}, 1000),
        ({}, 1000),
        ({"ttl": 9000}, 9000),
    ]
    for options, seconds in steps:
        write(kv, **options)
        expiry = kv.get("a").expires_at
        assert expiry
        assert expiry.timestamp() == pytest.approx(time.time() + seconds, abs=100)


@pytest.mark.parametrize("policy", UPDATES)
@pytest.mark.parametrize("options", [{"ttl": 1, "initial_ttl": 1}, {"ttl": 0}, {"initial_ttl": -1}])
def test_invalid_ttls_are_rejected(policy: Policy, options: dict[str, int]) -> None:
    with pytest.raises(Invalid, match="ttl") as raised:
        UPDATES[policy](Client(endpoint="127.0.0.1:1", timeout=0.1), **options)
    assert (raised.value.key, raised.value.outcome) == ("a", "not_applied")


def test_reading_another_kind_is_rejected(dynamo: Ring) -> None:
    kv = dynamo.client()
    kv.put("a", "plain")
    for read in kv.flag("a").get, kv.register("a").get, kv.map("a").get, kv.flag("a").disable:
        with pytest.raises(Invalid, match="is not a"):
            read()


def test_misuse_is_rejected() -> None:
    kv: Any = Client(endpoint="127.0.0.1:1", timeout=0.1)
    with pytest.raises(TypeError, match="list of MapChange"):
        kv.map("a").update({"f": 1})
    with pytest.raises(TypeError, match="integer"):
        kv.counter("a").add(None)
    with pytest.raises(Invalid, match="64-bit"):
        kv.map("a").increment("f", 2**63)
    with pytest.raises(TypeError, match="True or False"):
        MapChange.flag("f", "off")  # type: ignore[arg-type]
