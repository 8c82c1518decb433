"""CPU time, context switches, memory and disk use, as Linux reports them."""

import os
import re
import time
from collections.abc import Iterator, Mapping, Sequence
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


def memory_mib(pid: int) -> float:
    """Returns the process's proportional set size (PSS)."""
    return _read_counter(pid, "smaps_rollup", "Pss:") / 1024


def written_bytes(pids: Sequence[int]) -> int:
    """Returns the bytes of file pages that the processes have dirtied, including those of memory-mapped files."""
    return sum(_read_counter(pid, "io", "write_bytes:") for pid in pids)


def read_bytes(pid: int) -> int:
    """Returns the bytes that the process has read from files, including those in the page cache."""
    return _read_counter(pid, "io", "rchar:")


def read_calls(pid: int) -> int:
    """Returns the process's calls of `read` and `pread`, which exclude those of `recv`."""
    return _read_counter(pid, "io", "syscr:")


def peak_memory_mib(pid: int) -> float:
    """Returns the process's highest resident set size."""
    return _read_counter(pid, "status", "VmHWM:") / 1024


def disk_mib(directory: Path) -> float:
    """Returns the allocated size of the files below the directory."""
    blocks = 0
    for path in _files(directory):
        with suppress(FileNotFoundError):
            blocks += path.stat().st_blocks
    return blocks * 512 / 2**20


def fill_page_cache(directory: Path) -> None:
    """Reads the files below the directory."""
    for path in _files(directory):
        with suppress(FileNotFoundError), path.open("rb") as file:
            while file.read(2**20):
                pass


def _files(directory: Path) -> Iterator[Path]:
    return filter(Path.is_file, (Path(parent, name) for parent, _, names in os.walk(directory) for name in names))


def _read_counter(pid: int, file: str, label: str) -> int:
    words = Path(f"/proc/{pid}/{file}").read_text().split()
    return int(words[words.index(label) + 1])
