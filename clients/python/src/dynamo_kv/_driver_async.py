"""Carries out the steps of operations for programs on asyncio."""

from __future__ import annotations

import asyncio
import os
import time
from socket import SOCK_STREAM
from typing import Any, TypeVar

import grpc
import grpc.aio

from ._attempts import ENDED, SILENT, WATCH, Attempt, AwaitTurn, Failure, LookUp, Pause, Receive, Steps
from ._config import Credentials, Place
from ._nodes import Nodes
from ._process import process

T = TypeVar("T")


def open_channel(target: str, options: list[tuple[str, Any]], credentials: Any) -> Any:
    """A channel to one node."""
    process.uses_aio = True
    if credentials is None:
        return grpc.aio.insecure_channel(target, options)
    return grpc.aio.secure_channel(target, credentials, options)


class AsyncDriver:
    """For programs on asyncio."""

    def __init__(self, places: tuple[Place, ...], credentials: Credentials | None) -> None:
        self._first = Nodes(places, credentials, open_channel)
        self._nodes: dict[tuple[int, asyncio.AbstractEventLoop], Nodes] = {}

    def nodes(self) -> Nodes:
        """Those of the running event loop: a channel works in no other. Some frameworks have one for each call."""
        home = os.getpid(), asyncio.get_running_loop()
        nodes = self._nodes.get(home)
        if nodes is None:
            for pid, loop in list(self._nodes):
                # The parent's channels are kept: closing them would wait for threads that the fork has not copied.
                if pid == home[0] and loop.is_closed():
                    self._nodes.pop((pid, loop), None)
            nodes = self._nodes[home] = self._first.anew()
        return nodes

    async def run(self, steps: Steps[T]) -> T:
        """Carries out an operation."""
        process.check()
        self._look_up()
        answer: Any = None
        try:
            while True:
                step = steps.send(answer)
                answer = None
                if isinstance(step, Attempt):
                    answer = await self._attempt(step)
                elif isinstance(step, AwaitTurn):
                    await asyncio.wait({asyncio.wrap_future(step.turn)}, timeout=step.seconds)
                elif isinstance(step, Pause):
                    await asyncio.sleep(step.seconds)
                    # A watch can be at this for longer than nodes keep their addresses.
                    self._look_up()
                elif isinstance(step, Receive):
                    answer = await step.stream.receive()
                else:
                    await self._wait(step)
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            steps.close()

    async def _attempt(self, attempt: Attempt) -> Any:
        method = attempt.method
        call = self.nodes().call(attempt.node, method.path, method.on)
        if method is WATCH:
            return Events(call(attempt.request, metadata=attempt.headers), attempt.timeout)
        replies = []
        try:
            answer = call(attempt.request, timeout=attempt.timeout, metadata=attempt.headers)
            if not method.stream:
                return await answer
            async for reply in answer:
                replies.append(reply)
        except grpc.RpcError as error:
            failure = Failure.of(error)
            return (replies, failure) if method.stream else failure
        return replies, None

    async def _wait(self, step: LookUp) -> None:
        if looking := self._look_up().looking:
            await asyncio.wait({looking}, timeout=step.seconds)

    def _look_up(self) -> Nodes:
        nodes = self.nodes()
        if nodes.is_due():
            nodes.looking = asyncio.create_task(look_up_all(nodes))
        return nodes

    async def close(self) -> None:
        """Ends all connections."""
        for channel in self.nodes().all_channels():
            await channel.close()


class Events:
    """The stream of a watch. A read outlasts a caller who gives up waiting: to cancel it would end the stream."""

    def __init__(self, call: Any, silence: float) -> None:
        self._call, self._silence = call, silence
        self._loop = asyncio.get_running_loop()
        self._reading: asyncio.Task[Any] | None = None
        self._deadline = 0.0

    async def receive(self) -> Any:
        """The next event, or a Failure."""
        if self._reading is None:
            self._reading, self._deadline = asyncio.create_task(self._read()), time.monotonic() + self._silence
        await asyncio.wait({self._reading}, timeout=max(0, self._deadline - time.monotonic()))
        reading, self._reading = self._reading, None
        if not reading.done():
            return SILENT
        return ENDED if reading.cancelled() else reading.result()

    async def _read(self) -> Any:
        try:
            event = await self._call.read()
        except grpc.RpcError as error:
            return Failure.of(error)
        return event if isinstance(event, WATCH.reply) else ENDED

    def cancel(self) -> None:
        """Ends it soon. The garbage collector can call this from any thread."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._call.cancel)


async def look_up_all(nodes: Nodes) -> None:
    """Looks all names up."""
    found = await asyncio.gather(*(look_up(place) for place in nodes.places))
    for channel in nodes.found(zip(nodes.places, found, strict=True)):
        await channel.close()


async def look_up(place: Place) -> Any:
    """The answer of getaddrinfo, or its error."""
    try:
        return await asyncio.get_running_loop().getaddrinfo(place.host, place.port, type=SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        return error if isinstance(error, OSError) else OSError(str(error))
