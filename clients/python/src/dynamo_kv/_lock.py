"""The lock of the synchronous client, which renews its lease in a thread."""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from ._clock import monotonic
from ._driver import Driver
from ._errors import Error
from ._lease import Lease
from ._steps import Steps
from ._watch import WatchState


class Lock:
    """A held lock. A thread cannot be interrupted, so long work must check ``is_lost``."""

    def __init__(self, lease: Lease) -> None:
        self.token = lease.token
        """The fencing token, which is greater than that of every earlier holder."""
        self._lease, self._renewed = lease, threading.Condition()

    @property
    def is_lost(self) -> bool:
        """True once renewals have failed for two thirds of the TTL, or the key has another owner."""
        return not self._lease.remaining()

    def wait_lost(self, timeout: float) -> bool:
        """Waits up to ``timeout`` seconds for the loss of the lock, and returns ``is_lost``."""
        end = monotonic() + timeout
        with self._renewed:
            while (seconds := min(self._lease.remaining(), end - monotonic())) > 0:
                self._renewed.wait(seconds)
        return self.is_lost

    def _keep_alive(self, driver: Driver, released: threading.Event) -> None:
        while not self.is_lost and not released.wait(self._lease.renew_at - monotonic()):
            driver.run(self._renew(released))
            with self._renewed:
                self._renewed.notify_all()

    def _renew(self, released: threading.Event) -> Steps[None]:
        """Runs one renewal, and cancels its remaining retries once the lock is released or lost."""
        with contextlib.closing(self._lease.renew()) as steps, contextlib.suppress(StopIteration):
            step = next(steps)
            while not (released.is_set() or self.is_lost):
                step = steps.send((yield step))


@contextmanager
def hold(driver: Driver, new_lease: Callable[[], Lease]) -> Iterator[Lock]:
    """Holds a lock during a ``with`` block."""
    lease, released = new_lease(), threading.Event()
    try:
        acquire(driver, lease)
        lock = Lock(lease)
        threading.Thread(target=lock._keep_alive, args=(driver, released), daemon=True, name="dynamo-kv-lock").start()
        yield lock
        if lock.is_lost:
            raise lease.loss_error()
    finally:
        released.set()
        driver.run(lease.abandon())


def acquire(driver: Driver, lease: Lease) -> None:
    """Takes the lock, or raises the error of the last try."""
    watch, is_free = None, threading.Event()
    try:
        while error := driver.run(lease.try_acquire()):
            is_race = is_free.is_set() or lease.has_new_rival()
            if watch is None and not lease.is_overdue():
                watch = lease.watch()
                threading.Thread(target=follow, args=(driver, watch, is_free), daemon=True).start()
            if is_race:
                time.sleep(lease.race_pause())
            else:
                is_free.wait(lease.poll_interval())
            if lease.is_overdue():
                raise lease.timeout_error(error)
    finally:
        if watch:
            watch.close()


def follow(driver: Driver, watch: WatchState, is_free: threading.Event) -> None:
    """Keeps ``is_free`` up to date until the watch ends. After an error, the waiter only polls."""
    with contextlib.suppress(Error):
        while (found := driver.run(watch.next())) is not None:
            if found:
                is_free.clear()
            else:
                is_free.set()
    is_free.clear()
