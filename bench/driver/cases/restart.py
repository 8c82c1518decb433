"""Memory use, and the time from SIGKILL of a server to its first quorum read."""

from argparse import Namespace
from contextlib import ExitStack

from ..report import Report
from ..testbed import Testbed
from ..usage import memory_mib


def run(flags: Namespace, report: Report) -> None:
    """Restarts one server of each system per round."""
    with ExitStack() as stack:
        beds = [Testbed(name, flags, stack) for name in flags.systems]
        for bed in beds:
            with bed.running():
                for workload in flags.operations:
                    bed.warm_up(workload, report)
        memory = [[memory_mib(bed.servers.pids[index]) for bed in beds] for index in range(flags.nodes)]
        report.table("Downtime, s", "round", *flags.systems)
        downtimes = []
        for index in range(flags.rounds):
            downtimes.append([bed.measure_downtime(index % flags.nodes) for bed in beds])
            report.row(index + 1, *downtimes[-1])
        report.comparison("Summary", flags.systems, {"downtime, s": downtimes, "PSS before the restarts, MiB": memory})
