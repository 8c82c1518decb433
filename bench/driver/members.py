"""Dynamo nodes that the driver runs itself, so that it can add and wipe members and limit their memory."""

import json
import os
import shutil
import signal
import subprocess
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

from .process import BenchError, environment_without_dynamo, output_of
from .servers import HOST, free_ports

PORTS = ("client", "peer", "admin", "http")
# A member with this flag also has a region port.
SECURITY_FLAG = "--security-dir="
ZONES = 3
POLL_S = 0.05
START_TIMEOUT_S = 600
# Detects only a hang. At the default sizes, the longest operation takes about a quarter of an hour.
OPERATION_TIMEOUT_S = 4 * 3600


def wait_until(what: str, condition: Callable[[], bool], timeout_s: float, poll_s: float = POLL_S) -> None:
    """Polls until the condition holds."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            raise BenchError(f"timed out after {timeout_s:.0f} s waiting until {what}")
        time.sleep(poll_s)


@dataclass(frozen=True)
class MemoryLimit:
    """A limit for each member, including its page cache. `cgroup` is the parent of the members' cgroups."""

    cgroup: Path
    mib: int

    def create(self, name: str) -> Path:
        """Creates a cgroup with the limit, in version 1 or 2."""
        cgroup = self.cgroup / f"dynamo-bench-{os.getpid()}-{name}"
        try:
            cgroup.mkdir()
            limit = cgroup / "memory.max"
            (limit if limit.exists() else cgroup / "memory.limit_in_bytes").write_text(str(self.mib << 20))
        except OSError as error:
            raise BenchError(f"cannot limit the memory of a cgroup in {self.cgroup}: {error}") from None
        return cgroup


class Member:
    """One node and its data directory."""

    def __init__(self, name: str, zone: str, directory: Path, flags: Sequence[str], limit: MemoryLimit | None) -> None:
        self.name, self.zone = name, zone
        self.directory = directory / self.name
        ports = (*PORTS, "region") if any(flag.startswith(SECURITY_FLAG) for flag in flags) else PORTS
        self.addresses = {port: f"{HOST}:{number}" for port, number in zip(ports, free_ports(len(ports)), strict=True)}
        listen = [f"--{port}-listen={address}" for port, address in self.addresses.items()]
        self._command = ["dynamo-node", f"--data-dir={self.directory}", *listen, *flags]
        self._cgroup = limit.create(f"{directory.name}-{name}") if limit else None
        if self._cgroup:
            self._command[:0] = ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(self._cgroup / "cgroup.procs")]
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        """The ID of the running process."""
        assert self._process
        return self._process.pid

    def start(self) -> None:
        """Starts the process, and waits until its ports are open."""
        self._process = subprocess.Popen(self._command, stdin=subprocess.DEVNULL, env=environment_without_dynamo())
        self.wait_for("livez")

    def stop(self, number: signal.Signals) -> None:
        """Sends a signal, and waits until the process has exited."""
        if self._process:
            self._process.send_signal(number)
            self._process.wait()
            self._process = None

    def wipe(self) -> None:
        """Kills the process and deletes its data."""
        self.stop(signal.SIGKILL)
        shutil.rmtree(self.directory, ignore_errors=True)

    def delete(self) -> None:
        """Like `wipe`, and also deletes the cgroup."""
        self.wipe()
        if self._cgroup:
            with suppress(FileNotFoundError):
                self._cgroup.rmdir()

    def wait_for(self, probe: str) -> None:
        """Waits until `livez` or `readyz` succeeds."""
        wait_until(f"{self.name} passes /{probe}", lambda: self._fetch(probe) is not None, START_TIMEOUT_S)

    def metric(self, prefix: str) -> float:
        """Returns the sum of the samples that start with `prefix`."""
        lines = (self._fetch("metrics") or "").splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(prefix))

    def control(self, *arguments: str) -> Any:
        """Runs dynamoctl against this member, and returns its JSON output."""
        return json.loads(output_of(*self.dynamoctl("--output=json", *arguments), env=environment_without_dynamo()))

    def status(self) -> Any:
        """Returns the JSON output of `dynamoctl status`, also if the cluster is unhealthy."""
        command, env = self.dynamoctl("--output=json", "status"), environment_without_dynamo()
        return json.loads(subprocess.run(command, env=env, stdout=subprocess.PIPE, check=False).stdout)

    def dynamoctl(self, *arguments: str) -> list[str]:
        """Returns a command line of dynamoctl for this member."""
        return ["dynamoctl", f"--admin={self.addresses['admin']}", f"--endpoint={self.addresses['client']}", *arguments]

    def _fetch(self, path: str) -> str | None:
        if self._process and self._process.poll() is not None:
            raise BenchError(f"{self.name} has exited with status {self._process.returncode}")
        try:
            with build_opener(ProxyHandler({})).open(f"http://{self.addresses['http']}/{path}", timeout=10) as reply:
                return str(reply.read().decode())
        except OSError:
            return None


class Members:
    """A cluster with N = min(3, size). It runs until `delete` is called."""

    def __init__(
        self, directory: Path, flags: Sequence[str], limit: MemoryLimit | None, security_dir: Path | None = None
    ) -> None:
        if not shutil.which("dynamo-node"):
            raise BenchError("dynamo-node is not in PATH; `make bench` builds it")
        self._directory, self._flags, self._limit = directory, ["--log-level=error", "--leave-s=0", *flags], limit
        self.security_dir = security_dir
        if security_dir:
            self._flags.append(f"{SECURITY_FLAG}{security_dir}")
        self._id, self._created = "", 0
        self.all: list[Member] = []

    @property
    def pids(self) -> list[int]:
        """The process IDs of all members."""
        return [member.pid for member in self.all]

    def metric(self, prefix: str) -> float:
        """Returns the sum of `Member.metric` over all members."""
        return sum(member.metric(prefix) for member in self.all)

    def create(self, size: int, partitions: int) -> None:
        """Deletes all members, and starts an empty cluster."""
        self.delete()
        self._id, self._created = str(uuid.uuid4()), 0
        first, *others = (self._start(f"z{index % ZONES}") for index in range(size))
        ring = [f"--member={each.name},zone={each.zone},peer={each.addresses['peer']}" for each in self.all]
        ring += [f"--factor={min(size, 3)}", f"--partitions={partitions}"]
        first.control("bootstrap", f"--cluster-id={self._id}", f"--member-id={first.name}", *ring)
        for member in others:
            self.join(member)
        for member in self.all:
            member.wait_for("readyz")

    def add(self, zone: str) -> Member:
        """Starts an empty node, which is not yet in the ring."""
        member = self._start(zone)
        self.join(member)
        plan = self.all[0].dynamoctl("change", "plan", f"--add={member.name}")

        def is_known() -> bool:
            return (
                subprocess.run(plan, env=environment_without_dynamo(), capture_output=True, check=False).returncode == 0
            )

        wait_until(f"{member.name} is known", is_known, START_TIMEOUT_S)
        return member

    def join(self, member: Member) -> None:
        """Gives an empty node its identity."""
        seed = next(other for other in self.all if other is not member).addresses["peer"]
        member.control(
            "join", f"--cluster-id={self._id}", f"--member-id={member.name}", f"--zone={member.zone}", f"--seed={seed}"
        )

    def remove(self, member: Member) -> None:
        """Deletes a node that has left the ring."""
        self.all.remove(member)
        member.delete()

    def delete(self) -> None:
        """Deletes all members."""
        for member in list(self.all):
            self.remove(member)

    def _start(self, zone: str) -> Member:
        self.all.append(Member(f"n{self._created}", zone, self._directory, self._flags, self._limit))
        self._created += 1
        self.all[-1].start()
        return self.all[-1]
