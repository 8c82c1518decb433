"""Helpers that make tests independent of the machine's speed."""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

from dynamo_kv._streams import Stream

# Timeouts that a busy machine does not exceed.
LONG_TIMEOUTS = {"timeout": 60.0, "attempt_timeout": 10.0}
WAIT_S = 60


def wait_until(condition: Callable[[], object]) -> None:
    end = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < end, f"the condition was not met within {WAIT_S} s"
        time.sleep(0.01)


def streams_of(client: Any) -> list[Stream]:
    return list(client._routing.router()._streams.values())


def wait_for_streams(client: Any, count: int) -> None:
    """Makes calls until the client has this many ready streams."""
    wait_until(lambda: client.ping() or sum(stream.is_ready() for stream in streams_of(client)) == count)


def single_attempt() -> AbstractContextManager[object]:
    """Makes calls fail after their first attempt, because the backoff exceeds any timeout."""
    return mock.patch("dynamo_kv._attempts.PAUSE_MIN_S", 1e18)
