"""Runs the checks of recipes through a rolling restart, a killed node and a frozen node."""

from __future__ import annotations

import os
import threading
import time
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

from dynamo_kv.testing import Ring

# A busy machine can exceed the default timeouts, so the recipes use them only on request.
HAS_DEFAULT_TIMEOUTS = bool(os.environ.get("KV_TEST_DEFAULT_TIMEOUTS"))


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
