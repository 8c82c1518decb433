"""Runs the checks of recipes through a rolling restart, a killed node, a frozen node and a cancellation."""

import signal
import threading
import time
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import FrameType

import pytest

from dynamo_kv.testing import Ring

CHECKOUT = Path(__file__).resolve().parents[3]


def block(page: str, heading: str, language: str) -> str:
    """Returns the first code block in a language below a heading of the manual."""
    section = (CHECKOUT / "docs" / page).read_text().split(f"\n## {heading}\n")[1]
    return section.split(f"```{language}\n")[1].split("```")[0]


def interrupt(ring: Ring, call: Callable[[], object]) -> None:
    """Cancels a blocking call like Ctrl-C, while it waits for a response. Its request can still take effect."""

    def on_alarm(_number: int, _frame: FrameType | None) -> None:
        raise KeyboardInterrupt

    ring.pause("all")
    previous = signal.signal(signal.SIGALRM, on_alarm)
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.2)
        with pytest.raises(KeyboardInterrupt):
            call()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)
        ring.resume("all")


def run_through_faults(ring: Ring, checks: Sequence[Callable[[str], None]]) -> None:
    """Repeats each check in its own thread, with a new key each time. Each completes a round in every state."""
    rounds, is_done = [0] * len(checks), threading.Event()

    def repeat(index: int) -> None:
        while not is_done.wait(0.02):
            checks[index](uuid.uuid4().hex)
            rounds[index] += 1

    def await_full_round() -> None:
        for index, target in enumerate([count + 2 for count in rounds]):
            while rounds[index] < target:
                if workers[index].done():
                    workers[index].result()
                time.sleep(0.01)

    def restart(node: str) -> None:
        ring._run_command("stop", node, f"stopped {node}")
        ring.start(node)

    faults: list[tuple[Callable[[str], None], int]] = [(restart, 1), (restart, 2), (restart, 3)]
    faults += [(ring.kill, 1), (ring.start, 1), (ring.pause, 2), (ring.resume, 2)]
    with ThreadPoolExecutor(len(checks)) as pool:
        workers = [pool.submit(repeat, index) for index in range(len(checks))]
        try:
            await_full_round()
            for inject, number in faults:
                inject(f"node-{number}")
                await_full_round()
        finally:
            is_done.set()
        for worker in workers:
            worker.result()
