"""Real time for timeouts, also while a test has frozen or moved the clocks with freezegun, time-machine or a mock."""

import asyncio
import importlib.util
import sys
import threading
from collections.abc import Callable
from typing import Any

# An event loop whose clock differs from the real one by more than this is under a test's control.
LOOP_CLOCK_TOLERANCE_S = 1.0


def _load_time_module() -> Any:
    """Returns a private instance of the module ``time``, whose attributes no test has replaced.

    Saving the functions at import would not suffice: Django imports a backend on first use, possibly in a frozen test.
    """
    spec = importlib.util.find_spec("time")
    assert spec
    assert spec.loader
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


_time = _load_time_module()


def _read_clock(name: str) -> float:
    # time-machine patches the C functions, which all instances of `time` share. Only some releases patch `monotonic`.
    escape_hatch = getattr(sys.modules.get("time_machine"), "escape_hatch", None)
    clocks = _time
    if escape_hatch and escape_hatch.is_travelling() and hasattr(escape_hatch.time, name):
        clocks = escape_hatch.time
    seconds: float = getattr(clocks, name)()
    return seconds


def monotonic() -> float:
    """Returns the real value of ``time.monotonic()``."""
    return _read_clock("monotonic")


class GrpcTimeout(float):
    """A timeout in seconds for a gRPC call, which counts from the real time.

    gRPC computes ``time.time() + timeout`` (``_deadline`` in grpc/_channel.py, ``_timeout_to_deadline`` in
    grpc/aio/_utils.py), and its C core compares the sum with the system clock. Adding an offset to the timeout would be
    unreliable, because freezegun returns different times to different callers.
    """

    def __radd__(self, _now: float) -> float:
        return _read_clock("time") + float(self)


def call_later(seconds: float, callback: Callable[[None], object]) -> asyncio.TimerHandle | threading.Timer:
    """Calls ``callback(None)`` in the running event loop after ``seconds`` of real time, unless it is cancelled."""
    loop = asyncio.get_running_loop()
    if abs(loop.time() - monotonic()) < LOOP_CLOCK_TOLERANCE_S:
        return loop.call_later(seconds, callback, None)
    # The timers of a frozen loop never fire.
    timer = threading.Timer(min(seconds, threading.TIMEOUT_MAX), loop.call_soon_threadsafe, (callback, None))
    timer.daemon = True
    timer.start()
    return timer


async def wait(seconds: float, *futures: asyncio.Future[Any]) -> None:
    """Returns after ``seconds`` of real time, or as soon as one of the futures is done. Cancels none of them."""
    elapsed = asyncio.get_running_loop().create_future()
    timer = call_later(seconds, elapsed.set_result)
    try:
        await asyncio.wait({elapsed, *futures}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        timer.cancel()
