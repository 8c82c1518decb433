"""Conditional writes and locks from Go, against three nodes and against three members of etcd."""

from argparse import Namespace
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict
from itertools import product
from statistics import median

from .. import etcd
from ..cluster import start_cluster
from ..cost import Cost, Meter, measure_cost, measure_idle
from ..load import Job, LoadProgram, start_program
from ..report import Report, median_and_range
from ..servers import MEMBERS

# The operations whose latency is measured, and about how many of each fit into a second.
HANDOVERS = {"handover": 4, "handover_100": 1}
OPERATIONS = ("atomic", "cas", "lock", *HANDOVERS)


def run(flags: Namespace, report: Report) -> None:
    """Measures both systems alternately."""
    if not flags.no_build:
        etcd.build()
    version = etcd.version()
    report.record("etcd", version=version)
    operations = [operation for operation in flags.operations if operation not in HANDOVERS]
    costs: dict[tuple[str, str], list[Cost]] = defaultdict(list)
    with (
        start_cluster(MEMBERS) as cluster,
        etcd.start_etcd(flags.etcd_threads) as members,
        start_program("go", cluster.client_env) as dynamo_program,
        start_program("peers", members.client_env) as etcd_program,
    ):
        systems = {"Dynamo": (dynamo_program, cluster.pids), "etcd": (etcd_program, members.pids)}
        for program, _ in systems.values():
            program.warm_up(
                Job("", operations or ["lock"], flags.keys, flags.value_bytes, flags.concurrency), flags.warm_up
            )
        cluster.wait_for_age(flags.settle_secs)
        idle = {system: measure_idle(pids, flags.idle_secs) for system, (_, pids) in systems.items()}
        for system, each in idle.items():
            report.record("idle", system=system, **asdict(each))
        report.table(
            f"Measurements, with etcd {version}",
            *("round", "operation", "system", "per second", "per server CPU-second", "client, µs"),
            *("other load, cores", "failed"),
        )
        for number, operation, system in product(range(1, flags.rounds + 1), operations, systems):
            program, pids = systems[system]
            job = Job(f"{operation}-{number}", [operation], flags.keys, flags.value_bytes, flags.concurrency)
            cost = measure_cost(program, job, flags.secs, pids, idle[system])
            costs[operation, system].append(cost)
            report.record("costs", round=number, operation=operation, system=system, **asdict(cost))
            report.row(
                *(number, operation, system, cost.per_second, 1e6 / cost.server_us, cost.client_us),
                *(cost.other_cores, cost.failed),
            )
            report.count_failures(system, cost.failed, cost.first_error)
        latencies_us = _measure_handovers(flags, report, systems)

    report.table("Median and range of the rounds", "operation", "metric", "Dynamo", f"etcd {version}", "Dynamo / etcd")
    for operation in flags.operations:
        rounds = [costs[operation, system] for system in systems]
        metrics = {
            "per second": [[cost.per_second for cost in each] for each in rounds],
            "per server CPU-second": [[1e6 / cost.server_us for cost in each] for each in rounds],
        }
        if operation in HANDOVERS:
            metrics = {"median, µs": [latencies_us[operation, system] for system in systems]}
        for metric, (dynamo_values, etcd_values) in metrics.items():
            ratios = [a / b for a, b in zip(dynamo_values, etcd_values, strict=True)]
            report.row(operation, metric, *map(median_and_range, (dynamo_values, etcd_values, ratios)))


def _measure_handovers(
    flags: Namespace, report: Report, systems: dict[str, tuple[LoadProgram, Sequence[int]]]
) -> dict[tuple[str, str], list[float]]:
    """Returns each round's median time from a release to the next holder, by operation and system."""
    medians: dict[tuple[str, str], list[float]] = defaultdict(list)
    operations = [operation for operation in flags.operations if operation in HANDOVERS]
    if operations:
        report.table(
            "Time from a release to the next holder",
            *("round", "operation", "system", "median, µs", "maximum, µs", "server CPU per operation, ms"),
            *("other load, cores", "failed"),
        )
    for number, operation, system in product(range(1, flags.rounds + 1), operations, systems):
        program, pids = systems[system]
        count = max(1, round(flags.secs * HANDOVERS[operation]))
        meter = Meter(pids, [program.pid])
        result = program.run(Job(f"handover-{number}", [operation], flags.keys, 0, 1, count=count))
        usage, latencies = meter.read(), result.latencies_us[operation] or [float("nan")]
        medians[operation, system].append(median(latencies))
        report.record(
            "handovers", round=number, operation=operation, system=system, **asdict(result), usage=asdict(usage)
        )
        report.row(
            *(number, operation, system, median(latencies), max(latencies), usage.server_cpu_s / count * 1e3),
            *(usage.other_cores, result.failed),
        )
        report.count_failures(system, result.failed, result.first_error)
    return medians
