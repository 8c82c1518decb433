"""Locks on a real cluster. The conformance vectors cover the protocol."""

import asyncio
import contextlib
import subprocess
import sys
import threading
from typing import Any

import pytest

from dynamo_kv import Client, Unavailable
from dynamo_kv._driver import Driver
from dynamo_kv._failures import Failure
from dynamo_kv._lease import Lease
from dynamo_kv._steps import Attempt
from dynamo_kv.testing import Ring, new_bucket

from .helpers import wait_until

pytestmark = pytest.mark.usefixtures("time_limit", "long_timeouts")


def test_the_lock_of_a_crashed_holder_expires(dynamo: Ring) -> None:
    bucket = new_bucket()
    program = f"""if True:
        import os, dynamo_kv
        with dynamo_kv.Client("{bucket}", timeout=60, attempt_timeout=10).lock("job", ttl=1) as lock:
            print(lock.token, flush=True)
            os._exit(0)"""
    token = int(subprocess.run([sys.executable, "-c", program], check=True, stdout=subprocess.PIPE).stdout)
    # With this TTL, only the watch can report the expiry in time.
    with dynamo.client(bucket).lock("job", ttl=3600) as lock:
        assert lock.token > token


def test_a_forked_child_does_not_release_the_lock(dynamo: Ring) -> None:
    program = f"""if True:
        import os, sys, dynamo_kv
        kv = dynamo_kv.Client("{new_bucket()}", timeout=60, attempt_timeout=10)
        with kv.lock("job", ttl=3600) as lock:
            if os.fork() == 0:
                sys.exit(0)
            os.wait()
            assert kv.get_linearizable("job")
        assert not kv.get_linearizable("job")"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)


def test_a_forked_child_sees_renewals_and_the_release(dynamo: Ring) -> None:
    program = f"""if True:
        import os, dynamo_kv
        kv = dynamo_kv.Client("{new_bucket()}", timeout=60, attempt_timeout=10)
        (from_parent, to_child), (from_child, to_parent) = os.pipe(), os.pipe()
        with kv.lock("job", ttl=3600) as lock:
            before = lock._lease.remaining()
            if os.fork() == 0:
                os.close(to_child)
                os.read(from_parent, 1)
                os.write(to_parent, b"renewed" if lock._lease.remaining() > before else b"expiring")
                os.read(from_parent, 1)
                os._exit(0 if lock.is_lost else 1)
            lock._lease._extend(dynamo_kv._clock.monotonic() + 600)
            os.write(to_child, b".")
            assert os.read(from_child, 10) == b"renewed"
        os.close(to_child)
        assert os.wait()[1] == 0"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)


def test_an_outage_ends_the_lock(dynamo: Ring) -> None:
    kv = dynamo.client()

    def hold() -> None:
        with kv.lock("job", ttl=1) as lock:
            dynamo.pause("all")
            assert lock.wait_lost(60)
            dynamo.resume("all")

    with pytest.raises(Unavailable, match="LOCK_LOST"):
        hold()


def test_a_hundred_waiters_take_turns_with_few_writes(dynamo: Ring, monkeypatch: pytest.MonkeyPatch) -> None:
    waiters, tokens, tries = 100, list[int](), list[Lease]()
    try_acquire = Lease.try_acquire

    def count_try(lease: Lease) -> Any:
        tries.append(lease)
        return try_acquire(lease)

    monkeypatch.setattr(Lease, "try_acquire", count_try)

    async def main() -> None:
        async with dynamo.async_client() as kv:

            async def hold() -> None:
                async with kv.lock("job", timeout=240, ttl=3600) as lock:
                    tokens.append(lock.token)
                    await asyncio.sleep(0.001)
                    tokens.append(lock.token)

            await asyncio.gather(*(hold() for _ in range(waiters)))

    asyncio.run(main())
    assert tokens == sorted([*set(tokens)] * 2)
    assert len(tokens) == 2 * waiters
    # If all waiters competed for each handover, each would try 50 times on average.
    assert len(tries) < 20 * waiters


def test_a_cancelled_holder_releases_the_lock(dynamo: Ring) -> None:
    async def main() -> None:
        async with dynamo.async_client() as kv:
            is_held = asyncio.Event()

            async def hold() -> None:
                async with kv.lock("job", ttl=3600):
                    is_held.set()
                    await asyncio.Future()

            holder = asyncio.create_task(hold())
            await is_held.wait()
            holder.cancel()
            with pytest.raises(asyncio.CancelledError):
                await holder
            assert not await kv.get_linearizable("job")

    asyncio.run(main())


@pytest.mark.parametrize("is_lost", [False, True], ids=["released", "lost"])
def test_a_failing_renewal_ends_with_the_lock(dynamo: Ring, monkeypatch: pytest.MonkeyPatch, is_lost: bool) -> None:
    send, renewers = Driver._attempt, []

    def fail_renewals(self: Driver, attempt: Attempt) -> object:
        if (thread := threading.current_thread()).name != "dynamo-kv-lock":
            return send(self, attempt)
        renewers.append(thread)
        return Failure("UNAVAILABLE", "injected by the test")

    monkeypatch.setattr(Driver, "_attempt", fail_renewals)
    kv = Client(new_bucket(), timeout=600, routing=False)
    with contextlib.suppress(Unavailable), kv.lock("job", ttl=6) as lock:
        wait_until(lambda: renewers)
        if is_lost:
            assert lock.wait_lost(60)
            wait_until(lambda: not renewers[0].is_alive())
    wait_until(lambda: not renewers[0].is_alive())
