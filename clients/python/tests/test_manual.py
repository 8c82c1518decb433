"""Runs the recipes of docs/http.md, behind its nginx configuration, and those of docs/grpc.md through faults."""

import contextlib
import functools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest

from dynamo_kv.testing import Ring

from .faults import CHECKOUT, block, interrupt, run_through_faults
from .helpers import wait_until


@contextlib.contextmanager
def nginx(ring: Ring, directory: Path) -> Iterator[Path]:
    """Starts nginx with the manual's configuration, in which only the addresses differ. Returns its socket."""
    socket = directory / "socket"
    documented = block("http.md", "Behind nginx", "nginx").replace("127.0.0.1:8080", f"unix:{socket}")
    for number, address in enumerate(ring.endpoint.split(","), 1):
        documented = documented.replace(f"10.0.0.{number}:7700", address)
    assert "10.0.0." not in documented
    paths = "".join(f"{name}_temp_path {name};" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (directory / "nginx.conf").write_text(
        f"daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {paths}\n{documented} }}"
    )
    # Debian installs nginx outside the PATH of ordinary users.
    binary = shutil.which("nginx") or "/usr/sbin/nginx"
    with subprocess.Popen([binary, "-p", directory, "-e", "error.log", "-c", "nginx.conf"]) as process:
        try:
            wait_until(lambda: socket.exists() or process.poll())
            yield socket
        finally:
            process.kill()


def test_http_recipes_survive_faults_behind_nginx(own_ring: Ring, tmp_path: Path) -> None:
    def script(heading: str, example_key: str, key: str) -> list[str]:
        curl = f"curl() {{ command curl -sS -m 45 --unix-socket {socket} -w '<%{{http_code}}>' \"$@\"; }}\n"
        return ["bash", "-ec", curl + block("http.md", heading, "sh").replace(example_key, key)]

    def run(heading: str, example_key: str, key: str) -> list[tuple[str, str]]:
        """Returns the body and the status of each response."""
        output = subprocess.check_output(script(heading, example_key, key), text=True)
        return re.findall(r"(.*?)\s*<(\d+)>", output, re.DOTALL)

    @contextlib.contextmanager
    def started(heading: str, example_key: str, key: str) -> Iterator[Iterable[str]]:
        """Yields the output of a recipe, and then cancels the recipe."""
        command = script(heading, example_key, key)
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True) as process:
            try:
                yield process.stdout or ()
            finally:
                os.killpg(process.pid, signal.SIGKILL)

    def run_until_cancelled(heading: str, example_key: str) -> None:
        with started(heading, example_key, "cancelled") as lines:
            list(lines)

    def check_watch(key: str) -> None:
        put = ["curl", "-fsS", "--unix-socket", str(socket), "-X", "PUT", "-d", "on", f"localhost/v1/flags/{key}/dark"]
        subprocess.run(put, check=True)
        events: list[str] = []
        # The manual tells clients to reconnect when a stream ends.
        while "event: ready\n" not in events:
            with started("Watches", "shop", key) as lines:
                events = []
                for line in lines:
                    events.append(line)
                    if line == "event: ready\n":
                        break
            assert events[0] == "event: alive\n"
        assert f'"key":"{key}/dark","values":["on"]' in "".join(events)

    def check_session(key: str) -> None:
        *writes, read, saved, logout, late_save = run("A session", "k3j", key)
        assert [status for _, status in (*writes, saved, logout, late_save)] == ["204"] * 4 + ["412"]
        assert read == ('{"user":7}', "200")

    def check_cart(key: str) -> None:
        policy, (items, status) = run("Carts and counters", "alice", key)
        assert (policy[1], status, json.loads(items)) == ("204", "200", ["eggs", "milk"])

    def check_conditional_write(key: str) -> None:
        created, read = run("Conditional writes", "alice", key)
        assert (created[1], read[1]) == ("204", "200")
        assert read[0].endswith("account-7")

    with nginx(own_ring, tmp_path) as socket:
        form = ["curl", "-sS", "--unix-socket", str(socket), "-d", "", "localhost/v1/baskets/a?add=spam"]
        assert subprocess.run(form, check=True, stdout=subprocess.PIPE, text=True).stdout.startswith("FOREIGN_SITE")
        run_through_faults(own_ring, [check_session, check_cart, check_conditional_write, check_watch])
        for heading, example_key in ("A session", "k3j"), ("Carts and counters", "alice"):
            interrupt(own_ring, functools.partial(run_until_cancelled, heading, example_key))
        check_session("next")
        check_cart("cancelled")


def test_grpc_recipes_survive_faults(own_ring: Ring, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    protoc = [sys.executable, "-m", "grpc_tools.protoc", "-I", str(CHECKOUT / "proto/proto")]
    subprocess.run([*protoc, "--python_out=.", "--grpc_python_out=.", "dynamo/v1/kv.proto"], check=True, cwd=tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    program = "".join(block("grpc.md", heading, "python") for heading in ("Python", "A cart", "A session", "A counter"))
    program = program.replace("dns:///demo-nodes.shop.svc:7700", f"ipv4:{own_ring.endpoint}")
    program = program.replace("options = [", 'options = [("grpc.default_authority", "localhost"), ')
    recipes: dict[str, Any] = {}
    exec(program, recipes)

    def check(name: str) -> None:
        key = name.encode()
        recipes["add"](key, b"milk")
        recipes["add"](key, b"tea")
        recipes["remove"](key, b"milk")
        assert list(recipes["cart"](key).typed.set.members) == [b"tea"]
        recipes["log_in"](key, b"alice")
        assert recipes["user_of"](key) == b"alice"
        recipes["log_out"](key)
        assert recipes["user_of"](key) is None
        assert recipes["count"](key, 2) == 2

    # One check at a time, because concurrent calls would disturb the channel's round robin.
    run_through_faults(own_ring, [check])
    interrupt(own_ring, lambda: recipes["count"](b"cancelled", 1))
    assert recipes["count"](b"cancelled", 10) in (10, 11)
    interrupt(own_ring, lambda: recipes["add"](b"cancelled", b"tea"))
    interrupt(own_ring, lambda: recipes["user_of"](b"cancelled"))
    check("next")
    recipes["channel"].close()
