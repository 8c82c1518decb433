"""A temporary etcd cluster of three members."""

import http.client
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

from .load import script_of
from .process import BenchError, output_of, spawn
from .servers import HOST, MEMBERS, Servers, free_ports, peer_servers

START_TIMEOUT_S = 60


def build() -> None:
    """Compiles the server."""
    output_of(script_of("peers"), "build-etcd")


def default_threads() -> int:
    """Returns the number of request threads that dynamo-local gives each of three nodes."""
    return max(1, len(os.sched_getaffinity(0)) // MEMBERS)


def version() -> str:
    """Returns the release of the server, such as 3.7.5."""
    return output_of(script_of("peers"), "etcd", "--version").splitlines()[0].split()[-1]


@contextmanager
def start_etcd(threads: int) -> Iterator[Servers]:
    """Starts the members, each with `threads` as GOMAXPROCS, and waits until they are healthy."""
    ports = free_ports(2 * MEMBERS)
    client_ports, peer_urls = ports[:MEMBERS], [f"http://{HOST}:{port}" for port in ports[MEMBERS:]]
    env = {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}
    env["GOMAXPROCS"] = str(threads)
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="etcd."))
        pids = []
        for index, port in enumerate(client_ports):
            flags = {
                "name": f"n{index}",
                "data-dir": f"{directory}/n{index}",
                "listen-client-urls": f"http://{HOST}:{port}",
                "advertise-client-urls": f"http://{HOST}:{port}",
                "listen-peer-urls": peer_urls[index],
                "initial-advertise-peer-urls": peer_urls[index],
                "initial-cluster": ",".join(f"n{member}={url}" for member, url in enumerate(peer_urls)),
                "log-level": "fatal",
                # etcd keeps every version until a compaction, and would exceed its default quota of 2 GB.
                "quota-backend-bytes": str(8 << 30),
            }
            command = [script_of("peers"), "etcd", *(f"--{flag}={value}" for flag, value in flags.items())]
            pids.append(stack.enter_context(spawn(f"etcd member {index}", command, env)).pid)
        deadline = time.monotonic() + START_TIMEOUT_S
        while not all(_is_healthy(port) for port in client_ports):
            if time.monotonic() > deadline:
                raise BenchError(f"etcd is not healthy after {START_TIMEOUT_S} s")
            time.sleep(0.1)
        yield peer_servers("etcd", pids, [f"{HOST}:{port}" for port in client_ports])


def _is_healthy(port: int) -> bool:
    try:
        with closing(http.client.HTTPConnection(HOST, port, timeout=5)) as connection:
            connection.request("GET", "/health")
            return connection.getresponse().status == http.client.OK
    except OSError, http.client.HTTPException:
        return False
