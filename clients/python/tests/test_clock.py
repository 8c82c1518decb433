"""The client in tests that freeze or move the clocks."""

import asyncio
import socket
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

import pytest
import time_machine
from freezegun import freeze_time

from dynamo_kv import AsyncClient, Client, Unavailable
from dynamo_kv.testing import Ring

from .test_servers import run

pytestmark = pytest.mark.usefixtures("long_timeouts", "time_limit")

Freeze = Callable[[], AbstractContextManager[Any]]
CLOCKS: dict[str, Freeze] = {
    "freezegun-past": lambda: freeze_time("2020-03-01"),
    "freezegun-future": lambda: freeze_time("2090-03-01", auto_tick_seconds=3600),
    "freezegun-except-grpc": lambda: freeze_time("2090-03-01", ignore=["grpc"]),
    "time-machine": lambda: time_machine.travel(1_583_020_800, tick=False),
    "mock": lambda: mock.patch("time.time", return_value=0),
}


@pytest.mark.parametrize("freeze", CLOCKS.values(), ids=list(CLOCKS))
def test_calls_succeed_and_time_out_in_real_time(dynamo: Ring, freeze: Freeze) -> None:
    kv = dynamo.client("clock")
    with socket.create_server(("127.0.0.1", 0)) as silent, freeze():
        kv.put("a", "x", ttl=600)
        assert kv.get("a").text == "x"
        assert asyncio.run(dynamo.async_client("clock").get("a")).text == "x"

        endpoint = f"127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(Unavailable):
            Client(endpoint=endpoint, timeout=0.1).get("a")
        with pytest.raises(Unavailable):
            asyncio.run(AsyncClient(endpoint=endpoint, timeout=0.1).get("a"))


def test_the_client_can_be_imported_under_a_frozen_clock(dynamo: Ring) -> None:
    program = """
        from dynamo_kv import Client
        assert not Client("clock", timeout=30, attempt_timeout=10).get("absent")
    """
    run(program, "import freezegun; freezegun.freeze_time('2020-03-01').start()\n")
