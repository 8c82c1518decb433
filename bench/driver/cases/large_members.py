"""The operations whose cost can grow with a member's data, at a large size and at a tenth of it."""

import itertools
import signal
import subprocess
import time
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import ExitStack

from ..dataset import BATCH_RECORDS, PROGRESS_POLL_S, Dataset, Transfer, insert, stopwatch
from ..latency import summarize
from ..members import OPERATION_TIMEOUT_S, wait_until
from ..process import BenchError
from ..report import Cell, Report
from ..testbed import BUCKET
from ..usage import cpu_seconds, disk_mib, peak_memory_mib, read_bytes, read_calls, written_bytes

Figures = Iterator[tuple[str, Cell]]
# The share of the records that is added with a TTL, and expires.
EXPIRING_SHARE = 0.1


def run(flags: Namespace, report: Report) -> None:
    """Runs the steps for each size."""
    for percent in flags.percent:
        records = max(BATCH_RECORDS, flags.keys * percent // 100 // BATCH_RECORDS * BATCH_RECORDS)
        with ExitStack() as stack:
            dataset = Dataset(flags, records, stack)
            report.table(f"{records:,} records of {flags.value_bytes} bytes", "step", "figure", "value")
            for step in ("load", *flags.operations):
                for figure, value in ({"load": _load} | STEPS)[step](dataset, flags, report):
                    report.record("figures", records=records, step=step, figure=figure, value=value)
                    report.row(step, figure, value)


def _load(dataset: Dataset, flags: Namespace, _: Report) -> Figures:
    with stopwatch(dataset.members) as elapsed:
        insert(dataset.program, flags, 0, dataset.records)
        dataset.settle()
    pids, stored_bytes = dataset.members.pids, disk_mib(dataset.directory) * 2**20
    yield "records per second, including compactions", dataset.records / elapsed.seconds
    yield "CPU per record, µs", elapsed.cpu_s / dataset.records * 1e6
    yield "disk per member, MB", stored_bytes / 1e6 / len(pids)
    yield "bytes written per byte stored", written_bytes(pids) / stored_bytes
    yield "highest memory, MiB", max(map(peak_memory_mib, pids))


def _requests(operation: str) -> Callable[[Dataset, Namespace, Report], Figures]:
    def measure(dataset: Dataset, flags: Namespace, report: Report) -> Figures:
        dataset.run(dataset.job(operation, seconds=flags.secs / 4))
        reads = _disk_reads(dataset)
        with stopwatch(dataset.members) as elapsed:
            result = dataset.run(dataset.job(operation, seconds=flags.secs))
        report.count_failures(operation, result.failed, result.first_error)
        latency = summarize(itertools.chain(*result.latencies_us.values()))
        yield "per second", result.succeeded / result.seconds
        yield "CPU per operation, µs", elapsed.cpu_s / max(1, result.succeeded) * 1e6
        yield "read calls per operation", (_disk_reads(dataset) - reads) / max(1, result.succeeded)
        yield "p99, ms", latency.p99_ms
        yield "p99.9, ms", latency.p999_ms

    return measure


def _disk_reads(dataset: Dataset) -> int:
    return sum(map(read_calls, dataset.members.pids))


def _restart(number: signal.Signals) -> Callable[[Dataset, Namespace, Report], Figures]:
    def measure(dataset: Dataset, flags: Namespace, _: Report) -> Figures:
        member = dataset.members.all[-1]
        dataset.run(dataset.job("put", seconds=flags.secs / 4))
        dataset.settle()
        started = time.monotonic()
        member.stop(number)
        member.start()
        member.wait_for("readyz")
        yield "from the signal until ready, s", time.monotonic() - started
        yield "read until ready, MB", read_bytes(member.pid) / 1e6
        dataset.settle()
        yield "read until idle, MB", read_bytes(member.pid) / 1e6
        yield "CPU until idle, s", cpu_seconds([member.pid])

    return measure


def _speed(transfer: Transfer) -> Figures:
    yield "seconds", transfer.seconds
    yield "MB per second", transfer.mb_per_s
    yield "CPU per GB, s", transfer.cpu_s_per_gb


def _rebuild(dataset: Dataset, flags: Namespace, _: Report) -> Figures:
    yield "cp and sync, MB per second", dataset.copy_mb_per_s()
    dataset.settle()
    # A single member has no replica to recover from.
    yield from _speed(dataset.rebuild() if flags.nodes > 1 else dataset.replace())
    yield "highest memory, MiB", peak_memory_mib(dataset.members.all[-1].pid)
    dataset.connect()


def _scale_out(dataset: Dataset, _flags: Namespace, _: Report) -> Figures:
    dataset.settle()
    yield from _speed(dataset.scale_out())
    with stopwatch(dataset.members) as elapsed:
        dataset.settle()
    yield "until idle afterwards, s", elapsed.seconds


def _list(dataset: Dataset, _flags: Namespace, _: Report) -> Figures:
    command = dataset.first.dynamoctl("keys", f"--bucket={BUCKET}")
    with stopwatch(dataset.members) as elapsed, subprocess.Popen(command, stdout=subprocess.PIPE) as listing:
        keys = sum(1 for _ in listing.stdout or ())
    if keys != dataset.records:
        raise BenchError(f"the listing has {keys} keys instead of {dataset.records}")
    yield "keys per second", keys / elapsed.seconds
    yield "CPU per key, µs", elapsed.cpu_s / keys * 1e6


def _expire(dataset: Dataset, flags: Namespace, _: Report) -> Figures:
    count = int(dataset.records * EXPIRING_SHARE)
    members = dataset.members.all
    removals = sum(member.metric("dynamo_gc_removed_total") for member in members) + count
    dataset.set_bucket(f"--ttl={flags.ttl_secs}s")
    insert(dataset.program, flags, dataset.records, count)
    expires_at = time.monotonic() + flags.ttl_secs
    dataset.set_bucket("--ttl=never")

    def remaining() -> float:
        return removals - sum(member.metric("dynamo_gc_removed_total") for member in members)

    pending = remaining()
    with stopwatch(dataset.members) as elapsed:
        wait_until("the expired records are removed", lambda: remaining() <= 0, OPERATION_TIMEOUT_S, PROGRESS_POLL_S)
    yield "records", count
    yield "from the last expiry until all are removed, s", time.monotonic() - expires_at
    yield "CPU per record, µs", elapsed.cpu_s / pending * 1e6 if pending > 0 else None


def _back_up_and_restore(dataset: Dataset, flags: Namespace, report: Report) -> Figures:
    destination = dataset.directory / "backups"
    backup = dataset.back_up(destination)
    yield "backup, s", backup.seconds
    yield "backup, MB per second", backup.mb_per_s
    yield "unchanged backup, s", dataset.back_up(destination).seconds
    dataset.members.create(flags.nodes, flags.partitions)
    with stopwatch(dataset.members) as elapsed:
        dataset.first.control("backup", "restore", f"{destination}/latest")
    yield "restore, s", elapsed.seconds
    yield "restore, MB per second", backup.megabytes / elapsed.seconds
    yield "highest memory, MiB", max(map(peak_memory_mib, dataset.members.pids))
    dataset.connect()
    result = dataset.run(dataset.job("get", seconds=flags.secs / 10))
    report.count_failures("gets after the restore", result.failed, result.first_error)


STEPS = {
    "get": _requests("get"),
    "put": _requests("put"),
    "restart": _restart(signal.SIGTERM),
    "crash": _restart(signal.SIGKILL),
    "list": _list,
    "rebuild": _rebuild,
    "expire": _expire,
    "scale-out": _scale_out,
    "backup": _back_up_and_restore,
}
