"""A temporary Cassandra cluster."""

import os
import re
import shutil
import signal
import time
from collections import deque
from contextlib import ExitStack, suppress
from pathlib import Path

from .cluster import Node
from .load import script_of
from .process import BenchError, Child, output_of, spawn
from .servers import free_ports, peer_servers
from .usage import cpu_seconds, disk_mib

PEERS = Path(script_of("peers")).parent
LOG_TIMEOUT_S = 180
STREAMING_TIMEOUT_S = 3600
FAILURE_DETECTION_S = 25
SYSTEM_JDKS = Path("/usr/lib/jvm")


class Cassandra:
    """Nodes that run until `stack` is closed. Cassandra is installed if necessary."""

    def __init__(self, directory: Path, stack: ExitStack, size: int, *, is_synced: bool) -> None:
        self._directory = directory
        self._java = _find_java_17()
        self._libraries = Path(output_of(str(PEERS / "install"), "cassandra").strip(), "lib")
        storage_port, cql_port = free_ports(2)
        sync = "commitlog_sync: batch" if is_synced else "commitlog_sync: periodic\ncommitlog_sync_period: 10s"
        self._settings = {"storage_port": storage_port, "cql_port": cql_port, "commitlog_sync": sync}
        self._cleanups = {f"127.0.0.{index + 1}": stack.enter_context(ExitStack()) for index in range(size)}
        # One node at a time, as Cassandra requires.
        self.nodes = [Node(host, "", f"{host}:{cql_port}", self._start(host)) for host in self._cleanups]
        self.pids = [node.pid for node in self.nodes]
        self.client_env = peer_servers("cassandra", self.pids, [node.endpoint for node in self.nodes]).client_env

    def apply(self, action: str, node: Node) -> None:
        """Kills, starts, pauses or resumes a node, like `Cluster.apply`."""
        index = self.nodes.index(node)
        if action == "kill":
            self._cleanups[node.name].close()
        elif action == "start":
            self.pids[index] = self._start(node.name)
        else:
            os.kill(self.pids[index], {"pause": signal.SIGSTOP, "resume": signal.SIGCONT}[action])

    def replace_last(self) -> tuple[float, float, float]:
        """Kills the last node, and replaces it with an empty one.

        Returns the megabytes, seconds and CPU seconds of the streaming, without the start of the JVM.
        """
        host = self.nodes[-1].name
        self._cleanups[host].close()
        shutil.rmtree(self._directory / host)
        # A replacement is refused until the other nodes have marked the old one as down.
        time.sleep(FAILURE_DETECTION_S)
        node = self._spawn(host, f"-Dcassandra.replace_address_first_boot={host}")
        self.pids[-1] = node.pid
        _wait_for_log(node, "Executing streaming plan")
        started, cpu_s = time.monotonic(), cpu_seconds(self.pids)
        _wait_for_log(node, "All sessions completed", STREAMING_TIMEOUT_S)
        seconds, cpu_s = time.monotonic() - started, cpu_seconds(self.pids) - cpu_s
        megabytes = disk_mib(self._directory / host / "data" / "kvbench") * 2**20 / 1e6
        _wait_for_log(node, "Startup complete")
        return megabytes, seconds, cpu_s

    def _start(self, host: str) -> int:
        node = self._spawn(host)
        _wait_for_log(node, "Startup complete")
        return node.pid

    def _spawn(self, host: str, *options: str) -> Child:
        data, libraries, stack = self._directory / host, self._libraries, self._cleanups[host]
        data.mkdir(exist_ok=True)
        configuration = data / "cassandra.yaml"
        template = (PEERS / "cassandra.yaml").read_text()
        configuration.write_text(template.format(host=host, folder=data, **self._settings))
        command = [
            *(self._java, f"@{PEERS}/cassandra.options", f"-javaagent:{next(libraries.glob('jamm-*.jar'))}"),
            f"-Dlogback.configurationFile={PEERS}/logback.xml",
            *(f"-Dcassandra.config={configuration.as_uri()}", f"-Dcassandra.storagedir={data}"),
            *options,
            *("-cp", f"{libraries}/*", "org.apache.cassandra.service.CassandraDaemon"),
        ]
        node = stack.enter_context(spawn(f"Cassandra at {host}", command, os.environ, merge_stderr=True))
        # A graceful stop would flush data that is about to be deleted.
        stack.callback(os.kill, node.pid, signal.SIGKILL)
        return node


def _find_java_17() -> str:
    """Returns the `java` binary of a JDK 17, because Cassandra 5.0 does not start on later releases."""
    if home := os.environ.get("CASSANDRA_JAVA_HOME"):
        homes, problem = [Path(home)], f"CASSANDRA_JAVA_HOME ({home}) is not a JDK 17"
    else:
        homes, problem = sorted(SYSTEM_JDKS.glob("*")), f"there is none in PATH or {SYSTEM_JDKS}"
        if default := shutil.which("java"):
            homes.insert(0, Path(default).resolve().parent.parent)
    for candidate in homes:
        java = candidate / "bin" / "java"
        with suppress(OSError):
            if java.is_file() and re.search(r'(?m)^JAVA_VERSION="17\b', (candidate / "release").read_text()):
                return str(java)
    raise BenchError(
        f"cannot start Cassandra 5.0: it needs a JDK 17, but {problem}; install one (on Debian 12: "
        "`apt-get install openjdk-17-jre-headless`), or set CASSANDRA_JAVA_HOME to its directory"
    )


def _wait_for_log(node: Child, text: str, timeout_s: float = LOG_TIMEOUT_S) -> None:
    lines = deque([""], maxlen=20)
    try:
        while text not in lines[-1]:
            lines.append(node.read_line(timeout_s))
    except BenchError as error:
        raise BenchError("\n".join([f"{error} before it logged {text!r}:", *lines])) from None
