"""A temporary Cassandra cluster of three nodes that sync every write."""

from __future__ import annotations

import os
import signal
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from .load import script_of
from .process import BenchError, Child, output_of, spawn
from .servers import MEMBERS, Servers, free_ports, peer_servers

PEERS = Path(script_of("peers")).parent
LOG_TIMEOUT_S = 180


@contextmanager
def start_cassandra(directory: Path) -> Iterator[Servers]:
    """Installs Cassandra if necessary, and starts one node at a time, as Cassandra requires."""
    libraries = Path(output_of(str(PEERS / "install"), "cassandra").strip(), "lib")
    storage_port, cql_port = free_ports(2)
    hosts = [f"127.0.0.{index + 1}" for index in range(MEMBERS)]
    template = (PEERS / "cassandra.yaml").read_text()
    settings = {"storage_port": storage_port, "cql_port": cql_port, "commitlog_sync": "commitlog_sync: batch"}
    with ExitStack() as stack:
        nodes = []
        for host in hosts:
            data = directory / host
            data.mkdir()
            configuration = data / "cassandra.yaml"
            configuration.write_text(template.format(host=host, folder=data, **settings))
            command = [
                *("java", f"@{PEERS}/cassandra.options", f"-javaagent:{next(libraries.glob('jamm-*.jar'))}"),
                f"-Dlogback.configurationFile={PEERS}/logback.xml",
                *(f"-Dcassandra.config={configuration.as_uri()}", f"-Dcassandra.storagedir={data}"),
                *("-cp", f"{libraries}/*", "org.apache.cassandra.service.CassandraDaemon"),
            ]
            node = stack.enter_context(spawn(f"Cassandra at {host}", command, os.environ, merge_stderr=True))
            # A graceful stop would flush data that is about to be deleted.
            stack.callback(os.kill, node.pid, signal.SIGKILL)
            _wait_for_log(node, "Startup complete")
            nodes.append(node)
        yield peer_servers("cassandra", [node.pid for node in nodes], [f"{host}:{cql_port}" for host in hosts])


def _wait_for_log(node: Child, text: str) -> None:
    lines = deque([""], maxlen=20)
    try:
        while text not in lines[-1]:
            lines.append(node.read_line(LOG_TIMEOUT_S))
    except BenchError as error:
        raise BenchError("\n".join([f"{error} before it logged {text!r}:", *lines])) from None
