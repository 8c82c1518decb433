"""The programs of README.md, run as they stand there; those with redis-py do the same."""

from __future__ import annotations

import contextlib
import io
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import fakeredis
import pytest
import redis

from dynamo_kv.testing import Ring

PAGE = (Path(__file__).parent.parent / "README.md").read_text()


def blocks(heading: str) -> list[str]:
    section = PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return re.findall(r"```python\n(.*?)```", section, re.DOTALL)


def run(program: str) -> dict[str, Any]:
    names: dict[str, Any] = {}
    exec(program, names)
    return names


def lines(program: str) -> int:
    """Of code: without imports and empty lines."""
    return sum(1 for line in program.splitlines() if line and not line.startswith(("import", "from")))


@pytest.fixture(autouse=True)
def _fake(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redis, "Redis", fakeredis.FakeRedis)


def test_the_first_program(dynamo: Ring) -> None:
    output = io.StringIO()
    with contextlib.redirect_stdout(output):
        run(re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)[0])
    assert output.getvalue() == "open\n"


def test_carts(dynamo: Ring) -> None:
    ours, theirs = map(run, blocks("A cart"))
    assert ours["cart"].members() == theirs["carts"].smembers("cart:alice") == {"milk"}


def test_sessions(dynamo: Ring) -> None:
    for names in map(run, blocks("A session store")):
        token = names["login"]("alice")
        assert names["user_of"](token) == "alice"
        assert names["user_of"](token) == "alice"
        names["logout"](token)
        assert names["user_of"](token) is None


def test_parallel_requests_stay_logged_in(dynamo: Ring) -> None:
    names = run(blocks("A session store")[0])
    token = names["login"]("alice")
    with ThreadPoolExecutor(6) as pool:
        assert set(pool.map(names["user_of"], [token] * 60)) == {"alice"}
    assert [names["user_of"](cookie) for cookie in ["", "unknown", "x" * 5000]] == [None] * 3


def test_limits(dynamo: Ring) -> None:
    for names in map(run, blocks("A rate limiter")):
        # A minute can end meanwhile, and the count begins anew.
        allowed = [names["allowed"]("alice", 3) for _ in range(8)]
        assert allowed[:3] == [True] * 3
        assert not all(allowed)


@pytest.mark.usefixtures("time_limit")
@pytest.mark.parametrize("which", [0, 1], ids=["ours", "redis"])
def test_flags(dynamo: Ring, which: int) -> None:
    names = run(blocks("Feature flags")[which])

    def apply(name: str, on: bool) -> None:
        if not on:
            raise InterruptedError(name)
        names["turn"](name, "off")

    names["turn"]("shop", "on")
    with pytest.raises(InterruptedError, match="shop"):
        names["follow"](apply)


def test_the_lines_are_counted() -> None:
    for heading in ["A cart", "A session store", "A rate limiter", "Feature flags"]:
        ours, theirs = map(lines, blocks(heading))
        assert f"| {heading.removeprefix('A ').lower()} | {ours} | {theirs} |" in PAGE


def test_the_fixture(dynamo: Ring) -> None:
    names = run(blocks("Tests with a real cluster")[0])
    names["test_cart"](dynamo)
