"""CPU time and context switches, as Linux reports them."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from .process import BenchError

VOLUNTARY_SWITCHES = re.compile(r"^voluntary_ctxt_switches:\s*(\d+)", re.MULTILINE)


def cpu_seconds(pids: Sequence[int]) -> float:
    """Returns the total CPU time of the processes, including threads that have exited."""
    try:
        # The clock id of clock_getcpuclockid(3), which Python does not expose.
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)
    except OSError as error:
        raise BenchError(f"cannot read the CPU clocks of processes {pids}; one may have exited: {error}") from None


def jit_cpu_seconds(pids: Sequence[int]) -> dict[str, float]:
    """Returns the CPU time of each of the processes' JVM compiler threads."""
    seconds = {}
    for pid in pids:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                if (thread / "comm").read_text().startswith(("C1 Compiler", "C2 Compiler")):
                    seconds[thread.name] = int((thread / "schedstat").read_text().split()[0]) / 1e9
    return seconds


def machine_cpu_seconds() -> float:
    """Returns the time that all cores have spent in processes and interrupt handlers."""
    user, nice, system, _, _, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


def voluntary_switches(pids: Sequence[int]) -> dict[str, int]:
    """Returns the number of voluntary context switches of each thread of the processes."""
    counts = {}
    for pid in pids:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):
                if match := VOLUNTARY_SWITCHES.search((thread / "status").read_text()):
                    counts[thread.name] = int(match[1])
    return counts


def switches_between(before: Mapping[str, int], after: Mapping[str, int]) -> int:
    """Returns the switches between two readings, without those of threads that have exited."""
    return sum(count - before.get(thread, 0) for thread, count in after.items())
