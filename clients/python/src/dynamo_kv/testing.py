"""A real local cluster for tests. It starts in about a second, and stops when the test process exits.

>>> from dynamo_kv.testing import Ring
>>> with Ring(nodes=3) as ring:  # doctest: +SKIP
...     kv = ring.client()
...     ring.kill("node-1")
"""

import os
import queue
import re
import shlex
import shutil
import subprocess
import tempfile
import threading
import uuid
from types import TracebackType

from ._async_client import AsyncClient
from ._client import Client
from ._clock import monotonic

# A busy machine needs longer than the usual second.
START_S = 60.0
STOP_S = 30.0


class Ring:
    """A cluster run by ``dynamo-local``. The binary is taken from ``DYNAMO_LOCAL``, or else from ``PATH``.

    ``options`` are additional command-line options, such as ``--tls``.
    """

    endpoint: str
    """The nodes' addresses, in the format of ``DYNAMO_ENDPOINT``."""
    credentials: str | None = None
    """The credentials directory, with ``--tls``."""

    def __init__(self, nodes: int = 1, *options: str) -> None:
        binary = os.environ.get("DYNAMO_LOCAL") or "dynamo-local"
        if shutil.which(binary) is None:
            raise FileNotFoundError(f"{binary} not found: add it to PATH, or set DYNAMO_LOCAL to its path")
        command = shlex.join([binary, "--temporary", "--nodes", str(nodes), "--log-level", "error", *options])
        self._log = tempfile.TemporaryFile("w+")  # noqa: SIM115 - closed with the ring
        self._has_faults = False
        # The pipe closes however this process exits, and the shell then sends `quit` to stop the nodes.
        self._process = subprocess.Popen(
            ["sh", "-c", f"{{ cat; echo quit; }} | {command}"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._log,
            text=True,
            start_new_session=True,
        )
        self._lines: queue.Queue[str] = queue.Queue()
        threading.Thread(target=self._read, daemon=True).start()
        try:
            self.endpoint = self._wait_for(r"export DYNAMO_ENDPOINT=(\S+)", START_S)
            if "--tls" in options:
                self.credentials = self._wait_for(r"export DYNAMO_CREDENTIALS=(\S+)", START_S)
        except BaseException:
            self.stop()
            raise

    def client(self, bucket: str | None = None) -> Client:
        """Returns a client, by default for a new bucket."""
        return Client(bucket or new_bucket(), endpoint=self.endpoint, credentials=self.credentials)

    def async_client(self, bucket: str | None = None) -> AsyncClient:
        """Returns an asyncio client, by default for a new bucket."""
        return AsyncClient(bucket or new_bucket(), endpoint=self.endpoint, credentials=self.credentials)

    def kill(self, nodes: str = "all") -> None:
        """Kills nodes, like a crash. ``nodes`` is ``node-1``, ``zone-a`` or ``all``, here and below."""
        self._run_command("kill", nodes, f"killed {nodes}")

    def start(self, nodes: str = "all") -> None:
        """Starts stopped nodes, and waits until they serve requests."""
        self._run_command("start", nodes, f"{nodes} runs and serves")

    def pause(self, nodes: str) -> None:
        """Freezes nodes and waits until they have stopped. Their connections stay open."""
        self._run_command("pause", nodes, f"paused {nodes}")

    def resume(self, nodes: str) -> None:
        """Resumes frozen nodes."""
        self._run_command("resume", nodes, f"resumed {nodes}")

    def heal(self) -> None:
        """Resumes and restarts all nodes."""
        if self._has_faults:
            self.resume("all")
            self.start("all")
            self._has_faults = False

    def stop(self) -> None:
        """Stops all nodes and deletes their data."""
        assert self._process.stdin
        self._process.stdin.close()
        try:
            self._process.wait(STOP_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
        self._log.close()

    def __enter__(self) -> Ring:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    def _run_command(self, verb: str, nodes: str, confirmation: str) -> None:
        assert self._process.stdin
        self._has_faults = True
        self._process.stdin.write(f"{verb} {nodes}\n")
        self._process.stdin.flush()
        self._wait_for(f"^({re.escape(confirmation)})$", START_S)

    def _read(self) -> None:
        assert self._process.stdout
        for line in self._process.stdout:
            self._lines.put(line)
        self._lines.put("")

    def _wait_for(self, pattern: str, seconds: float) -> str:
        """Waits for a matching output line and returns the first group. On failure, the error includes the log."""
        end = monotonic() + seconds
        try:
            while line := self._lines.get(timeout=max(0.0, end - monotonic())):
                if match := re.search(pattern, line):
                    return match[1]
        except queue.Empty:
            pass
        self._log.seek(0)
        raise RuntimeError(f"dynamo-local did not print {pattern!r}; its log:\n{self._log.read()}")


def new_bucket() -> str:
    """Returns a unique bucket name."""
    return f"test-{uuid.uuid4().hex[:12]}"
