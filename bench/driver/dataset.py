"""A large data set, and the transfers that move it between Dynamo members."""

import signal
import sys
import tempfile
import time
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from .cost import wait_until_quiet
from .load import LoadProgram, Result, start_program
from .members import OPERATION_TIMEOUT_S, Member, Members, MemoryLimit, wait_until
from .process import BenchError, output_of
from .regions import create_security_dir
from .testbed import BUCKET, QUIET_CORES, YcsbJob
from .usage import cpu_seconds, disk_mib

BATCH_RECORDS = 100
BATCHES_IN_FLIGHT = 8
BATCHES_PER_JOB = 1000
SETTLE_CHECKS = 1000
COPY_BYTES_MAX = 2 << 30
PROGRESS_POLL_S = 0.2
# The defaults would only add waiting time.
SHORT_DELAYS = "background: {recoveryDelayMs: 500, gcGraceMs: 5000, gcIntervalMs: 5000}"


@dataclass(frozen=True)
class Transfer:
    """The size and cost of a copy of data."""

    megabytes: float
    seconds: float
    cpu_s: float

    @property
    def mb_per_s(self) -> float:
        """The average speed."""
        return self.megabytes / self.seconds

    @property
    def cpu_s_per_gb(self) -> float:
        """The CPU time of all servers per gigabyte."""
        return self.cpu_s / self.megabytes * 1e3


def insert(program: LoadProgram, flags: Namespace, first: int, count: int) -> None:
    """Writes the records from the number `first` on, in whole batches."""
    job = YcsbJob(BUCKET, ["insert_batch"], count, flags.value_bytes, BATCHES_IN_FLIGHT)
    end = -(-(first + count) // BATCH_RECORDS)
    for batch in range(-(-first // BATCH_RECORDS), end, BATCHES_PER_JOB):
        result = program.run(replace(job, first=batch, count=min(BATCHES_PER_JOB, end - batch)))
        if result.failed:
            raise BenchError(f"cannot load the records: {result.first_error}")


class Dataset:
    """A cluster for `records` records, and its load program. Both run until `stack` is closed."""

    def __init__(self, flags: Namespace, records: int, stack: ExitStack, is_region: bool = False) -> None:
        print(f"starting a cluster for {records:,} records", file=sys.stderr)
        self.records, self._flags = records, flags
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dynamo.")))
        self._stack, self._is_region = stack, is_region
        self.members = self.create_empty_cluster("first")
        self.set_bucket()
        self._client = stack.enter_context(ExitStack())
        self.connect()

    @property
    def first(self) -> Member:
        """The member that receives the driver's commands."""
        return self.members.all[0]

    def create_empty_cluster(self, name: str) -> Members:
        """Starts a cluster of the data set's size and settings, in the subdirectory `name`."""
        flags, directory = self._flags, self.directory / name
        directory.mkdir()
        config = directory / "node.yaml"
        config.write_text(SHORT_DELAYS)
        limit = MemoryLimit(flags.cgroup, flags.memory_mib) if flags.cgroup else None
        security_dir = create_security_dir(directory) if self._is_region else None
        members = Members(directory, [f"--config={config}"], limit, security_dir)
        self._stack.callback(members.delete)
        members.create(flags.nodes, flags.partitions)
        return members

    def connect(self) -> None:
        """Starts a new load program, for the current members."""
        self._client.close()
        endpoints = ",".join(member.addresses["client"] for member in self.members.all)
        env = {"DYNAMO_ENDPOINT": endpoints, "KVBENCH_CONFLICT": "lww"}
        self.program = self._client.enter_context(start_program("kvbench", env))

    def set_bucket(self, *options: str) -> None:
        """Sets the bucket's policy."""
        self.first.control("bucket", "set", BUCKET, "--conflict=lww", *options)

    def job(self, *operations: str, seconds: float) -> YcsbJob:
        """Returns a job on uniformly distributed keys, which differ from those of earlier jobs."""
        flags = self._flags
        job = YcsbJob(BUCKET, operations, self.records, flags.value_bytes, flags.concurrency)
        return replace(job, seconds=seconds, first=time.monotonic_ns(), is_uniform=True)

    def run(self, job: YcsbJob) -> Result:
        """Runs a job to completion."""
        self.program.start(job)
        return self.program.finish(job, job.seconds)

    def settle(self) -> None:
        """Waits until compactions have finished."""
        pids = self.members.pids
        if not wait_until_quiet(pids, QUIET_CORES * len(pids), SETTLE_CHECKS, self._flags.settle_secs):
            raise BenchError("the members are still busy without load")

    def copy_mb_per_s(self) -> float:
        """Returns the speed of `cp` and `sync` of a stopped member's files, or of the largest 2 GiB of them."""
        member, files, total = self.members.all[-1], [], 0
        member.stop(signal.SIGTERM)
        for size, path in sorted((path.stat().st_size, path) for path in member.directory.glob("data/*"))[::-1]:
            if total < COPY_BYTES_MAX and path.is_file():
                files.append(str(path))
                total += size
        with tempfile.TemporaryDirectory(dir=self.directory) as copy:
            output_of("sync", "-f", copy)
            started = time.monotonic()
            output_of("cp", "--reflink=never", *files, copy)
            output_of("sync", "-f", copy)
            seconds = time.monotonic() - started
        member.start()
        member.wait_for("readyz")
        return total / 1e6 / seconds

    def rebuild(self) -> Transfer:
        """Deletes a member's disk, and waits until the member has recovered all partitions."""
        member = self.members.all[-1]
        member.wipe()
        member.start()
        self.members.join(member)

        def is_recovered() -> bool:
            return member.metric("dynamo_pulled_bytes_total") > 0 and member.metric("dynamo_partitions_suspect") == 0

        return self._transfer(member, lambda: wait_until("it has recovered", is_recovered, *_POLLING))

    def replace(self) -> Transfer:
        """Replaces the last member with an empty node."""
        old, new = self.members.all[-1], self.members.add(self.members.all[-1].zone)
        transfer = self._transfer(new, lambda: self._commit(new, f"--replace={old.name}={new.name}"))
        self.members.remove(old)
        return transfer

    def scale_out(self) -> Transfer:
        """Adds a member to the first zone, which then shares that zone's data."""
        new = self.members.add(self.first.zone)
        return self._transfer(new, lambda: self._commit(new, f"--add={new.name}"))

    def back_up(self, destination: Path) -> Transfer:
        """Creates a backup, and fails if it is incomplete. The returned size includes earlier backups."""
        with stopwatch(self.members) as elapsed:
            summary = self.first.control("backup", "create", str(destination))
        if not summary["complete"]:
            raise BenchError(f"the backup is incomplete: {summary}")
        return Transfer(disk_mib(destination) * 2**20 / 1e6, elapsed.seconds, elapsed.cpu_s)

    def _commit(self, new: Member, change: str) -> None:
        # The first member exits if it is the one that is replaced.
        self.first.control(f"--admin={new.addresses['admin']}", "change", "commit", change, "--yes", "--wait")

    def _transfer(self, receiver: Member, run: Callable[[], None]) -> Transfer:
        with stopwatch(self.members) as elapsed:
            run()
        return Transfer(receiver.metric("dynamo_pulled_bytes_total") / 1e6, elapsed.seconds, elapsed.cpu_s)


_POLLING = (OPERATION_TIMEOUT_S, PROGRESS_POLL_S)


@dataclass
class Elapsed:
    """The duration of a block, and the members' CPU time in it."""

    seconds: float = 0
    cpu_s: float = 0


@contextmanager
def stopwatch(*clusters: Members) -> Iterator[Elapsed]:
    """Measures a block in which no member starts or stops. The result is set at the end of the block."""
    pids = [pid for members in clusters for pid in members.pids]
    elapsed, started, cpu_s = Elapsed(), time.monotonic(), cpu_seconds(pids)
    yield elapsed
    elapsed.seconds, elapsed.cpu_s = time.monotonic() - started, cpu_seconds(pids) - cpu_s
