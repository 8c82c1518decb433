"""Conditional deletes, linearizable reads and atomic updates on a cluster of three nodes."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from dynamo_kv import Client, Conflict, Found, Quorum
from dynamo_kv.testing import Ring

pytestmark = [pytest.mark.dynamo(nodes=3), pytest.mark.usefixtures("long_timeouts")]

THREADS = 6


def increment(current: Found) -> str:
    return str(int(current.text) + 1 if current else 1)


def test_concurrent_atomic_updates_count_exactly(dynamo: Ring) -> None:
    kv = dynamo.client()
    with ThreadPoolExecutor(THREADS) as pool:
        results = list(pool.map(lambda _: kv.update_atomic("hits", increment), range(60)))
    results.sort(key=lambda found: found.fencing_token)
    assert [int(found.text) for found in results] == list(range(1, 61))
    latest = kv.get_linearizable("hits")
    assert (latest.text, latest.fencing_token) == ("60", results[-1].fencing_token)


def test_async_atomic_updates_count_exactly_and_keep_the_expiry(dynamo: Ring) -> None:
    async def use() -> None:
        async with dynamo.async_client() as kv:
            await kv.ensure_bucket("lww")
            await kv.update_atomic("hits", increment, initial_ttl=600)
            first = await kv.get_linearizable("hits")
            await asyncio.gather(*(kv.update_atomic("hits", increment) for _ in range(THREADS)))
            latest = await kv.get_linearizable("hits")
            assert first.expires_at
            assert (int(latest.text), latest.expires_at) == (1 + THREADS, first.expires_at)
            await kv.delete_if(latest)
            assert not await kv.get_linearizable("hits")

    asyncio.run(use())


def test_atomic_update_succeeds_although_the_key_changes_during_every_pause(
    dynamo: Ring, monkeypatch: pytest.MonkeyPatch
) -> None:
    kv, pauses = dynamo.client(), []

    def interfere() -> None:
        kv.replace(kv.get_linearizable("a"), "other")

    def pause(conflicts: int) -> float:
        pauses.append(conflicts)
        interfere()
        return 0

    def lose_until_the_first_pause(_: Found) -> str:
        if not pauses:
            interfere()
        return "mine"

    kv.create("a", "other")
    monkeypatch.setattr("dynamo_kv._conflict_backoff.random_pause", pause)
    assert kv.update_atomic("a", lose_until_the_first_pause).text == "mine"


@pytest.mark.parametrize("call", ["update", "update_atomic"])
def test_conflicts_are_retried_until_the_deadline(dynamo: Ring, monkeypatch: pytest.MonkeyPatch, call: str) -> None:
    # An unanswered hedge would make the outcome `unknown`.
    monkeypatch.setenv("DYNAMO_HEDGING", "off")
    kv = dynamo.client().with_options(timeout=100)
    kv.ensure_bucket("lww")
    rounds = list[Found]()

    def lose(_: object) -> str:
        rounds.append(kv.replace(kv.get_linearizable("a"), "other"))
        return "mine"

    kv.create("a", "other")
    # Each round takes 50 s.
    monkeypatch.setattr("dynamo_kv._conflict_backoff.monotonic", lambda: 50 * len(rounds))
    with pytest.raises(Conflict) as raised:
        getattr(kv, call)("a", lose)
    assert (len(rounds), raised.value.outcome, raised.value.current.text) == (3, "not_applied", "other")


def test_an_exception_in_the_function_writes_nothing(dynamo: Ring) -> None:
    kv = dynamo.client()
    created = kv.create("hits", "not a number")
    with pytest.raises(ValueError, match="invalid literal"):
        kv.update_atomic("hits", increment)
    assert kv.get_linearizable("hits").fencing_token == created.fencing_token


# On a busy machine, replicating 6 MB takes longer than the peer timeout.
@pytest.mark.dynamo(nodes=1)
def test_atomic_update_sees_siblings_that_do_not_fit_into_a_conflict(dynamo: Ring) -> None:
    kv = dynamo.client()

    def count_siblings(current: Found) -> str:
        if not current:
            for number in range(6):
                kv.add("a", str(number) * 1_000_000)
        return str(len(current.values))

    assert kv.update_atomic("a", count_siblings).text == "6"


def test_one_of_many_concurrent_conditional_deletes_succeeds(dynamo: Ring) -> None:
    kv = dynamo.client()

    def take(ticket: Found) -> bool:
        try:
            kv.delete_if(ticket)
        except Conflict:
            return False
        return True

    with ThreadPoolExecutor(THREADS) as pool:
        for _ in range(10):
            assert sum(pool.map(take, [kv.create("ticket", "x")] * THREADS)) == 1
            assert not kv.get_linearizable("ticket")


def test_conditional_delete_returns_its_fencing_token(dynamo: Ring) -> None:
    kv = dynamo.client()
    created = kv.create("a", "x")
    deleted = kv.delete_if(created)
    assert not deleted
    assert created.fencing_token < deleted.fencing_token < kv.replace(deleted, "y").fencing_token


def test_conditional_delete_keeps_a_newer_value(dynamo: Ring) -> None:
    kv = dynamo.client()
    old = kv.create("a", "old")
    new = kv.replace(old, "new")
    with pytest.raises(Conflict) as raised:
        kv.delete_if(old)
    assert (raised.value.current.text, raised.value.current.fencing_token) == ("new", new.fencing_token)
    with pytest.raises(TypeError, match="result of a read"):
        kv.delete_if("a")  # type: ignore[arg-type]
    assert kv.get_linearizable("a").text == "new"


def test_touch_at_a_stale_replica_keeps_the_renewed_expiry(dynamo: Ring) -> None:
    kv = dynamo.client()
    leases = [kv.create(str(number), "alice", ttl=600) for number in range(12)]
    dynamo.kill("node-1")
    leases = [kv.touch(lease, ttl=3600) for lease in leases]
    expiries = [kv.get(lease.key).expires_at for lease in leases]
    dynamo.start("node-1")
    with Client(leases[0].bucket, endpoint=dynamo.endpoint, quorum=Quorum(r=1)) as stale:
        assert [kv.get(stale.touch(lease).key).expires_at for lease in leases] == expiries
