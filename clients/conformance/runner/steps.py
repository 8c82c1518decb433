"""Runs the steps of a vector."""

import itertools
import time
from typing import Any

from .cluster import MockCluster
from .identities import cluster_name
from .program import HUNG_S, Program
from .script import BACKGROUND_S, Mismatch, Script, WarmUpScript, find_difference

POLL_INTERVAL_S = 0.01


def run_vector(
    vector: dict[str, Any], program: Program, has_background_probes: bool, allows_endpoint_streams: bool
) -> None:
    """Raises Mismatch if the client deviates from the vector."""
    with MockCluster(vector, allows_endpoint_streams) as cluster:
        open_client(cluster, program)
        for number, step in enumerate(vector["steps"], 1):
            label = f"step {number}"
            match step:
                case {"wait_ms": wait_ms}:
                    time.sleep(wait_ms / 1000)
                case {"forget": reaction}:
                    cluster.nat.forget(reaction)
                case {"stop": name}:
                    cluster.stop(name)
                case {"ring": ring}:
                    cluster.ring.spec = ring
                case {"leads_to": _}:
                    cluster.identities.change(step)
                case {"status": status}:
                    check_status(label, status, cluster, program)
                case {"release": name}:
                    cluster.ring.members[name].streams[-1].release()
                case {"reopen": True}:
                    open_client(cluster, program)
                case {"warm_up": _}:
                    warm_up(label, step, cluster, program)
                case {"counts": counts}:
                    wait_for_counts(label, counts, cluster, program)
                case _:
                    run_calls(label, step, cluster, program, has_background_probes)
            raise_first(label, cluster.mismatches)


def raise_first(label: str, mismatches: list[str]) -> None:
    if mismatches:
        raise Mismatch(f"{label}: {mismatches[0]}")


def open_client(cluster: MockCluster, program: Program) -> None:
    answer = program.call({"call": "open", "endpoint": cluster.endpoint} | cluster.options)
    if "error" in answer:
        raise Mismatch(f"open: {answer}")


def read_status(program: Program) -> dict[str, Any]:
    status = program.call({"call": "status"})
    return status | {"cluster": cluster_name(status["cluster"])}


def check_status(label: str, expected: dict[str, Any], cluster: MockCluster, program: Program) -> None:
    if difference := find_difference(expected, read_status(program), Script({}, cluster)):
        raise Mismatch(f"{label}: the status's {difference}")


def warm_up(label: str, step: dict[str, Any], cluster: MockCluster, program: Program) -> None:
    """Reads one key after another until the client's background work has reached the goal."""
    goal, limit_s = step["warm_up"], step.get("within_ms", BACKGROUND_S * 1000) / 1000
    deadline = 0.0
    unreached = set(goal.get("reaches", []))
    for number in itertools.count():
        script = cluster.script = WarmUpScript(cluster, step.get("members_reply", False))
        answer = program.call({"call": "get", "key": f"warm-up-{number}"})
        # A program's first call loads its gRPC library, which takes a JVM many seconds on a busy machine.
        deadline = deadline or time.monotonic() + limit_s
        raise_first(label, cluster.mismatches + script.mismatches)
        if "error" in answer:
            raise Mismatch(f"{label}: {answer}")
        route = [cluster.node_names.name_of(node) for node in script.recipients]
        unreached -= set(route)
        expected = {name: value for name, value in goal.items() if name != "reaches"}
        status = read_status(program) if "status" in goal else {}
        problem = find_difference(expected, cluster.ring.counts() | {"route": route, "status": status}, script)
        if not problem and not unreached:
            return
        if time.monotonic() > deadline:
            raise Mismatch(f"{label}: after {limit_s:g} s, {problem or f'no request went to {sorted(unreached)}'}")
        time.sleep(POLL_INTERVAL_S)


def wait_for_counts(label: str, counts: dict[str, Any], cluster: MockCluster, program: Program) -> None:
    """Waits for the expected numbers of background events, without causing a request."""
    script = cluster.script = Script({}, cluster)

    def observe() -> dict[str, Any]:
        return cluster.ring.counts() | {"status": read_status(program) if "status" in counts else {}}

    while difference := find_difference(counts, observe(), script):
        if script.elapsed_ms() > BACKGROUND_S * 1000:
            raise Mismatch(f"{label}: {difference}")
        time.sleep(POLL_INTERVAL_S)
    raise_first(label, script.mismatches)


def run_calls(
    label: str, step: dict[str, Any], cluster: MockCluster, program: Program, has_background_probes: bool
) -> None:
    """Makes a step's call as often as the step prescribes, and checks the totals."""
    recipients = []
    for _ in range(step.get("times", 1)):
        recipients += run_call(label, step, cluster, program)
    if not step.get("at_least", 0) <= len(recipients) <= step.get("at_most", len(recipients)):
        raise Mismatch(f"{label}: {len(recipients)} requests are outside the expected range")
    # The node is used again only when a probe has completed.
    probe_deadline = time.monotonic() + HUNG_S
    for name in step.get("reaches", []):
        while cluster.node_names.get(name) not in recipients:
            is_probed = has_background_probes and step.get("after_probe")
            if not is_probed or time.monotonic() > probe_deadline:
                raise Mismatch(f"{label}: no request went to node {name}")
            recipients += run_call(label, step, cluster, program)


def run_call(label: str, step: dict[str, Any], cluster: MockCluster, program: Program) -> list[str]:
    """Makes one call and checks it. Returns the node that received each request."""
    script = cluster.script = Script(step, cluster)
    answer = program.call(step["call"])
    elapsed_ms = script.elapsed_ms()
    raise_first(label, cluster.mismatches + script.mismatches)
    expected = step.get("answer", {})
    error = expected.get("error", {}) if isinstance(expected, dict) else {}
    if "node" in error:
        expected = expected | {"error": error | {"node": cluster.node_names.get(error["node"])}}
    if "error" in answer and not error:
        raise Mismatch(f"{label}: {answer}")
    if difference := find_difference(expected, answer, script):
        raise Mismatch(f"{label}: the answer's {difference}; the whole answer is {answer}")
    if missing := script.count_missing():
        raise Mismatch(f"{label}: {missing} more requests were expected")
    if not all(ended.wait(HUNG_S) for ended in script.watches):
        raise Mismatch(f"{label}: a stream is still open after its watch was closed")
    minimum, maximum = step.get("took_ms", [0, elapsed_ms])
    if not minimum <= elapsed_ms <= maximum:
        raise Mismatch(f"{label}: the call took {elapsed_ms:.0f} ms, expected {minimum} to {maximum} ms")
    return script.recipients
