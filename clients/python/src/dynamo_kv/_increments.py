"""Combines the concurrent increments of a key in one process into one write.

Threads that each ran their own compare-and-swap loop would mostly conflict with each other. A lock per key would
prevent that, but during an outage each thread would wait for the timeouts of all threads before it.
"""

import os
import threading
import weakref
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from typing import Any

from ._errors import Unavailable

# Applies the deltas in order with one write, and returns the value after each delta.
ApplyDeltas = Callable[[list[int]], list[Any]]


class IncrementQueue:
    """The increments of one key. Those that arrive during a write form the next batch, which one of them writes."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._pending: dict[Future[Any], int] = {}
        self._is_writing = False

    def add(self, delta: int, apply: ApplyDeltas) -> Any:
        """Returns the value after this increment, or raises the error of its batch. Waits for at most two writes."""
        result: Future[Any] = Future()
        batch: dict[Future[Any], int] = {}
        with self._changed:
            self._pending[result] = delta
            try:
                self._changed.wait_for(lambda: result.done() or not self._is_writing)
            except BaseException:
                self._pending.pop(result, None)
                raise
            if not result.done():
                batch, self._pending, self._is_writing = self._pending, {}, True
        if batch:
            self._write(batch, apply)
        return result.result()

    def _write(self, batch: dict[Future[Any], int], apply: ApplyDeltas) -> None:
        try:
            for result, value in zip(batch, apply(list(batch.values())), strict=True):
                result.set_result(value)
        except BaseException as error:
            # An interruption, such as gevent's Timeout, is meant only for the writing thread.
            message = "the thread that was writing this increment was interrupted"
            interrupted = Unavailable(message, operation="update", outcome="unknown")
            for result in batch:
                if not result.done():
                    result.set_exception(error if isinstance(error, Exception) else interrupted)
            raise
        finally:
            with self._changed:
                self._is_writing = False
                self._changed.notify_all()


# There is no lock, because another thread could hold it during a fork. Two queues for one key only cause conflicts.
_queues: weakref.WeakValueDictionary[Hashable, IncrementQueue] = weakref.WeakValueDictionary()


def queue_for(key: Hashable) -> IncrementQueue:
    """Returns this process's queue for a key. The queue exists while a caller refers to it."""
    return _queues.setdefault((os.getpid(), key), IncrementQueue())
