"""The speed of a replacement and other bulk work, with and without client load, compared with `cp` and Cassandra."""

import itertools
import tempfile
from argparse import Namespace
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from ..background import KINDS
from ..cassandra import Cassandra
from ..cost import wait_until_quiet
from ..dataset import SETTLE_CHECKS, Dataset, Transfer, insert
from ..latency import summarize
from ..load import Result, start_program
from ..report import Cell, Report
from ..testbed import QUIET_CORES, YcsbJob

LOADS = ("none", "moderate", "saturating")
SYSTEMS = ("dynamo", "cassandra")
# The moderate load's share of the saturating load's throughput.
MODERATE_SHARE = 0.2
JOB_S = 1


def run(flags: Namespace, report: Report) -> None:
    """Loads each system in turn, and performs each kind of work once per round and load."""
    report.table(
        f"{flags.keys:,} records of {flags.value_bytes} bytes",
        *("system", "work", "client load", "seconds", "MB per second", "CPU per GB, s"),
        *("operations per second before", "during", "p99 before, ms", "during"),
    )
    for system in flags.systems:
        with ExitStack() as stack:
            (_measure_dynamo if system == "dynamo" else _measure_cassandra)(flags, report, stack)


def _measure_dynamo(flags: Namespace, report: Report, stack: ExitStack) -> None:
    dataset = Dataset(flags, flags.keys, stack, is_region="region" in flags.work)
    if flags.ttl:
        dataset.set_bucket("--ttl=1d")
    insert(dataset.program, flags, 0, flags.keys)
    dataset.settle()
    report.row("cp and sync", "", "none", None, dataset.copy_mb_per_s(), *[None] * 5)
    for kind, load, _ in itertools.product(flags.work, flags.loads, range(flags.rounds)):
        dataset.connect()
        work = KINDS[kind](dataset, flags)
        dataset.settle()
        if load == "none":
            _add_row(report, ("dynamo", kind, load), work(), [None] * 4)
            continue
        job = dataset.job(*flags.operations, seconds=flags.secs)
        if load == "moderate":
            result = dataset.run(replace(job, seconds=flags.secs / 4))
            job = replace(job, rate=max(1, round(result.succeeded / result.seconds * MODERATE_SHARE)))
        # The nodes compare the latency with that of the last minute.
        dataset.run(replace(job, seconds=flags.baseline_secs))
        before = [dataset.run(replace(job, first=job.first + (1 << 40)))]
        during: list[Result] = []
        with ThreadPoolExecutor(1) as pool:
            transfer = pool.submit(work)
            while not during or not transfer.done():
                during.append(dataset.run(_next_job(dataset, job)))
        for result in (*before, *during):
            report.count_failures(load, result.failed, result.first_error)
        figures = itertools.chain(*zip(_client_figures(before), _client_figures(during), strict=True))
        _add_row(report, ("dynamo", kind, load), transfer.result(), list(figures))


def _next_job(dataset: Dataset, job: YcsbJob) -> YcsbJob:
    return replace(dataset.job(*job.operations, seconds=JOB_S), rate=job.rate)


def _client_figures(results: list[Result]) -> tuple[float, Cell]:
    latency = summarize(each for result in results for values in result.latencies_us.values() for each in values)
    return latency.count / sum(result.seconds for result in results), latency.p99_ms


def _measure_cassandra(flags: Namespace, report: Report, stack: ExitStack) -> None:
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cassandra.")))
    servers = Cassandra(directory, stack, flags.nodes, is_synced=False)
    with start_program("kvbench", servers.client_env) as program:
        insert(program, flags, 0, flags.keys)
    for _ in range(flags.rounds):
        wait_until_quiet(servers.pids, QUIET_CORES * len(servers.pids), SETTLE_CHECKS, flags.settle_secs)
        _add_row(report, ("cassandra", "replace", "none"), Transfer(*servers.replace_last()), [None] * 4)


def _add_row(report: Report, labels: tuple[str, str, str], transfer: Transfer, clients: list[Cell]) -> None:
    system, work, load = labels
    report.record("transfers", system=system, work=work, load=load, **vars(transfer), clients=clients)
    cpu_per_gb = transfer.cpu_s_per_gb if load == "none" else None
    report.row(*labels, transfer.seconds, transfer.mb_per_s, cpu_per_gb, *clients)
