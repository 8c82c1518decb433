"""Measures the cost of an operation to the servers and to the client."""

import time
from collections.abc import Sequence
from dataclasses import dataclass, replace

from .load import Job, LoadProgram, Result
from .process import BenchError
from .usage import cpu_seconds, machine_cpu_seconds, switches_between, voluntary_switches

IDLE_SAMPLES = 3
# The duration of the unmeasured load before a measurement, as a share of the measurement's duration.
CALIBRATION_SHARE = 0.15


@dataclass(frozen=True)
class Usage:
    """The resources that were used during an interval."""

    seconds: float
    server_cpu_s: float
    server_switches: int
    client_cpu_s: float
    machine_cpu_s: float

    @property
    def other_cores(self) -> float:
        """The CPU use of the rest of the machine."""
        return max(0.0, self.machine_cpu_s - self.server_cpu_s - self.client_cpu_s) / self.seconds


@dataclass(frozen=True)
class Idle:
    """The resource use of all servers without load."""

    cores: float
    switches_per_s: float


@dataclass(frozen=True)
class Cost:
    """The cost per successful operation. The servers' figures exclude their idle use."""

    per_second: float
    server_us: float
    server_switches: float
    client_us: float
    other_cores: float
    failed: int
    first_error: str


class Meter:
    """Measures the resource use since its creation."""

    def __init__(self, servers: Sequence[int], clients: Sequence[int] = ()) -> None:
        self._servers, self._clients = servers, clients
        self._switches = voluntary_switches(servers)
        self._clocks = self._read_clocks()

    def _read_clocks(self) -> list[float]:
        return [time.monotonic(), cpu_seconds(self._servers), cpu_seconds(self._clients), machine_cpu_seconds()]

    def read(self) -> Usage:
        """Returns the resource use so far."""
        seconds, server, client, machine = (b - a for a, b in zip(self._clocks, self._read_clocks(), strict=True))
        switches = switches_between(self._switches, voluntary_switches(self._servers))
        return Usage(seconds, server, switches, client, machine)


def cost_of(result: Result, usage: Usage, idle: Idle) -> Cost:
    """Divides the resource use of a job by its successful operations."""
    if not result.succeeded:
        raise BenchError(f"every operation failed: {result.first_error}")
    return Cost(
        per_second=result.succeeded / result.seconds,
        server_us=(usage.server_cpu_s - idle.cores * usage.seconds) / result.succeeded * 1e6,
        server_switches=(usage.server_switches - idle.switches_per_s * usage.seconds) / result.succeeded,
        client_us=usage.client_cpu_s / result.succeeded * 1e6,
        other_cores=usage.other_cores,
        failed=result.failed,
        first_error=result.first_error,
    )


def measure_idle(servers: Sequence[int], seconds: float) -> Idle:
    """Returns the lowest of several samples that take `seconds` in total.

    Background work comes in bursts. Subtracting a burst from every measurement would understate the costs.
    """
    samples = []
    for _ in range(IDLE_SAMPLES):
        meter = Meter(servers)
        time.sleep(seconds / IDLE_SAMPLES)
        samples.append(meter.read())
    return Idle(
        min(sample.server_cpu_s / sample.seconds for sample in samples),
        min(sample.server_switches / sample.seconds for sample in samples),
    )


def wait_until_quiet(servers: Sequence[int], cores: float, checks: int, check_s: float) -> bool:
    """Waits for compactions and JIT compilation. Returns false if the servers use `cores` or more in every check."""
    for _ in range(checks):
        meter = Meter(servers)
        time.sleep(check_s)
        usage = meter.read()
        if usage.server_cpu_s < cores * usage.seconds:
            return True
    return False


def measure_cost(program: LoadProgram, job: Job, seconds: float, servers: Sequence[int], idle: Idle) -> Cost:
    """Creates the job's keys, brings them into the caches, and then measures the job for about `seconds`."""
    program.create_keys(job)
    highest_rate = program.saturate(job, seconds * CALIBRATION_SHARE)
    job = replace(job, count=max(job.concurrency, round((job.rate or highest_rate) * seconds)))
    meter = Meter(servers, [program.pid])
    result = program.run(job)
    return cost_of(result, meter.read(), idle)
