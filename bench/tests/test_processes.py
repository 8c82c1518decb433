"""Tests of the CPU clock and the simulated disks, on real processes."""

import os
import sys
import tempfile
import unittest
from pathlib import Path

from driver.disk import Disks
from driver.process import BenchError, output_of, spawn
from driver.usage import cpu_seconds

TIMEOUT_S = 60
BURN_CPU_IN_A_THREAD = """
import threading, time
def burn():
    while time.thread_time() < 0.1: pass
print(flush=True)
input()
thread = threading.Thread(target=burn)
thread.start()
thread.join()
print(flush=True)
input()
"""
SYNC_ON_REQUEST = """
import os, tempfile
with tempfile.TemporaryFile() as file:
    while True:
        getattr(os, input())(file)
        print("synced", flush=True)
"""
# Calls preadv2 through ctypes, because portable builds of Python lack `os.RWF_NOWAIT`.
READ_A_TABLE = """
import ctypes, errno, os, tempfile, time
RWF_NOWAIT = 8
with tempfile.NamedTemporaryFile(suffix=".sst") as file:
    for call in (lambda: os.pread(file.fileno(), 1, 0), lambda: os.fdatasync(file)):
        started = time.monotonic()
        call()
        print(time.monotonic() - started)
    buffer = ctypes.create_string_buffer(1)
    iovec = (ctypes.c_size_t * 2)(ctypes.addressof(buffer), len(buffer))
    result = ctypes.CDLL(None, use_errno=True).preadv2(file.fileno(), iovec, 1, ctypes.c_long(0), RWF_NOWAIT)
    if (result, ctypes.get_errno()) == (-1, errno.EAGAIN):
        print("uncached")
"""


class ProcessTest(unittest.TestCase):
    def test_cpu_time_includes_threads_that_have_exited(self) -> None:
        with spawn("child", [sys.executable, "-c", BURN_CPU_IN_A_THREAD], os.environ) as child:
            child.read_line(TIMEOUT_S)
            before = cpu_seconds([child.pid])
            child.write_line("")
            child.read_line(TIMEOUT_S)
            self.assertAlmostEqual(cpu_seconds([child.pid]) - before, 0.15, delta=0.05)
        self.assertRaises(BenchError, cpu_seconds, [child.pid])

    def test_a_network_volume_delays_reads_and_syncs(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            disks = Disks(Path(directory))
            disks.simulate_network_volume()
            output = output_of(sys.executable, "-c", READ_A_TABLE, env={**os.environ, **disks.volume_env})
        read_s, sync_s, state = output.split()
        self.assertGreaterEqual(float(read_s), 0.001)
        self.assertGreaterEqual(float(sync_s), 0.002)
        self.assertEqual(state, "uncached")

    def test_a_stall_blocks_only_the_syncs_of_its_node(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            env = {**os.environ, **Disks(Path(directory)).env}
            command = [sys.executable, "-c", SYNC_ON_REQUEST, "--data-dir"]
            marker = Path(directory, "node-1")
            with (
                spawn("node-1", [*command, "/ring/node-1/data"], env) as stalled,
                spawn("node-2", [*command, "/ring/node-2/data"], env) as healthy,
            ):
                for sync in ("fsync", "fdatasync"):
                    marker.touch()
                    stalled.write_line(sync)
                    healthy.write_line(sync)
                    self.assertEqual(healthy.read_line(TIMEOUT_S), "synced")
                    self.assertRaisesRegex(BenchError, "printed nothing", stalled.read_line, 0.2)
                    marker.unlink()
                    self.assertEqual(stalled.read_line(TIMEOUT_S), "synced")
