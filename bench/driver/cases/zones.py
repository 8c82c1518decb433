"""Bytes that cross zones per operation, with and without the client's zone."""

import time
from argparse import Namespace
from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from functools import partial
from itertools import product

from ..cluster import start_cluster
from ..load import Job, start_program
from ..process import BenchError, output_of
from ..report import Report
from ..traffic import SS_COMMAND, Traffic, parse_flows, per_operation, traffic_between

ATTEMPTS = 5


def run(flags: Namespace, report: Report) -> None:
    """Measures a client that counts as part of the first zone, whether or not DYNAMO_ZONE is set."""
    with start_cluster(flags.nodes) as cluster:
        node_zones, client_zone = {node.pid: node.zone for node in cluster.nodes}, cluster.nodes[0].zone
        _, idle, idle_s = _measure(partial(time.sleep, flags.idle_secs), node_zones, None)
        report.record("idle", seconds=idle_s, **asdict(idle))

        report.table(
            f"Bytes per operation, with values of {flags.value_bytes:,} bytes and the client in {client_zone}",
            *("client", "DYNAMO_ZONE", "operation", "across zones: client and nodes", "across zones: between nodes"),
            *("across zones: total", "within zones", "failed"),
        )
        for language, has_zone in product(flags.languages, (False, True)):
            env = {**cluster.client_env, **({"DYNAMO_ZONE": client_zone} if has_zone else {})}
            with start_program(language, env) as program:
                zones = {**node_zones, program.pid: client_zone}
                for operation in flags.operations:
                    bucket = f"{language}-{operation.replace('_', '-')}-{int(has_zone)}"
                    job = Job(bucket, [operation], flags.keys, flags.value_bytes, flags.concurrency)
                    program.create_keys(job)
                    program.saturate(job, 0)
                    load = partial(program.run, replace(job, count=flags.count))
                    result, total, seconds = _measure(load, zones, program.pid)
                    each = per_operation(total, idle, seconds / idle_s, flags.count)
                    report.record(
                        "bytes",
                        client=language,
                        has_zone=has_zone,
                        operation=operation,
                        failed=result.failed,
                        **asdict(each),
                    )
                    across = each.client_across_zones, each.nodes_across_zones
                    report.row(
                        *(language, "set" if has_zone else "unset", operation),
                        *map(round, (*across, sum(across), each.within_zones)),
                        result.failed,
                    )
                    report.count_failures(language, result.failed, result.first_error)


def _measure[T](action: Callable[[], T], zones: Mapping[int, str], client: int | None) -> tuple[T, Traffic, float]:
    """Returns the action's result, traffic and duration. Repeats the action if a connection closes during it."""
    for _ in range(ATTEMPTS):
        before, start = parse_flows(output_of(*SS_COMMAND), zones), time.monotonic()
        result = action()
        after, end = parse_flows(output_of(*SS_COMMAND), zones), time.monotonic()
        if client and not any(flow.sender == client for flow in after):
            raise BenchError("ss shows no connection of the load program")
        if traffic := traffic_between(before, after, zones, client):
            return result, traffic, end - start
    raise BenchError(f"cannot count the traffic, because connections closed during each of {ATTEMPTS} attempts")
