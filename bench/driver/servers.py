"""The parts that all compared systems share."""

import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import islice

from .process import BenchError

MEMBERS = 3
HOST = "127.0.0.1"
# Below the ephemeral range, so that no outgoing connection takes a port before its server has started.
PORTS = range(23000, 24000)


@dataclass(frozen=True)
class Servers:
    """The servers' process ids, and the name and environment of their load program."""

    pids: Sequence[int]
    program: str
    client_env: Mapping[str, str]


def peer_servers(system: str, pids: Sequence[int], endpoints: Sequence[str]) -> Servers:
    """Describes servers for the load program in bench/peers."""
    return Servers(pids, "peers", {"PEER_SYSTEM": system, "PEER_ENDPOINTS": ",".join(endpoints)})


def free_ports(count: int) -> list[int]:
    """Returns ports on which no server listens."""
    ports = list(islice(filter(_is_free, PORTS), count))
    if len(ports) < count:
        raise BenchError(f"fewer than {count} ports are free from {PORTS[0]} to {PORTS[-1]}")
    return ports


def _is_free(port: int) -> bool:
    try:
        socket.create_server((HOST, port)).close()
    except OSError:
        return False
    return True
