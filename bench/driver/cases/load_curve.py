"""CPU time and latency from light to full load, beside the floor, etcd and Cassandra."""

import sys
import tempfile
import time
from argparse import Namespace
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, replace
from itertools import product
from pathlib import Path
from statistics import median

from .. import etcd
from ..cassandra import Cassandra
from ..cluster import start_cluster
from ..cost import CALIBRATION_SHARE, Idle, Meter, cost_of, measure_idle, wait_until_quiet
from ..floor import start_floor
from ..latency import summarize
from ..load import Job, LoadProgram, build, start_program
from ..process import BenchError
from ..report import Report, median_and_range
from ..servers import MEMBERS, Servers
from ..usage import jit_cpu_seconds

SYSTEMS = ("dynamo", "baseline", "floor", "etcd", "cassandra")
# The share of an open loop's rate that a system must achieve.
SUSTAINED_SHARE = 0.95
# An open loop that is too fast for a system is shortened to about this multiple of --secs.
OVERLOAD_FACTOR = 1.5
# Background work above this many cores delays the next measurement, for at most QUIET_CHECKS checks.
QUIET_CORES = 0.3
QUIET_CHECKS = 50
QUIET_CHECK_S = 0.2
METRICS = {
    "server_us": "server CPU, µs",
    "per_second": "per second",
    "p50_ms": "p50, ms",
    "p99_ms": "p99, ms",
    "server_switches": "context switches",
}
REFERENCES = ("floor", "baseline")

# The METRICS of one measurement.
Sample = Mapping[str, float]


@dataclass(frozen=True)
class Load:
    """A number of operations in flight, or per second."""

    amount: int
    is_rate: bool

    def __str__(self) -> str:
        return f"{self.amount:,}/s" if self.is_rate else f"{self.amount} in flight"

    def is_sustained(self, rates: Sequence[float]) -> bool:
        """Returns true if the median round kept up with the load."""
        return not self.is_rate or median(rates) >= SUSTAINED_SHARE * self.amount


class System:
    """Running servers and their load program."""

    def __init__(self, name: str, pids: Sequence[int], program: LoadProgram) -> None:
        self.name, self.pids, self._program = name, pids, program
        # The last rate of a closed loop, by operation and concurrency.
        self._capacity: dict[tuple[str, int], float] = {}

    def warm_up(self, job: Job, seconds: float) -> None:
        """Creates the keys, and runs each operation twice."""
        self._program.create_keys(job)
        operations = 2 * list(job.operations)
        for operation in operations:
            rate = self._program.saturate(replace(job, operations=[operation]), seconds / len(operations))
            self._capacity[operation, job.concurrency] = rate

    def measure(self, job: Job, seconds: float, report: Report) -> Sample:
        """Runs the job's only operation for about `seconds`."""
        (operation,) = job.operations
        loop = operation, job.concurrency
        if loop not in self._capacity:
            trial = replace(job, keys=min(job.keys, 20 * job.concurrency))
            self._capacity[loop] = self._program.saturate(trial, seconds * CALIBRATION_SHARE)
        rate = min(job.rate, OVERLOAD_FACTOR * self._capacity[loop]) if job.rate else self._capacity[loop]
        meter = Meter(self.pids, [self._program.pid])
        jit_before = jit_cpu_seconds(self.pids)
        result = self._program.run(replace(job, count=max(1, round(rate * seconds))))
        jit_s = sum(total - jit_before.get(thread, 0) for thread, total in jit_cpu_seconds(self.pids).items())
        usage = meter.read()
        # A long-running server has finished compiling, so the JIT compiler counts as other load.
        cost = cost_of(result, replace(usage, server_cpu_s=usage.server_cpu_s - jit_s), Idle(0, 0))
        report.count_failures(self.name, cost.failed, cost.first_error)
        if not job.rate:
            self._capacity[loop] = cost.per_second
        figures = asdict(cost) | asdict(summarize(result.latencies_us[operation]))
        return {name: figures[name] for name in (*METRICS, "client_us", "other_cores", "count", "failed")}


def run(flags: Namespace, report: Report) -> None:
    """Measures the systems alternately."""
    job = Job("load", flags.operations, flags.keys, flags.value_bytes, flags.concurrency)
    cells: dict[tuple[str, Load], dict[str, list[Sample]]] = defaultdict(lambda: defaultdict(list))
    with _start_systems(flags, job, report) as systems:
        pids = [pid for system in systems for pid in system.pids]
        report.table("Measurements", "round", "operation", "load", "system", *METRICS.values(), "other load, cores")
        for number, operation, load in product(range(1, flags.rounds + 1), flags.operations, flags.loads):
            loop = replace(job, rate=load.amount) if load.is_rate else replace(job, concurrency=load.amount)
            for system in systems if number % 2 else systems[::-1]:
                wait_until_quiet(pids, QUIET_CORES, QUIET_CHECKS, QUIET_CHECK_S)
                sample = system.measure(replace(loop, operations=[operation]), flags.secs, report)
                cells[operation, load][system.name].append(sample)
                report.record("samples", round=number, operation=operation, load=load, system=system.name, **sample)
                report.row(
                    number, operation, str(load), system.name, *(sample[name] for name in (*METRICS, "other_cores"))
                )
        report_summary(cells, report)
        report.table("Without load", "system", "server CPU, ms per second", "context switches per second")
        for system in systems:
            idle = measure_idle(system.pids, flags.idle_secs)
            report.record("idle", system=system.name, **asdict(idle))
            report.row(system.name, idle.cores * 1000, idle.switches_per_s)


def report_summary(cells: Mapping[tuple[str, Load], Mapping[str, Sequence[Sample]]], report: Report) -> None:
    """Reports the median and range of the rounds, by operation, load and system."""
    references = [name for name in REFERENCES if all(name in systems for systems in cells.values())]
    report.table(
        "Median and range of the rounds",
        *("operation", "load", "system", *METRICS.values(), *(f"CPU / {name}" for name in references)),
    )
    for (operation, load), systems in cells.items():
        for system, samples in systems.items():
            columns = {name: [sample[name] for sample in samples] for name in METRICS}
            for name in references:
                pairs = zip(samples, systems[name], strict=True)
                columns[f"multiple_of_{name}"] = [own["server_us"] / other["server_us"] for own, other in pairs]
            is_sustained = load.is_sustained(columns["per_second"])
            label = str(load) if is_sustained else f"{load}, not sustained"
            report.row(operation, label, system, *map(median_and_range, columns.values()))
            report.record(
                "summary",
                operation=operation,
                load=load,
                **asdict(load),
                system=system,
                is_sustained=is_sustained,
                **{
                    name: {"median": median(each), "min": min(each), "max": max(each)} for name, each in columns.items()
                },
            )


@contextmanager
def _start_systems(flags: Namespace, job: Job, report: Report) -> Iterator[list[System]]:
    names = flags.systems or [name for name in SYSTEMS if name != "baseline" or flags.baseline_node]
    if "baseline" in names and not flags.baseline_node:
        raise BenchError("the system `baseline` needs --baseline-node")
    if "floor" in names and not flags.no_build:
        build("floor")
    if "etcd" in names:
        if not flags.no_build:
            etcd.build()
        report.record("etcd", version=etcd.version())
    with ExitStack() as stack:
        systems = []
        for name in names:
            print(f"starting and warming up {name}", file=sys.stderr)
            servers = _start_servers(name, flags, stack)
            settled_at = time.monotonic() + flags.settle_secs
            env = {**servers.client_env, "LOAD_EXCLUDE_TIMER_DELAY": "1"}
            systems.append(System(name, servers.pids, stack.enter_context(start_program(servers.program, env))))
            systems[-1].warm_up(job, flags.jvm_warm_up if name == "cassandra" else flags.warm_up)
            report.record("binaries", system=name, path=Path(f"/proc/{servers.pids[0]}/exe").readlink())
        time.sleep(max(0, settled_at - time.monotonic()))
        yield systems


def _start_servers(name: str, flags: Namespace, stack: ExitStack) -> Servers:
    if name == "etcd":
        return stack.enter_context(etcd.start_etcd(etcd.default_threads()))
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=f"{name}.")))
    if name == "floor":
        return stack.enter_context(start_floor(directory))
    if name == "cassandra":
        cassandra = Cassandra(directory, stack, MEMBERS, is_synced=True)
        return Servers(cassandra.pids, "peers", cassandra.client_env)
    options = []
    if binary := flags.baseline_node if name == "baseline" else flags.node:
        (directory / "dynamo-node").symlink_to(binary)
        options = ["--programs", str(directory)]
    cluster = stack.enter_context(start_cluster(MEMBERS, None, *options))
    return Servers(cluster.pids, "go", cluster.client_env)
