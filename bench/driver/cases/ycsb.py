"""YCSB's workloads on a large data set, including flushes and compactions."""

from argparse import Namespace
from collections.abc import Mapping, Sequence
from contextlib import ExitStack

from ..process import BenchError
from ..report import Report
from ..testbed import Testbed

METRICS = {
    "server_us": "server CPU, µs",
    "per_second": "per second",
    "p50_ms": "p50, ms",
    "p99_ms": "p99, ms",
    "write_amplification": "write amplification",
    "disk_mib": "disk per server, MiB",
    "memory_mib": "PSS per server, MiB",
}


def is_valid(samples: Sequence[Mapping[str, float]], other_cores_max: float) -> bool:
    """Returns false if failures, which are cheap for the servers, or other processes distorted a round."""
    return all(each["failed"] * 1000 <= each["count"] and each["other_cores"] <= other_cores_max for each in samples)


def run(flags: Namespace, report: Report) -> None:
    """Measures the systems alternately."""
    invalid_workloads = []
    with ExitStack() as stack:
        beds = [Testbed(name, flags, stack) for name in flags.systems]
        for workload in flags.operations:
            for bed in beds:
                with bed.running():
                    bed.warm_up(workload, report)
            report.table(f"Workload {workload}", "round", "system", *METRICS.values(), "other load, cores", "failed")
            rounds = []
            for number in range(1, flags.rounds + 1):
                samples = [bed.measure(workload, report) for bed in beds]
                for system, sample in zip(flags.systems, samples, strict=True):
                    report.record("samples", round=number, workload=workload, system=system, **sample)
                    report.row(number, system, *(sample[name] for name in (*METRICS, "other_cores", "failed")))
                if is_valid(samples, flags.foreign_max):
                    rounds.append(samples)
            if len(beds) == 1:
                continue
            if rounds:
                pairs = {label: [(a[name], b[name]) for a, b in rounds] for name, label in METRICS.items()}
                report.comparison(f"Workload {workload}, {len(rounds)} valid rounds", flags.systems, pairs)
            else:
                invalid_workloads.append(workload)
    if invalid_workloads:
        raise BenchError(f"every round of {', '.join(invalid_workloads)} had failures or exceeded --foreign-max")
