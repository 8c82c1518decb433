"""Three servers of the floor."""

import os
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

from .load import script_of
from .process import spawn
from .servers import HOST, MEMBERS, Servers, free_ports, peer_servers

START_TIMEOUT_S = 60


@contextmanager
def start_floor(directory: Path, env: Mapping[str, str] = os.environ) -> Iterator[Servers]:
    """Starts the servers, with their logs below `directory`. Each server reads from the next."""
    addresses = [f"{HOST}:{port}" for port in free_ports(MEMBERS)]
    with ExitStack() as stack:
        pids = []
        for index in range(MEMBERS):
            data = f"{directory}/node-{index + 1}/data"
            command = [script_of("floor"), "--data-dir", data, *addresses[index:], *addresses[:index]]
            server = stack.enter_context(spawn(f"floor server {index + 1}", command, env))
            server.read_line(START_TIMEOUT_S)
            pids.append(server.pid)
        yield peer_servers("floor", pids, addresses)
