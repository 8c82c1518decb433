"""Executes the steps of operations with blocking I/O."""

import concurrent.futures
import contextlib
import math
import os
import queue
import threading
import time
from typing import Any, NoReturn

import grpc

from ._clock import GrpcTimeout, monotonic
from ._config import Credentials, Endpoint
from ._failures import FORKED, STREAM_ENDED, STREAM_TIMED_OUT, Failure
from ._nodes import Nodes, open_blocking_channel, resolve
from ._process import NOT_PICKLABLE, process
from ._steps import WATCH, Attempt, AwaitAdmission, AwaitResolution, AwaitResponse, Pause, Receive, Steps


class Driver:
    """The driver of the synchronous client."""

    def __init__(self, endpoints: tuple[Endpoint, ...], credentials: Credentials | None) -> None:
        self._pool = os.getpid(), Nodes(endpoints, credentials, open_blocking_channel)
        self._inherited: list[Nodes] = []

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLABLE)

    def nodes(self) -> Nodes:
        """Returns the connection pool of the current process."""
        pid, nodes = self._pool
        if pid != os.getpid():
            # The parent's channels are kept: closing them would wait for threads that the fork has not copied.
            self._inherited.append(nodes)
            nodes = nodes.fresh_copy()
            self._pool = os.getpid(), nodes
        return nodes

    def run[T](self, steps: Steps[T]) -> T:
        """Executes an operation and returns its result."""
        process.check()
        self._resolve_if_due()
        step_result: Any = None
        try:
            while True:
                step = steps.send(step_result)
                step_result = None
                if isinstance(step, AwaitResponse):
                    await_response(step)
                elif isinstance(step, Attempt):
                    with process.using_grpc():
                        step_result = self._attempt(step)
                elif isinstance(step, AwaitAdmission):
                    concurrent.futures.wait([step.admission], min(step.seconds, threading.TIMEOUT_MAX))
                elif isinstance(step, Pause):
                    time.sleep(step.seconds)
                    # A watch can retry for so long that the nodes' addresses change.
                    self._resolve_if_due()
                elif isinstance(step, Receive):
                    step_result = step.stream.receive()
                else:
                    self._wait(step)
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            steps.close()

    def _attempt(self, attempt: Attempt) -> Any:
        method = attempt.method
        call = self.nodes().stub(attempt.node, method.path, method.bind)
        if method is WATCH:
            return Events(call(attempt.request, metadata=attempt.headers), attempt.timeout)
        replies = []
        try:
            response = call(attempt.request, timeout=GrpcTimeout(attempt.timeout), metadata=attempt.headers)
            if not method.is_stream:
                return response
            for reply in response:
                replies.append(reply)
        except grpc.RpcError as error:
            failure = Failure.from_rpc(error)
            return (replies, failure) if method.is_stream else failure
        return replies, None

    def _wait(self, step: AwaitResolution) -> None:
        if resolver := self._resolve_if_due().resolver:
            resolver.join(step.seconds)

    def _resolve_if_due(self) -> Nodes:
        """Starts DNS resolution if it is due. It runs in the background, because it can take 30 s."""
        nodes = self.nodes()
        if nodes.claim_resolution():
            resolver = threading.Thread(target=resolve_all, args=(nodes,), daemon=True, name="dynamo-kv-resolver")
            resolver.start()
            nodes.resolver = resolver
        return nodes

    def close(self) -> None:
        """Closes all connections."""
        close_all(self.nodes().take_channels())


class Events:
    """The stream of a watch. gRPC has no per-message timeout, so a watchdog thread cancels an idle stream."""

    def __init__(self, call: Any, silence: float) -> None:
        self._call, self._silence, self._process = call, silence, os.getpid()
        self._deadline = math.inf
        self._cancelled_by: Failure | None = None
        done = threading.Event()
        process.streams.add(self._interrupt)
        call.add_done_callback(lambda _: process.streams.discard(self._interrupt))
        call.add_done_callback(lambda _: done.set())
        threading.Thread(target=self._watchdog, args=(done,), daemon=True, name="dynamo-kv-watch").start()

    def _watchdog(self, done: threading.Event) -> None:
        while not done.wait(min(self._deadline - monotonic(), self._silence, threading.TIMEOUT_MAX)):
            if monotonic() >= self._deadline:
                self._cancelled_by = STREAM_TIMED_OUT
                self.cancel()
                return

    def _interrupt(self) -> None:
        self._cancelled_by = FORKED
        self.cancel()

    def receive(self) -> Any:
        """Returns the next event, or a Failure."""
        self._deadline = monotonic() + self._silence
        try:
            with process.using_grpc():
                return next(self._call, STREAM_ENDED)
        except grpc.RpcError as error:
            return self._cancelled_by or Failure.from_rpc(error)
        finally:
            self._deadline = math.inf

    def cancel(self) -> None:
        """Cancels the stream, unless it belongs to the parent process."""
        if self._process == os.getpid():
            self._call.cancel()


def await_response(step: AwaitResponse) -> None:
    """Blocks until one of the step's exchanges has a result, or the step's time has passed."""
    wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()
    for exchange in step.exchanges:
        exchange.wake = wakeups.put
        exchange.stream.flush()
    if all(exchange.result is None for exchange in step.exchanges):
        with contextlib.suppress(queue.Empty):
            wakeups.get(timeout=min(step.seconds, threading.TIMEOUT_MAX))


def resolve_all(nodes: Nodes) -> None:
    """Resolves all endpoints, and closes the channels that are no longer used."""
    close_all(nodes.update_addresses([(endpoint, resolve(endpoint)) for endpoint in nodes.endpoints]))


def close_all(channels: list[Any]) -> None:
    """Closes channels, but not during a fork."""
    for channel in channels:
        with process.using_grpc():
            channel.close()
