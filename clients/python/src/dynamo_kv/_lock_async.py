"""The lock of the asyncio client, which renews its lease in a task."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

from ._clock import monotonic, wait
from ._driver_async import AsyncDriver
from ._errors import Error
from ._lease import Lease
from ._watch import WatchState


class AsyncLock:
    """A held lock. If it is lost, its ``async with`` block is cancelled."""

    def __init__(self, lease: Lease) -> None:
        self.token = lease.token
        """The fencing token, which is greater than that of every earlier holder."""
        self._lease = lease

    @property
    def is_lost(self) -> bool:
        """True once renewals have failed for two thirds of the TTL, or the key has another owner."""
        return not self._lease.remaining()


@asynccontextmanager
async def hold(driver: AsyncDriver, new_lease: Callable[[], Lease]) -> AsyncIterator[AsyncLock]:
    """Holds a lock during an ``async with`` block."""
    lease, holder = new_lease(), asyncio.current_task()
    assert holder
    try:
        await acquire(driver, lease)
        guard = asyncio.create_task(cancel_on_loss(driver, lease, holder))
        try:
            yield AsyncLock(lease)
        except asyncio.CancelledError:
            # Any other cancellation must propagate.
            if not guard.done() or guard.cancelled() or holder.uncancel():
                raise
        else:
            if guard.done():
                holder.uncancel()
        finally:
            guard.cancel()
        if not lease.remaining():
            raise lease.loss_error()
    finally:
        await run_to_completion(driver.run(lease.abandon()))


async def acquire(driver: AsyncDriver, lease: Lease) -> None:
    """Takes the lock, or raises the error of the last try."""
    is_free = asyncio.Event()
    with contextlib.ExitStack() as cleanup:
        follower = None
        # A cancelled write could take the lock after the cleanup.
        while error := await run_to_completion(driver.run(lease.try_acquire())):
            if follower is None and not lease.is_overdue():
                watch = lease.watch()
                follower = asyncio.create_task(follow(driver, watch, is_free))
                cleanup.callback(watch.close)
                cleanup.callback(follower.cancel)
            if is_free.is_set() or lease.has_new_rival():
                await wait(lease.race_pause())
            else:
                await run_at_most(lease.poll_interval(), is_free.wait())
            if lease.is_overdue():
                raise lease.timeout_error(error)


async def follow(driver: AsyncDriver, watch: WatchState, is_free: asyncio.Event) -> None:
    """Keeps ``is_free`` up to date until the watch ends. After an error, the waiter only polls."""
    with contextlib.suppress(Error):
        while (found := await driver.run(watch.next())) is not None:
            if found:
                is_free.clear()
            else:
                is_free.set()
    is_free.clear()


async def cancel_on_loss(driver: AsyncDriver, lease: Lease, holder: asyncio.Task[Any]) -> None:
    """Renews the lease until it is lost, and then cancels the holder."""
    while remaining := lease.remaining():
        if (pause := lease.renew_at - monotonic()) > 0:
            await wait(min(pause, remaining))
        else:
            await run_at_most(remaining, driver.run(lease.renew()))
    holder.cancel()


async def run_at_most(seconds: float, work: Coroutine[Any, Any, object]) -> None:
    """Runs ``work``, and cancels it after ``seconds``."""
    task = asyncio.create_task(work)
    try:
        await wait(seconds, task)
    finally:
        task.cancel()


async def run_to_completion[T](work: Coroutine[Any, Any, T]) -> T:
    """Runs ``work``, and delays a cancellation until it has ended. A second cancellation leaves it running."""
    task = asyncio.create_task(work)
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait([task])
        raise
