"""The background operations that the case `rebuild` measures."""

import shutil
import signal
import time
from argparse import Namespace
from collections.abc import Callable

from .dataset import PROGRESS_POLL_S, Dataset, Transfer, insert, stopwatch
from .members import OPERATION_TIMEOUT_S, START_TIMEOUT_S, wait_until
from .regions import link
from .testbed import BUCKET

# Performs the measured part of the work.
Work = Callable[[], Transfer]
# The share of the records that a stopped member misses.
HINTED_SHARE = 0.25
# Selects about a tenth of the keys, which end in a hash of 20 digits.
RESTORED_PREFIX = "user00"
REGION_BYTES = "dynamo_region_pulled_bytes_total"
REGION_POLL_S = 1


def _replace(dataset: Dataset, _: Namespace) -> Work:
    return dataset.replace


def _back_up(dataset: Dataset, _: Namespace) -> Work:
    destination = dataset.directory / "backups"
    shutil.rmtree(destination, ignore_errors=True)
    return lambda: dataset.back_up(destination)


def _restore_bucket(dataset: Dataset, flags: Namespace) -> Work:
    source = dataset.directory / "restored"
    if not source.exists():
        dataset.back_up(source)
    selection = [f"--only={BUCKET}", f"--prefix={RESTORED_PREFIX}", f"--into=copy-{time.monotonic_ns()}"]

    def work() -> Transfer:
        with stopwatch(dataset.members) as elapsed:
            summary = dataset.first.control("backup", "restore", f"{source}/latest", *selection)
        return Transfer(summary["restored"] * flags.value_bytes / 1e6, elapsed.seconds, elapsed.cpu_s)

    return work


def _deliver_hints(dataset: Dataset, flags: Namespace) -> Work:
    *holders, owner = dataset.members.all
    for holder in holders:
        holder.control("tasks", "pause", "hints")
    owner.stop(signal.SIGTERM)
    insert(dataset.program, flags, 0, int(dataset.records * HINTED_SHARE))
    owner.start()
    owner.wait_for("readyz")

    def pending_bytes() -> float:
        return sum(holder.metric("dynamo_hints_bytes") for holder in holders)

    wait_until("the hints are counted", lambda: pending_bytes() > 0, START_TIMEOUT_S)
    megabytes = pending_bytes() / 1e6

    def work() -> Transfer:
        with stopwatch(dataset.members) as elapsed:
            for holder in holders:
                holder.control("tasks", "resume", "hints")
            wait_until("the hints are delivered", lambda: pending_bytes() == 0, OPERATION_TIMEOUT_S, PROGRESS_POLL_S)
        return Transfer(megabytes, elapsed.seconds, elapsed.cpu_s)

    return work


def _add_region(dataset: Dataset, flags: Namespace) -> Work:
    # The name of a removed region cannot be reused at once.
    name, credentials = f"new-{time.monotonic_ns()}", dataset.directory / "credentials"
    region = dataset.create_empty_cluster(name)

    def has_all_data() -> bool:
        regions = region.all[0].status()["regions"]
        return bool(regions and regions["links"] and not regions["rejects_reads"])

    def work() -> Transfer:
        link({"first": dataset.members, name: region}, credentials)
        wait_until("the copy starts", lambda: region.metric(REGION_BYTES) > 0, START_TIMEOUT_S)
        with stopwatch(dataset.members, region) as elapsed:
            wait_until("the new region serves reads", has_all_data, OPERATION_TIMEOUT_S, REGION_POLL_S)
        link({"first": dataset.members}, credentials)
        region.delete()
        return Transfer(dataset.records * flags.value_bytes / 1e6, elapsed.seconds, elapsed.cpu_s)

    return work


# Each function does the unmeasured preparation, and returns the work.
KINDS: dict[str, Callable[[Dataset, Namespace], Work]] = {
    "replace": _replace,
    "backup": _back_up,
    "bucket-restore": _restore_bucket,
    "hints": _deliver_hints,
    "region": _add_region,
}
