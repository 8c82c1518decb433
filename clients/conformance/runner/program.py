"""The test program of the client under test."""

import json
import queue
import subprocess
import threading
from typing import Any

from .script import Mismatch

# A program that takes longer to answer a call, or to close a stream, is considered hung.
HUNG_S = 90


class Program:
    """The process that makes calls with the client under test."""

    def __init__(self, command: list[str]) -> None:
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._lines: queue.Queue[str] = queue.Queue()
        threading.Thread(target=self._read_lines, daemon=True).start()

    def _read_lines(self) -> None:
        assert self._process.stdout
        for line in self._process.stdout:
            self._lines.put(line)
        self._lines.put("")

    def call(self, call: dict[str, Any]) -> dict[str, Any]:
        assert self._process.stdin
        try:
            self._process.stdin.write(json.dumps(call) + "\n")
            self._process.stdin.flush()
            line = self._lines.get(timeout=HUNG_S)
        except queue.Empty:
            raise Mismatch(f"no answer after {HUNG_S} s to {call}") from None
        except BrokenPipeError:
            line = ""
        if not line:
            raise Mismatch(f"the program exited instead of answering {call}")
        answer = json.loads(line)
        assert isinstance(answer, dict)
        return answer

    def close(self) -> None:
        assert self._process.stdin
        try:
            self._process.stdin.close()
            self._process.wait(5)
        except BrokenPipeError, subprocess.TimeoutExpired:
            self._process.kill()
