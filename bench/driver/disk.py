"""Slows down the disks of unmodified nodes, by preloading disk.c."""

import os
import time
from pathlib import Path

from .process import BenchError, output_of


class Disks:
    """The disks of the nodes that are started with `env`."""

    def __init__(self, directory: Path) -> None:
        library, source = directory / "disk.so", Path(__file__).with_name("disk.c")
        # The dynamic linker would split such a path, and continue without the library.
        if {" ", ":"} & set(str(library)):
            raise BenchError(f"cannot preload {library}: the path contains a space or a colon; change TMPDIR")
        output_of(os.environ.get("CC", "cc"), "-O2", "-shared", "-fPIC", "-o", str(library), str(source), "-ldl")
        self.env = {"LD_PRELOAD": str(library), "STALL_DIRECTORY": str(directory)}
        self.volume_env = {**self.env, "VOLUME_MARKER": str(directory / "volume")}
        self._directory = directory

    def simulate_network_volume(self) -> None:
        """Permanently delays the reads and syncs of the nodes that were started with `volume_env`."""
        Path(self.volume_env["VOLUME_MARKER"]).touch()

    def stall(self, member: str, seconds: float) -> int:
        """Blocks the member's syncs for `seconds`. Returns the number of syncs that were blocked."""
        marker = self._directory / member
        try:
            marker.touch()
            time.sleep(seconds)
            return marker.stat().st_size
        finally:
            marker.unlink(missing_ok=True)
