"""Child processes that exchange lines of text with the driver."""

import os
import queue
import subprocess
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

STOP_TIMEOUT_S = 30


class BenchError(Exception):
    """An error that ends the benchmark."""


class Child:
    """A running process with pipes for its standard input and output."""

    def __init__(self, name: str, process: subprocess.Popen[str]) -> None:
        assert process.stdin
        assert process.stdout
        self.name, self.pid = name, process.pid
        self._input, self._output = process.stdin, process.stdout
        self._lines: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        threading.Thread(target=self._read_output, daemon=True).start()

    def _read_output(self) -> None:
        with self._output:
            for line in self._output:
                self._lines.put(line.rstrip("\n"))
        self._lines.put(None)

    def write_line(self, line: str) -> None:
        """Sends a line to the process."""
        try:
            print(line, file=self._input, flush=True)
        except BrokenPipeError:
            raise BenchError(f"{self.name} has exited") from None

    def read_line(self, timeout_s: float) -> str:
        """Returns the next line of output."""
        try:
            line = self._lines.get(timeout=timeout_s)
        except queue.Empty:
            raise BenchError(f"{self.name} printed nothing for {timeout_s:.0f} s") from None
        if line is None:
            raise BenchError(f"{self.name} has exited")
        return line


@contextmanager
def spawn(name: str, command: Sequence[str], env: Mapping[str, str], *, merge_stderr: bool = False) -> Iterator[Child]:
    """Starts a process, and terminates it at the end of the block."""
    stderr = subprocess.STDOUT if merge_stderr else None
    try:
        process = subprocess.Popen(
            command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr, text=True
        )
    except OSError as error:
        raise BenchError(f"cannot start {name}: {error}") from None
    try:
        yield Child(name, process)
    finally:
        process.terminate()
        try:
            process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        if process.stdin:
            with suppress(BrokenPipeError):
                process.stdin.close()


def output_of(*command: str, env: Mapping[str, str] | None = None) -> str:
    """Runs a command to completion, and returns its standard output."""
    try:
        return subprocess.run(
            command, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, check=True
        ).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        raise BenchError(f"cannot run {command[0]}: {error}") from None


def environment_without_dynamo() -> dict[str, str]:
    """Omits the caller's `DYNAMO_` variables, which would configure nodes or point dynamoctl at another cluster."""
    return {name: value for name, value in os.environ.items() if not name.startswith("DYNAMO_")}
