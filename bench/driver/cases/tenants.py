"""Latency of a light workload beside a bulk load in another bucket, with and without fair sharing."""

import os
import time
from argparse import Namespace
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from ..cluster import Cluster, configure_nodes, start_cluster
from ..latency import summarize
from ..load import Job, LoadProgram, start_program
from ..process import output_of
from ..report import Report

BULK_LOADS = ("puts", "import")
# Runs a bulk load to its end, and returns the number of failed writes.
BulkLoad = Callable[[], int]


def run(flags: Namespace, report: Report) -> None:
    """Measures each bulk load on a new cluster, after the light workload alone."""
    report.table(
        "Latency of the light workload",
        *("fair sharing", "bulk load", "operation", "operations", "failed", "p50, ms", "p99, ms"),
        *("bulk writes per second", "bulk writes failed"),
    )
    with TemporaryDirectory() as directory:
        for sharing in flags.sharing:
            options = configure_nodes(Path(directory), f"limits: {{fairSharing: {sharing}}}")
            with start_cluster(flags.nodes, None, *options) as cluster:
                _measure_cluster(flags, report, cluster, sharing, Path(directory))


def _measure_cluster(flags: Namespace, report: Report, cluster: Cluster, sharing: str, directory: Path) -> None:
    # One second of the light workload.
    job = Job("light", flags.operations, flags.keys, flags.value_bytes, 64, flags.rate, flags.rate)
    one_node = {"DYNAMO_ENDPOINT": cluster.nodes[0].endpoint, "DYNAMO_ROUTING": "off"}
    with start_program(flags.languages[0], one_node if flags.one_node else cluster.client_env) as light:
        light.create_keys(job)
        cluster.wait_for_age(flags.settle_secs)
        for name in ("none", *flags.bulk):
            with _prepare(name, flags, cluster, directory) as bulk:
                # Lets the nodes see the light workload without a bulk load.
                light.run(job)
                latencies, failed, bulk_failed, seconds = _run_together(light, job, bulk)
            report.count_failures("the light workload", failed, "")
            report.count_failures("the bulk load", bulk_failed, "")
            for operation, samples in latencies.items():
                latency = summarize(samples)
                report.record("latency", fair_sharing=sharing, bulk=name, operation=operation, **asdict(latency))
                report.row(
                    *(sharing, name, operation, latency.count, failed, latency.p50_ms, latency.p99_ms),
                    *(0 if name == "none" else round(flags.count / seconds), bulk_failed),
                )


def _run_together(light: LoadProgram, job: Job, bulk: BulkLoad) -> tuple[dict[str, list[float]], int, int, float]:
    """Repeats the light job until the bulk load ends. Returns its latencies, both failure counts and the duration."""

    def timed() -> tuple[int, float]:
        start = time.monotonic()
        return bulk(), time.monotonic() - start

    latencies: dict[str, list[float]] = {operation: [] for operation in job.operations}
    failed = 0
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(timed)
        while True:
            result = light.run(job)
            failed += result.failed
            for operation, samples in result.latencies_us.items():
                latencies[operation] += samples
            if running.done():
                return latencies, failed, *running.result()


@contextmanager
def _prepare(name: str, flags: Namespace, cluster: Cluster, directory: Path) -> Iterator[BulkLoad]:
    def idle() -> int:
        time.sleep(flags.secs)
        return 0

    if name == "none":
        yield idle
    elif name == "puts":
        job = Job("puts", ["put"], flags.count, flags.value_bytes, flags.concurrency)
        with start_program(flags.languages[0], cluster.client_env) as program:
            yield lambda: program.run(replace(job, count=flags.count)).failed
    else:
        records = directory / "records.csv"
        rows = (f"key-{index},{os.urandom(flags.value_bytes // 2).hex()}\n" for index in range(flags.count))
        records.write_text("key,value\n" + "".join(rows))

        def run_import() -> int:
            # The command fails if any record does.
            output_of(
                *("dynamoctl", "--endpoint", cluster.client_env["DYNAMO_ENDPOINT"], "import", str(records)),
                *("--bucket", "import", "--concurrency", str(flags.concurrency)),
            )
            return 0

        yield run_import
