"""Executes the steps of operations on asyncio."""

import asyncio
import contextlib
import os
from collections import deque
from socket import SOCK_STREAM
from typing import Any, NoReturn

import grpc
import grpc.aio

from ._clock import GrpcTimeout, call_later, monotonic, wait
from ._config import Credentials, Endpoint
from ._failures import STREAM_ENDED, STREAM_TIMED_OUT, Failure
from ._hedging import DELAY_MIN_S
from ._nodes import Nodes
from ._process import NOT_PICKLABLE, process
from ._steps import WATCH, Attempt, AwaitAdmission, AwaitResolution, AwaitResponse, Pause, Receive, Steps
from ._streams import Stream

# The limits on deferring a flush in a busy event loop. They leave time for a response before a request is hedged.
FLUSH_TURNS_MAX, FLUSH_DEFERRAL_MAX_S = 4, DELAY_MIN_S / 2


def open_channel(target: str, options: list[tuple[str, Any]], credentials: Any) -> Any:
    """Opens a channel to one node."""
    process.uses_aio = True
    if credentials is None:
        return grpc.aio.insecure_channel(target, options)
    return grpc.aio.secure_channel(target, credentials, options)


class AsyncDriver:
    """The driver of the asynchronous client."""

    def __init__(self, endpoints: tuple[Endpoint, ...], credentials: Credentials | None) -> None:
        self._template = Nodes(endpoints, credentials, open_channel)
        self._nodes: dict[tuple[int, asyncio.AbstractEventLoop], Nodes] = {}
        self._bridge: Bridge | None = None

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLABLE)

    def nodes(self) -> Nodes:
        """Returns the running event loop's connection pool. Some frameworks create a loop for each call."""
        owner = os.getpid(), asyncio.get_running_loop()
        nodes = self._nodes.get(owner)
        if nodes is None:
            for pid, loop in list(self._nodes):
                # The parent's channels are kept: closing them would wait for threads that the fork has not copied.
                if pid == owner[0] and loop.is_closed():
                    self._nodes.pop((pid, loop), None)
            nodes = self._nodes[owner] = self._template.fresh_copy()
        return nodes

    async def run[T](self, steps: Steps[T]) -> T:
        """Executes an operation and returns its result."""
        process.check()
        self._resolve_if_due()
        step_result: Any = None
        try:
            while True:
                step = steps.send(step_result)
                step_result = None
                if isinstance(step, AwaitResponse):
                    await self._running_bridge().await_response(step)
                elif isinstance(step, Attempt):
                    step_result = await self._attempt(step)
                elif isinstance(step, AwaitAdmission):
                    await wait(step.seconds, asyncio.wrap_future(step.admission))
                elif isinstance(step, Pause):
                    await wait(step.seconds)
                    # A watch can retry for so long that the nodes' addresses change.
                    self._resolve_if_due()
                elif isinstance(step, Receive):
                    step_result = await step.stream.receive()
                else:
                    await self._wait(step)
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            steps.close()

    def _running_bridge(self) -> Bridge:
        loop, bridge = asyncio.get_running_loop(), self._bridge
        if bridge is None or bridge.loop is not loop:
            bridge = self._bridge = Bridge(loop)
        return bridge

    async def _attempt(self, attempt: Attempt) -> Any:
        method = attempt.method
        call = self.nodes().stub(attempt.node, method.path, method.bind)
        if method is WATCH:
            return Events(call(attempt.request, metadata=attempt.headers), attempt.timeout)
        replies = []
        try:
            response = call(attempt.request, timeout=GrpcTimeout(attempt.timeout), metadata=attempt.headers)
            if not method.is_stream:
                return await response
            async for reply in response:
                replies.append(reply)
        except grpc.RpcError as error:
            failure = Failure.from_rpc(error)
            return (replies, failure) if method.is_stream else failure
        return replies, None

    async def _wait(self, step: AwaitResolution) -> None:
        if resolver := self._resolve_if_due().resolver:
            await wait(step.seconds, resolver)

    def _resolve_if_due(self) -> Nodes:
        nodes = self.nodes()
        if nodes.claim_resolution():
            nodes.resolver = asyncio.create_task(resolve_all(nodes))
        return nodes

    async def close(self) -> None:
        """Closes all connections."""
        for channel in self.nodes().take_channels():
            await channel.close()


class Bridge:
    """Connects an event loop to the streams' threads, with one wake-up per batch in each direction."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._unflushed: set[Stream] = set()
        self._answered: deque[asyncio.Future[None]] = deque()
        self._is_waking = self._has_woken = False

    async def await_response(self, step: AwaitResponse) -> None:
        """Waits until one of the step's exchanges has a result, or the step's time has passed."""
        future: asyncio.Future[None] = self.loop.create_future()
        if not self._unflushed:
            self._schedule_flush(1, monotonic() + FLUSH_DEFERRAL_MAX_S)
        for exchange in step.exchanges:
            exchange.wake = lambda _: self._wake_threadsafe(future)
            self._unflushed.add(exchange.stream)
        if all(exchange.result is None for exchange in step.exchanges):
            timer = call_later(step.seconds, lambda _: wake(future))
            try:
                await future
            finally:
                timer.cancel()

    def _schedule_flush(self, turn: int, deadline: float) -> None:
        """Flushes after the tasks that are runnable now, so that their requests share messages."""
        self._has_woken = False
        self.loop.call_soon(self._flush, turn, deadline)

    def _flush(self, turn: int, deadline: float) -> None:
        if (self._answered or self._has_woken) and turn < FLUSH_TURNS_MAX and monotonic() < deadline:
            # The callers of these responses often send another request, and a message costs more than a request.
            self._wake_answered()
            self._schedule_flush(turn + 1, deadline)
            return
        while self._unflushed:
            self._unflushed.pop().flush()

    def _wake_threadsafe(self, future: asyncio.Future[None]) -> None:
        self._answered.append(future)
        if not self._is_waking:
            self._is_waking = True
            # The loop may have been closed.
            with contextlib.suppress(RuntimeError):
                self.loop.call_soon_threadsafe(self._wake_answered)

    def _wake_answered(self) -> None:
        self._is_waking = False
        while self._answered:
            self._has_woken = True
            wake(self._answered.popleft())


def wake(future: asyncio.Future[None]) -> None:
    """Completes a future, unless it is done."""
    if not future.done():
        future.set_result(None)


class Events:
    """The stream of a watch. A read outlives a cancelled caller, because cancelling it would end the stream."""

    def __init__(self, call: Any, silence: float) -> None:
        self._call, self._silence = call, silence
        self._loop = asyncio.get_running_loop()
        self._reading: asyncio.Task[Any] | None = None
        self._deadline = 0.0

    async def receive(self) -> Any:
        """Returns the next event, or a Failure."""
        if self._reading is None:
            self._reading, self._deadline = asyncio.create_task(self._read()), monotonic() + self._silence
        await wait(max(0, self._deadline - monotonic()), self._reading)
        reading, self._reading = self._reading, None
        if not reading.done():
            return STREAM_TIMED_OUT
        return STREAM_ENDED if reading.cancelled() else reading.result()

    async def _read(self) -> Any:
        try:
            event = await self._call.read()
        except grpc.RpcError as error:
            return Failure.from_rpc(error)
        return event if isinstance(event, WATCH.reply) else STREAM_ENDED

    def cancel(self) -> None:
        """Schedules the cancellation. The garbage collector can call this from any thread."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._call.cancel)


async def resolve_all(nodes: Nodes) -> None:
    """Resolves all endpoints, and closes the channels that are no longer used."""
    results = await asyncio.gather(*(resolve(endpoint) for endpoint in nodes.endpoints))
    for channel in nodes.update_addresses(zip(nodes.endpoints, results, strict=True)):
        await channel.close()


async def resolve(endpoint: Endpoint) -> Any:
    """Returns the result of getaddrinfo, or its error."""
    try:
        return await asyncio.get_running_loop().getaddrinfo(endpoint.host, endpoint.port, type=SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        return error if isinstance(error, OSError) else OSError(str(error))
