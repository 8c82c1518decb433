"""Conditional writes from Go, against three nodes and against three members of etcd."""

from __future__ import annotations

from argparse import Namespace
from collections import defaultdict
from dataclasses import asdict
from itertools import product

from .. import etcd
from ..cluster import start_cluster
from ..cost import Cost, measure_cost, measure_idle
from ..load import Job, start_program
from ..report import Report, median_and_range
from ..servers import MEMBERS


def run(flags: Namespace, report: Report) -> None:
    """Measures both systems alternately."""
    if not flags.no_build:
        etcd.build()
    version = etcd.version()
    report.record("etcd", version=version)
    costs: dict[tuple[str, str], list[Cost]] = defaultdict(list)
    with (
        start_cluster(MEMBERS) as cluster,
        etcd.start_etcd(flags.etcd_threads) as members,
        start_program("go", cluster.client_env) as dynamo_program,
        start_program("peers", members.client_env) as etcd_program,
    ):
        systems = {"Dynamo": (dynamo_program, cluster.pids), "etcd": (etcd_program, members.pids)}
        for program, _ in systems.values():
            program.warm_up(Job("", flags.operations, flags.keys, flags.value_bytes, flags.concurrency), flags.warm_up)
        cluster.wait_for_age(flags.settle_secs)
        idle = {system: measure_idle(pids, flags.idle_secs) for system, (_, pids) in systems.items()}
        for system, each in idle.items():
            report.record("idle", system=system, **asdict(each))
        report.table(
            f"Measurements, with etcd {version}",
            *("round", "operation", "system", "per second", "per server CPU-second", "client, µs"),
            *("other load, cores", "failed"),
        )
        for number, operation, system in product(range(1, flags.rounds + 1), flags.operations, systems):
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

    report.table("Median and range of the rounds", "operation", "metric", "Dynamo", f"etcd {version}", "Dynamo / etcd")
    for operation in flags.operations:
        rounds = [costs[operation, system] for system in systems]
        metrics = {
            "per second": [[cost.per_second for cost in each] for each in rounds],
            "per server CPU-second": [[1e6 / cost.server_us for cost in each] for each in rounds],
        }
        for metric, (dynamo_values, etcd_values) in metrics.items():
            ratios = [a / b for a, b in zip(dynamo_values, etcd_values, strict=True)]
            report.row(operation, metric, *map(median_and_range, (dynamo_values, etcd_values, ratios)))
