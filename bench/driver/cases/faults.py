"""Latency at a fixed rate, while one node after another fails."""

import tempfile
import time
from argparse import Namespace
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from ..cluster import Cluster, Node, start_cluster
from ..cost import Meter
from ..disk import Disks
from ..latency import SLOW_MS, Latency, summarize
from ..load import Job, Result, start_program
from ..process import BenchError
from ..report import Report

FAULTS = ("freeze", "kill", "restart", "stall", "none")
# The share of a period that precedes its fault, so that the fault hits requests in flight.
LEAD_SHARE = 0.05
# Operations that need not sync a disk.
READS = {"get", "session"}


@dataclass(frozen=True)
class Period:
    """One fault and the recovery from it. `node` is an index, and `count` the operations of each client."""

    fault: str
    node: int
    count: int


def plan(count: int, per_period: int, faults: Sequence[str], nodes: int) -> list[Period]:
    """Divides at least `count` operations into whole periods, which rotate through the faults and the nodes."""
    periods = (count + per_period - 1) // per_period
    return [Period(faults[index % len(faults)], index % nodes, per_period) for index in range(periods)]


def run(flags: Namespace, report: Report) -> None:
    """Runs all languages concurrently against one cluster."""
    if flags.fault_secs > flags.period_secs * (1 - LEAD_SHARE):
        raise BenchError(f"--fault-secs must be at most {1 - LEAD_SHARE:.0%} of --period-secs")
    periods = plan(flags.count, max(1, round(flags.rate * flags.period_secs)), flags.faults, flags.nodes)
    results: dict[tuple[str, str], list[Result]] = defaultdict(list)
    with ExitStack() as stack:
        disks = Disks(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="stall."))))
        cluster = stack.enter_context(start_cluster(flags.nodes, disks.env))
        jobs = {}
        for language in flags.languages:
            program = stack.enter_context(start_program(language, cluster.client_env))
            job = Job(language, flags.operations, flags.keys, flags.value_bytes, flags.concurrency, flags.rate)
            # A closed loop with the open loop's limit on concurrency would overload the nodes.
            preparation = replace(job, concurrency=min(job.concurrency, 64))
            program.warm_up(preparation, flags.warm_up)
            program.create_keys(preparation)
            program.saturate(preparation, 0)
            jobs[program] = replace(job, count=periods[0].count)

        report.table(
            "Periods",
            *("period", "fault", "node", "fault, s", "busy cores", "client", "failed", "p99, ms", "maximum, ms"),
            f"over {SLOW_MS} ms",
        )
        for number, period in enumerate(periods, 1):
            node, meter = cluster.nodes[period.node], Meter([])
            for program, job in jobs.items():
                program.start(job)
            time.sleep(flags.period_secs * LEAD_SHARE)
            fault_s = _inject(period.fault, node, cluster, disks, flags)
            finished = {program.language: program.finish(job) for program, job in jobs.items()}
            usage = meter.read()
            cores = usage.machine_cpu_s / usage.seconds
            for language, result in finished.items():
                results[language, period.fault].append(result)
                report.record(
                    "periods",
                    period=number,
                    fault=period.fault,
                    node=node.name,
                    fault_s=fault_s,
                    busy_cores=cores,
                    client=language,
                    seconds=result.seconds,
                    failed=result.failed,
                    first_error=result.first_error,
                    latencies={name: asdict(_latency([result], [name])) for name in flags.operations},
                )
                total = _latency([result], flags.operations)
                report.row(
                    *(number, period.fault, node.name, fault_s, cores, language, result.failed),
                    *(total.p99_ms, total.max_ms, total.slow),
                )
                report.count_failures(language, result.failed, result.first_error)
    _summarize(results, periods, flags, report)


def _inject(fault: str, node: Node, cluster: Cluster, disks: Disks, flags: Namespace) -> float:
    """Causes a fault and ends it. Returns the seconds until the node serves requests again."""
    start = time.monotonic()
    match fault:
        case "freeze":
            cluster.apply("pause", node)
            time.sleep(flags.fault_secs)
            cluster.apply("resume", node)
        case "kill":
            cluster.apply("kill", node)
            time.sleep(flags.fault_secs)
            cluster.apply("start", node)
        case "restart":
            cluster.apply("stop", node)
            cluster.apply("start", node)
        case "stall":
            if not disks.stall(node.name, flags.fault_secs) and not READS.issuperset(flags.operations):
                raise BenchError(f"no sync of {node.name} was stalled; dynamo-node must link glibc dynamically")
    return time.monotonic() - start


def _latency(results: Sequence[Result], operations: Sequence[str]) -> Latency:
    return summarize(us for result in results for name in operations for us in result.latencies_us.get(name, ()))


def _summarize(
    results: dict[tuple[str, str], list[Result]], periods: Sequence[Period], flags: Namespace, report: Report
) -> None:
    faults = list(dict.fromkeys(period.fault for period in periods))
    operations = flags.operations
    report.table(
        "Latency of the successful operations",
        *("client", "operation", "operations", "failed", "p50, ms", "p99, ms", "p99.9, ms", "maximum, ms"),
        *(f"over {SLOW_MS} ms: {fault}" for fault in faults),
    )
    for language in flags.languages:
        everything = [result for fault in faults for result in results[language, fault]]
        for label, names in [*((name, [name]) for name in operations), ("all", operations)]:
            count = sum(operations[i % len(operations)] in names for period in periods for i in range(period.count))
            total = _latency(everything, names)
            by_fault = {fault: _latency(results[language, fault], names) for fault in faults}
            failed = count - total.count
            report.record(
                "latencies",
                **{"client": language, "operation": label, "failed": failed, **asdict(total)},
                by_fault={fault: asdict(latency) for fault, latency in by_fault.items()},
            )
            report.row(
                *(language, label, count, failed, total.p50_ms, total.p99_ms, total.p999_ms, total.max_ms),
                *(latency.slow for latency in by_fault.values()),
            )
