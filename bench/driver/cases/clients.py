"""CPU time per operation, by client library and cluster size."""

from argparse import Namespace
from collections import defaultdict
from contextlib import ExitStack
from dataclasses import asdict
from itertools import product
from math import ceil
from statistics import median

from ..cluster import start_cluster
from ..cost import Cost, Idle, measure_cost, measure_idle
from ..load import Job, start_program
from ..report import Report

# The rounds of each cluster size, operation and language.
Costs = dict[tuple[int, str, str], list[Cost]]


def run(flags: Namespace, report: Report) -> None:
    """Measures each cluster size, and then prints the medians."""
    costs: Costs = defaultdict(list)
    report.table(
        "Measurements, per operation",
        *("nodes", "round", "operation", "client", "per second", "servers, µs", "client, µs"),
        *("server context switches", "other load, cores", "failed"),
    )
    idle_by_size = {size: _measure_cluster(size, flags, report, costs) for size in flags.nodes}

    report.table("Idle servers", "nodes", "% of a core per node", "context switches per node and second")
    for size, idle in idle_by_size.items():
        report.row(size, idle.cores / size * 100, idle.switches_per_s / size)

    rows = list(product(flags.nodes, flags.operations))
    for title, field in (("Server CPU time", "server_us"), ("Client CPU time", "client_us")):
        report.table(f"{title} per operation in µs, median", "nodes", "operation", *flags.languages)
        for size, operation in rows:
            rounds = (costs[size, operation, language] for language in flags.languages)
            report.row(size, operation, *(median(getattr(cost, field) for cost in each) for each in rounds))

    others = [language for language in flags.languages if language != "rust"]
    if others and "rust" in flags.languages:
        report.table("Server CPU time relative to Rust in the same round, median", "nodes", "operation", *others)
        for size, operation in rows:
            rust = costs[size, operation, "rust"]
            report.row(size, operation, *(_ratio(costs[size, operation, language], rust) for language in others))


def _ratio(costs: list[Cost], baseline: list[Cost]) -> float:
    return median(cost.server_us / base.server_us for cost, base in zip(costs, baseline, strict=True))


def _measure_cluster(size: int, flags: Namespace, report: Report, costs: Costs) -> Idle:
    factor = size / 3 if flags.grow else 1
    keys, concurrency, rate = (ceil(each * factor) for each in (flags.keys, flags.concurrency, flags.rate))
    with start_cluster(size) as cluster, ExitStack() as stack:
        programs = [stack.enter_context(start_program(language, cluster.client_env)) for language in flags.languages]
        for program in programs:
            program.warm_up(Job("", flags.operations, flags.keys, flags.value_bytes, flags.concurrency), flags.warm_up)
        cluster.wait_for_age(flags.settle_secs)
        idle = measure_idle(cluster.pids, flags.idle_secs)
        report.record("idle", nodes=size, **asdict(idle))
        for number, operation, program in product(range(1, flags.rounds + 1), flags.operations, programs):
            language = program.language
            # In a shared bucket, `put` would outdate the contexts of `put_seen`, and all sessions of an earlier
            # round would be due for renewal at once.
            bucket = f"{language}-{operation.replace('_', '-')}-{number}"
            job = Job(bucket, [operation], keys, flags.value_bytes, concurrency, rate)
            cost = measure_cost(program, job, flags.secs, cluster.pids, idle)
            costs[size, operation, language].append(cost)
            report.record("costs", nodes=size, round=number, operation=operation, client=language, **asdict(cost))
            report.row(
                *(size, number, operation, language, cost.per_second, cost.server_us, cost.client_us),
                *(cost.server_switches, cost.other_cores, cost.failed),
            )
            report.count_failures(language, cost.failed, cost.first_error)
        return idle
