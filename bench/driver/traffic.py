"""The TCP payload that processes exchange on loopback, from the output of `ss`."""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass

SS_COMMAND = ("ss", "--tcp", "--info", "--numeric", "--processes", "--no-header", "--oneline", "state", "established")
SOCKET = re.compile(r"\d+\s+\d+\s+(\S+)\s+(\S+)\s+users:\(\(.*?pid=(\d+)")
BYTES_RECEIVED = re.compile(r"\bbytes_received:(\d+)")


@dataclass(frozen=True)
class Flow:
    """One direction of a connection between two processes."""

    sender: int
    receiver: int
    addresses: tuple[str, str]


@dataclass(frozen=True)
class Traffic:
    """Bytes in both directions."""

    client_across_zones: float
    nodes_across_zones: float
    within_zones: float


def parse_flows(ss_output: str, pids: Collection[int]) -> dict[Flow, int]:
    """Returns the bytes delivered so far by each flow whose ends both belong to `pids`."""
    sockets = {}
    for line in ss_output.splitlines():
        if (socket := SOCKET.match(line)) and int(socket[3]) in pids:
            # `ss` omits counters that are zero.
            received = BYTES_RECEIVED.search(line)
            sockets[_unmapped(socket[1]), _unmapped(socket[2])] = int(socket[3]), int(received[1]) if received else 0
    return {
        Flow(sockets[peer, local][0], pid, (peer, local)): count
        for (local, peer), (pid, count) in sockets.items()
        if (peer, local) in sockets
    }


def _unmapped(address: str) -> str:
    """Converts an IPv4-mapped address, which the JVM uses, to IPv4."""
    return re.sub(r"\[::ffff:(.*)\]", r"\1", address)


def traffic_between(
    before: Mapping[Flow, int], after: Mapping[Flow, int], zones: Mapping[int, str], client: int | None
) -> Traffic | None:
    """Classifies the bytes between two readings by zone. Returns `None` if a closed connection lost its counters."""
    if before.keys() - after.keys():
        return None
    with_client = between_nodes = within_zones = 0
    for flow, total in after.items():
        count = total - before.get(flow, 0)
        if zones[flow.sender] == zones[flow.receiver]:
            within_zones += count
        elif client in (flow.sender, flow.receiver):
            with_client += count
        else:
            between_nodes += count
    return Traffic(with_client, between_nodes, within_zones)


def per_operation(total: Traffic, idle: Traffic, idle_intervals: float, operations: int) -> Traffic:
    """Subtracts `idle_intervals` times the idle traffic, and divides by the number of operations."""
    return Traffic(
        (total.client_across_zones - idle.client_across_zones * idle_intervals) / operations,
        (total.nodes_across_zones - idle.nodes_across_zones * idle_intervals) / operations,
        (total.within_zones - idle.within_zones * idle_intervals) / operations,
    )
