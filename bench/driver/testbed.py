"""A system that holds a YCSB data set, and its load program."""

import itertools
import sys
import tempfile
import time
from argparse import Namespace
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from statistics import mean

from .cassandra import Cassandra
from .cluster import Cluster, configure_nodes, start_cluster
from .cost import Idle, Meter, cost_of, measure_idle, wait_until_quiet
from .disk import Disks
from .latency import summarize
from .load import Job, Result, start_program
from .process import BenchError, output_of
from .report import Report
from .usage import disk_mib, fill_page_cache, memory_mib, written_bytes

BUCKET = "kvbench"
# The letters are YCSB's.
WORKLOADS = {"get": ["get"], "put": ["put"], "a": ["get", "put"], "f": ["get", "read_modify_write"]}
# Dynamo's durability mode for each value of --durability.
DURABILITIES = {"synced": "every", "written": "interval"}
# Operations per job of the initial load and of the warm-up.
WINDOW = 20_000
WARM_UP_MAX = 1_000_000
# The CPU use per server below which its compactions have finished.
QUIET_CORES = 0.05
QUIET_CHECKS = 12
# Unmeasured load after a pause. For 2 s, a Dynamo node treats every write as a possible retry, which costs more.
RAMP_UP_S = 3
RESUME_TIMEOUT_S = 60


@dataclass(frozen=True)
class YcsbJob(Job):
    """A job of kvbench, which has only one bucket."""

    # The duration of a job whose count is 0.
    seconds: float = 0
    # The number of the first operation. The number selects an operation's key.
    first: int = 0
    is_uniform: bool = False
    # The server that the operation `probe` reads from.
    endpoint: str = ""


def is_warm(costs: Sequence[float]) -> bool:
    """Returns true if the last 5 of at least 10 windows gained at most 5%. Noise cannot lower the minima."""
    return len(costs) >= 10 and min(costs[-5:]) >= 0.95 * min(costs[:-5])


class Testbed:
    """The system `dynamo`, `dynamo-tls` or `cassandra`. It runs until `stack` is closed."""

    def __init__(self, name: str, flags: Namespace, stack: ExitStack) -> None:
        print(f"starting {name}, and loading {flags.keys:,} records", file=sys.stderr)
        self.name, self._flags = name, flags
        self._directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=f"{name}.")))
        disks = Disks(self._directory) if flags.volume == "network" else None
        self.servers = self._start_servers(disks, stack)
        env = {**self.servers.client_env, "KVBENCH_CONFLICT": flags.conflict}
        self._program = stack.enter_context(start_program("kvbench", env))
        self._job = YcsbJob(BUCKET, ["get"], flags.keys, flags.value_bytes, flags.concurrency)
        self._unmeasured_numbers = itertools.count(1 << 60, 1 << 32)
        self._measured_numbers = itertools.count(1 << 32, 1 << 32)
        self._values_written = 0
        self._idle: Idle | None = None
        for first in range(0, flags.keys, WINDOW):
            result = self._run(["insert"], first, count=min(WINDOW, flags.keys - first))
            if result.failed:
                raise BenchError(f"cannot load the records into {name}: {result.first_error}")
        if disks:
            disks.simulate_network_volume()
        # Cassandra compacts earlier writes in the background. Pausing charges that work to its own measurements.
        self._is_exclusive = "cassandra" in flags.systems
        self._apply_if_exclusive("pause")

    def _start_servers(self, disks: Disks | None, stack: ExitStack) -> Cluster | Cassandra:
        flags, directory = self._flags, self._directory
        if self.name == "cassandra":
            return Cassandra(directory, stack, flags.nodes, is_synced=flags.durability == "synced")
        options = ["--durability", DURABILITIES[flags.durability], *(["--tls"] if self.name == "dynamo-tls" else [])]
        if flags.cache_mib:
            options += configure_nodes(directory, f"limits: {{blockCacheBytes: {flags.cache_mib << 20}}}")
        env = {"TMPDIR": str(directory), **(disks.volume_env if disks else {})}
        cluster = stack.enter_context(start_cluster(flags.nodes, env, *options))
        output_of("dynamoctl", "bucket", "set", BUCKET, "--conflict", flags.conflict, env=cluster.admin_env)
        return cluster

    @contextmanager
    def running(self) -> Iterator[None]:
        """Resumes paused servers for the duration of the block."""
        self._apply_if_exclusive("resume")
        self._wait_for_reads()
        yield
        self._apply_if_exclusive("pause")

    def warm_up(self, workload: str, report: Report) -> None:
        """Runs --warm-up operations, or by default as many as reduce the cost per operation."""
        print(f"warming up {self.name} with the workload {workload}", file=sys.stderr)
        self._settle()
        is_adaptive = self._flags.warm_up is None
        costs = []
        for remaining in range(WARM_UP_MAX if is_adaptive else self._flags.warm_up, 0, -WINDOW):
            meter = Meter(self.servers.pids)
            result = self._run(WORKLOADS[workload], next(self._unmeasured_numbers), count=min(WINDOW, remaining))
            costs.append(cost_of(result, meter.read(), Idle(0, 0)).server_us)
            if is_adaptive and is_warm(costs):
                break
        report.record("warm_up", system=self.name, workload=workload, server_us=costs, is_warm=is_warm(costs))
        if not self._idle:
            self._settle()
            self._idle = measure_idle(self.servers.pids, self._flags.idle_secs)
            report.record("idle", system=self.name, **asdict(self._idle))

    def measure(self, workload: str, report: Report) -> dict[str, float]:
        """Runs the workload for --secs, after `warm_up`."""
        assert self._idle
        flags, pids = self._flags, self.servers.pids
        if len(flags.systems) > 1:
            # Some VMs reclaim the pages of an idle system, even if they have free memory.
            fill_page_cache(self._directory)
        with self.running():
            if self._is_exclusive:
                self._run(WORKLOADS[workload], next(self._unmeasured_numbers), seconds=RAMP_UP_S)
            meter = Meter(pids, [self._program.pid])
            result = self._run(WORKLOADS[workload], next(self._measured_numbers), seconds=flags.secs)
            cost = asdict(cost_of(result, meter.read(), self._idle))
        report.count_failures(self.name, result.failed, cost.pop("first_error"))
        replicated_bytes = self._values_written * flags.value_bytes * min(flags.nodes, 3)
        return {
            **cost,
            **asdict(summarize(itertools.chain(*result.latencies_us.values()))),
            "write_amplification": written_bytes(pids) / replicated_bytes,
            "disk_mib": disk_mib(self._directory) / len(pids),
            "memory_mib": mean(map(memory_mib, pids)),
        }

    def measure_downtime(self, index: int) -> float:
        """Kills and restarts a server. Returns the seconds until the server coordinates a quorum read."""
        node = self.servers.nodes[index]
        probe = replace(self._job, operations=["probe"], count=1, endpoint=node.endpoint)
        with self.running():
            time.sleep(self._flags.settle_secs)
            started = time.monotonic()
            self.servers.apply("kill", node)
            self._program.start(probe)
            kill_s = time.monotonic() - started
            self.servers.apply("start", node)
            downtime_s = kill_s + self._program.finish(probe).seconds
            self._wait_for_reads()
        return downtime_s

    def _run(self, operations: Sequence[str], first: int, count: int = 0, seconds: float = 0) -> Result:
        job = replace(self._job, operations=operations, first=first, count=count, seconds=seconds)
        self._program.start(replace(job, is_uniform=self._flags.dist == "uniform"))
        result = self._program.finish(job, seconds)
        self._values_written += result.succeeded - len(result.latencies_us.get("get", ()))
        return result

    def _apply_if_exclusive(self, action: str) -> None:
        if self._is_exclusive:
            for node in self.servers.nodes:
                self.servers.apply(action, node)

    def _wait_for_reads(self) -> None:
        deadline = time.monotonic() + RESUME_TIMEOUT_S
        while (result := self._run(["get"], 0, count=100)).failed:
            if time.monotonic() > deadline:
                raise BenchError(f"reads from {self.name} still fail after {RESUME_TIMEOUT_S} s: {result.first_error}")
            time.sleep(0.1)

    def _settle(self) -> None:
        pids = self.servers.pids
        if not wait_until_quiet(pids, QUIET_CORES * len(pids), QUIET_CHECKS, self._flags.settle_secs):
            print(f"{self.name} is still busy without load; increase --settle-secs", file=sys.stderr)
