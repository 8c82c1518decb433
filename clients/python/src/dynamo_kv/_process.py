"""Keeps gRPC usable across ``fork`` and under gevent.

gRPC skips its fork handlers while another thread is inside it, and the child then crashes or hangs
(https://github.com/grpc/grpc/blob/master/doc/fork_support.md). So a fork first waits for the requests in flight, and
closes the streams of watches, which reconnect afterwards. ``grpc.aio`` does not survive a fork at all.

This module polls instead of using locks: a lock can be held during a fork, and one that was created before gevent's
monkey-patching would block every greenlet.
"""

from __future__ import annotations

import importlib
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from ._clock import monotonic
from ._errors import Invalid

# How long a fork waits for requests in flight, and how often waiters poll.
DRAIN_S, POLL_S = 5.0, 0.001
ADVICE = "use the 'spawn' or 'forkserver' start method, or make the first call after the fork"
NOT_PICKLABLE = "a client cannot be pickled; create one in each process, for example at module level"


class Process:
    """The state of gRPC in this process."""

    def __init__(self) -> None:
        self.uses_aio = False
        self.streams: set[Callable[[], None]] = set()
        """For each open stream, the function that interrupts it."""
        self._calls: set[object] = set()
        self._forking_threads: set[int] = set()
        self._is_drained = True
        self._unusable = ""
        self._has_gevent = False

    def check(self) -> None:
        """Raises ``Invalid`` if this process was forked at a moment that gRPC cannot recover from."""
        if self._unusable:
            raise Invalid(f"gRPC is unusable in this process, which was forked {self._unusable}; {ADVICE}")

    @contextmanager
    def using_grpc(self) -> Iterator[None]:
        """Waits for a fork in progress, and delays new forks until the block ends."""
        call = object()
        try:
            self._calls.add(call)
            while self._forking_threads:
                self._calls.discard(call)
                time.sleep(POLL_S)
                self._calls.add(call)
            yield
        finally:
            self._calls.discard(call)

    def cooperate_with_gevent(self) -> None:
        """Makes gRPC yield to other greenlets while it waits, if gevent has patched the standard library."""
        monkey = sys.modules.get("gevent.monkey")
        if not self._has_gevent and monkey and monkey.is_module_patched("socket"):
            importlib.import_module("grpc.experimental.gevent").init_gevent()
            self._has_gevent = True

    def before_fork(self) -> None:
        """Blocks new requests and waits for those in flight."""
        self._forking_threads.add(threading.get_ident())
        deadline = monotonic() + DRAIN_S
        while (self._calls or self.streams) and monotonic() < deadline:
            for interrupt in self.streams.copy():
                interrupt()
            time.sleep(POLL_S)
        self._is_drained = not (self._calls or self.streams)

    def after_fork_in_parent(self) -> None:
        """Lets requests continue."""
        self._forking_threads.discard(threading.get_ident())

    def after_fork_in_child(self) -> None:
        """Records whether gRPC has survived, and drops the state of the parent's threads."""
        if self.uses_aio:
            self._unusable = "after an AsyncClient was used"
        elif not self._is_drained:
            self._unusable = f"while a request had been in flight for more than {DRAIN_S:.0f} s"
        self.streams, self._calls, self._forking_threads = set(), set(), set()


process = Process()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=process.before_fork,
        after_in_parent=process.after_fork_in_parent,
        after_in_child=process.after_fork_in_child,
    )
