"""Keeps gRPC usable across ``fork``, under gevent and at interpreter exit.

gRPC skips its fork handlers while another thread is inside it, and the child then crashes or hangs
(https://github.com/grpc/grpc/blob/master/doc/fork_support.md). So a fork first waits for the requests in flight, and
closes all streams, which reconnect afterwards. ``grpc.aio`` does not survive a fork at all.

This module polls instead of using locks: a lock can be held during a fork, and one that was created before gevent's
monkey-patching would block every greenlet.
"""

import atexit
import importlib
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sized
from contextlib import contextmanager
from typing import Any

from ._clock import monotonic
from ._errors import Invalid

# How long a fork waits for requests in flight, and how often waiters poll.
DRAIN_S, POLL_S = 5.0, 0.001
# How long the interpreter's exit waits for background calls to end.
EXIT_S = 1.0
ADVICE = "use the 'spawn' or 'forkserver' start method, or make the first call after the fork"
NOT_PICKLABLE = "a client cannot be pickled; create one in each process, for example at module level"


class Process:
    """The state of gRPC in this process."""

    def __init__(self) -> None:
        self.uses_aio = False
        self.streams: set[Callable[[], None]] = set()
        """For each open stream of a watch, the function that interrupts it."""
        self._background: set[Callable[[], None]] = set()
        """The same for each background call: a multiplexed stream, a ring request or a cluster check."""
        self._is_exiting = False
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

    def start_thread(self, target: Callable[[], None], name: str) -> bool:
        """Starts a daemon thread for a background call. Returns false if this process cannot run one."""
        if self._is_exiting or not can_block_in_threads() or is_uwsgi_master():
            return False
        try:
            threading.Thread(target=target, daemon=True, name=name).start()
        except RuntimeError:
            # The process has reached its thread limit, or the interpreter is shutting down.
            return False
        return True

    @contextmanager
    def in_background(self, pid: int, interrupt: Callable[[], None]) -> Iterator[bool]:
        """Registers a background call. A fork or the exit calls ``interrupt`` repeatedly, until the block ends.

        Yields false if the call must not start. ``pid`` is the process that the call belongs to.
        """
        with self.using_grpc():
            self._background.add(interrupt)
        self.cooperate_with_gevent()
        # Under gevent, each channel with a call in progress occupies a thread of the hub's pool, which has only 10.
        pool = importlib.import_module("gevent").get_hub().threadpool if self._has_gevent else None
        if pool is not None:
            pool.maxsize += 1
        try:
            # Unlike a thread, a greenlet also continues in a forked child.
            yield pid == os.getpid() and not self._is_exiting
        finally:
            self._background.discard(interrupt)
            if pool is not None:
                pool.maxsize -= 1

    def cooperate_with_gevent(self) -> None:
        """Makes gRPC yield to other greenlets while it waits, if gevent has patched the standard library."""
        if not self._has_gevent and is_patched_by_gevent("socket"):
            importlib.import_module("grpc.experimental.gevent").init_gevent()
            self._has_gevent = True

    def before_fork(self) -> None:
        """Blocks new requests and waits for those in flight."""
        self._forking_threads.add(threading.get_ident())
        self._is_drained = drain(lambda: self.streams | self._background, DRAIN_S, self._calls)

    def before_exit(self) -> None:
        """Ends the background calls. A daemon thread that is inside gRPC can crash the interpreter's shutdown."""
        self._is_exiting = True
        drain(self._background.copy, EXIT_S)

    def after_fork_in_parent(self) -> None:
        """Lets requests continue."""
        self._forking_threads.discard(threading.get_ident())

    def after_fork_in_child(self) -> None:
        """Records whether gRPC has survived, and drops the state of the parent's threads."""
        if self.uses_aio:
            self._unusable = "after an AsyncClient was used"
        elif not self._is_drained:
            self._unusable = f"while a request had been in flight for more than {DRAIN_S:.0f} s"
        self.streams, self._background, self._calls, self._forking_threads = set(), set(), set(), set()


def drain(interrupts: Callable[[], set[Callable[[], None]]], seconds: float, calls: Sized = ()) -> bool:
    """Interrupts streams until no stream and no call is left. Returns false if that takes more than ``seconds``."""
    deadline = monotonic() + seconds
    # A call can register a stream, so the calls are checked first.
    while calls or interrupts():
        if monotonic() >= deadline:
            return False
        for interrupt in interrupts():
            interrupt()
        time.sleep(POLL_S)
    return True


def is_patched_by_gevent(module: str) -> bool:
    """Returns true if gevent has monkey-patched a module of the standard library."""
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and monkey.is_module_patched(module))


def is_uwsgi_master() -> bool:
    """Returns true in the process from which uWSGI forks its workers, at any time and without Python's fork hooks."""
    uwsgi: Any = sys.modules.get("uwsgi")
    return hasattr(uwsgi, "worker_id") and uwsgi.worker_id() == 0 and uwsgi.mule_id() == 0


def can_block_in_threads() -> bool:
    """Returns false if threads are patched in a way that gRPC does not support, so that a stream would block them."""
    eventlet = sys.modules.get("eventlet.patcher")
    if eventlet and eventlet.is_monkey_patched("thread"):
        return False
    return is_patched_by_gevent("socket") == is_patched_by_gevent("threading") == is_patched_by_gevent("queue")


process = Process()
atexit.register(process.before_exit)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=process.before_fork,
        after_in_parent=process.after_fork_in_parent,
        after_in_child=process.after_fork_in_child,
    )
