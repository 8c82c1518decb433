"""Stalls the disk syncs of an unmodified node, by preloading stall.c."""

from __future__ import annotations

import os
import time
from pathlib import Path

from .process import output_of


class Disks:
    """The disks of the nodes that are started with `env`."""

    def __init__(self, directory: Path) -> None:
        library, source = directory / "stall.so", Path(__file__).with_name("stall.c")
        output_of(os.environ.get("CC", "cc"), "-O2", "-shared", "-fPIC", "-o", str(library), str(source), "-ldl")
        self.env = {"LD_PRELOAD": str(library), "STALL_DIRECTORY": str(directory)}
        self._directory = directory

    def stall(self, member: str, seconds: float) -> int:
        """Blocks the member's syncs for `seconds`. Returns the number of syncs that were blocked."""
        marker = self._directory / member
        try:
            marker.touch()
            time.sleep(seconds)
            return marker.stat().st_size
        finally:
            marker.unlink(missing_ok=True)
