"""A temporary Dynamo cluster, controlled through the console of dynamo-local."""

import os
import re
import shlex
import shutil
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from .process import BenchError, Child, environment_without_dynamo, spawn

CONSOLE_TIMEOUT_S = 120
ERROR_PREFIX = "dynamo-local: error: "
CONFIRMATIONS = {
    "kill": "killed {}",
    "stop": "stopped {}",
    "start": "{} runs and serves",
    "pause": "paused {}",
    "resume": "resumed {}",
}
# A row of the table that dynamo-local prints at startup: member, zone, three addresses and the process id.
NODE_ROW = re.compile(r"(node-\d+) +(\S+) +(\S+:\d+) +\S+:\d+ +\S+:\d+ +(\d+) ")
EXPORT = re.compile(r" +export (DYNAMO_\w+=.*)")


@dataclass(frozen=True)
class Node:
    """A member of the cluster. `pid` is that of its first process, and is stale after a restart."""

    name: str
    zone: str
    endpoint: str
    pid: int


class Cluster:
    """Nodes with default settings, in three zones."""

    def __init__(self, console: Child, size: int) -> None:
        self._console = console
        self.nodes: list[Node] = []
        while len(self.nodes) < size:
            if row := NODE_ROW.match(self._read_line()):
                self.nodes.append(Node(row[1], row[2], row[3], int(row[4])))
        self._ready_at = time.monotonic()
        self.pids = [node.pid for node in self.nodes]
        # The variables follow the table, and precede the example commands.
        exports: list[str] = []
        while (export := EXPORT.match(self._read_line())) or not exports:
            exports += shlex.split(export[1]) if export else []
        self.client_env = dict(each.split("=", 1) for each in exports)
        self.admin_env = environment_without_dynamo() | self.client_env

    def wait_for_age(self, seconds: float) -> None:
        """Sleeps until the cluster has been ready for `seconds`."""
        time.sleep(max(0, self._ready_at + seconds - time.monotonic()))

    def apply(self, action: str, node: Node) -> None:
        """Runs a console command of CONFIRMATIONS, and waits for its completion."""
        self._console.write_line(f"{action} {node.name}")
        while self._read_line() != CONFIRMATIONS[action].format(node.name):
            pass

    def _read_line(self) -> str:
        line = self._console.read_line(CONSOLE_TIMEOUT_S)
        if line.startswith((ERROR_PREFIX, "error: ")):
            raise BenchError(f"dynamo-local failed: {line.removeprefix(ERROR_PREFIX)}")
        return line


def configure_nodes(directory: Path, yaml: str) -> list[str]:
    """Writes a wrapper that runs dynamo-node with this configuration. Returns the flags for `start_cluster`."""
    config, wrapper = directory / "node.yaml", directory / "dynamo-node"
    config.write_text(yaml)
    wrapper.write_text(f'#!/bin/sh\nexec dynamo-node --config {shlex.quote(str(config))} "$@"\n')
    wrapper.chmod(0o755)
    return ["--programs", str(directory)]


@contextmanager
def start_cluster(size: int, env: Mapping[str, str] | None = None, *flags: str) -> Iterator[Cluster]:
    """Starts a cluster with the dynamo-local in PATH. The nodes inherit `env`."""
    if not shutil.which("dynamo-local"):
        raise BenchError("dynamo-local is not in PATH; `make bench` builds it")
    command = ["dynamo-local", "--temporary", "--nodes", str(size), "--log-level", "warn", *flags]
    with spawn("dynamo-local", command, {**os.environ, **(env or {})}, merge_stderr=True) as console:
        yield Cluster(console, size)
