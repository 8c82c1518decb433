"""Carries out the steps of operations, and waits for each."""

from __future__ import annotations

import concurrent.futures
import math
import os
import threading
import time
from typing import Any, TypeVar

import grpc

from ._attempts import ENDED, FORKED, SILENT, WATCH, Attempt, AwaitTurn, Failure, LookUp, Pause, Receive, Steps
from ._config import Credentials, Place
from ._nodes import Nodes, look_up
from ._process import process

T = TypeVar("T")


def open_channel(target: str, options: list[tuple[str, Any]], credentials: Any) -> Any:
    """A channel to one node."""
    process.cooperate_with_gevent()
    if credentials is None:
        return grpc.insecure_channel(target, options)
    return grpc.secure_channel(target, credentials, options)


class Driver:
    """For programs that wait."""

    def __init__(self, places: tuple[Place, ...], credentials: Credentials | None) -> None:
        self._home = os.getpid(), Nodes(places, credentials, open_channel)
        self._left_behind: list[Nodes] = []

    def nodes(self) -> Nodes:
        """Those of this process."""
        pid, nodes = self._home
        if pid != os.getpid():
            # Kept, because ending channels of another process would wait for threads that are not here.
            self._left_behind.append(nodes)
            nodes = nodes.anew()
            self._home = os.getpid(), nodes
        return nodes

    def run(self, steps: Steps[T]) -> T:
        """Carries out an operation."""
        process.check()
        self._look_up()
        answer: Any = None
        try:
            while True:
                step = steps.send(answer)
                answer = None
                if isinstance(step, Attempt):
                    with process.using_grpc():
                        answer = self._attempt(step)
                elif isinstance(step, AwaitTurn):
                    concurrent.futures.wait([step.turn], min(step.seconds, threading.TIMEOUT_MAX))
                elif isinstance(step, Pause):
                    time.sleep(step.seconds)
                    # A watch can be at this for longer than nodes keep their addresses.
                    self._look_up()
                elif isinstance(step, Receive):
                    answer = step.stream.receive()
                else:
                    self._wait(step)
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            steps.close()

    def _attempt(self, attempt: Attempt) -> Any:
        method = attempt.method
        call = self.nodes().call(attempt.node, method.path, method.on)
        if method is WATCH:
            return Events(call(attempt.request, metadata=attempt.headers), attempt.timeout)
        replies = []
        try:
            answer = call(attempt.request, timeout=attempt.timeout, metadata=attempt.headers)
            if not method.stream:
                return answer
            for reply in answer:
                replies.append(reply)
        except grpc.RpcError as error:
            failure = Failure.of(error)
            return (replies, failure) if method.stream else failure
        return replies, None

    def _wait(self, step: LookUp) -> None:
        if looking := self._look_up().looking:
            looking.join(step.seconds)

    def _look_up(self) -> Nodes:
        """Looks names up, if it is time to. Nobody waits for that who knows a node: it can take half a minute."""
        nodes = self.nodes()
        if nodes.is_due():
            looking = threading.Thread(target=look_up_all, args=(nodes,), daemon=True, name="dynamo-kv-names")
            looking.start()
            nodes.looking = looking
        return nodes

    def close(self) -> None:
        """Ends all connections."""
        close_all(self.nodes().all_channels())


class Events:
    """The stream of a watch. gRPC has no timeout for one message, so a thread ends a stream that is silent."""

    def __init__(self, call: Any, silence: float) -> None:
        self._call, self._silence, self._process = call, silence, os.getpid()
        self._deadline = math.inf
        self._cancelled_by: Failure | None = None
        over = threading.Event()
        process.streams.add(self._interrupt)
        call.add_done_callback(lambda _: process.streams.discard(self._interrupt))
        call.add_done_callback(lambda _: over.set())
        threading.Thread(target=self._guard, args=(over,), daemon=True, name="dynamo-kv-watch").start()

    def _guard(self, over: threading.Event) -> None:
        while not over.wait(min(self._deadline - time.monotonic(), self._silence, threading.TIMEOUT_MAX)):
            if time.monotonic() >= self._deadline:
                self._cancelled_by = SILENT
                self.cancel()
                return

    def _interrupt(self) -> None:
        self._cancelled_by = FORKED
        self.cancel()

    def receive(self) -> Any:
        """The next event, or a Failure."""
        self._deadline = time.monotonic() + self._silence
        try:
            with process.using_grpc():
                return next(self._call, ENDED)
        except grpc.RpcError as error:
            return self._cancelled_by or Failure.of(error)
        finally:
            self._deadline = math.inf

    def cancel(self) -> None:
        """Ends it at once, but not for the process that this one was forked from."""
        if self._process == os.getpid():
            self._call.cancel()


def look_up_all(nodes: Nodes) -> None:
    """Looks all names up."""
    close_all(nodes.found([(place, look_up(place)) for place in nodes.places]))


def close_all(channels: list[Any]) -> None:
    """Closes channels, but not during a fork."""
    for channel in channels:
        with process.using_grpc():
            channel.close()
