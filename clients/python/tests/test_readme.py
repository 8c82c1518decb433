"""Extracts the README's examples and runs them against a real cluster."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from dynamo_kv import Client, Conflict
from dynamo_kv.testing import Ring

from .helpers import LONG_TIMEOUTS, wait_until

README = (Path(__file__).parent.parent / "README.md").read_text()
EXAMPLES: list[str] = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
PROGRAMS = [example for example in EXAMPLES if "def test_" not in example]
# Prepended to each example, so that a busy machine cannot fail it.
PRELUDE = f"__import__('dynamo_kv').Client.__init__.__kwdefaults__.update({LONG_TIMEOUTS})\n"
THREADS = 6


@pytest.mark.parametrize("program", PROGRAMS, ids=range(len(PROGRAMS)))
def test_example_prints_the_output_in_its_comments(dynamo: Ring, program: str) -> None:
    command = [sys.executable, "-c", PRELUDE + program]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=120).stdout
    expected = re.findall(r"print\(.*  # (.*)", program)
    assert expected
    assert output.splitlines() == expected


def test_pytest_example_passes(tmp_path: Path) -> None:
    [example] = set(EXAMPLES) - set(PROGRAMS)
    (tmp_path / "test_example.py").write_text(PRELUDE + example)
    environment = {name: value for name, value in os.environ.items() if name != "PYTEST_ADDOPTS"}
    command = [sys.executable, "-m", "pytest", "-q"]
    subprocess.run(command, check=True, cwd=tmp_path, env=environment, timeout=240)


@pytest.fixture(scope="module", params=["healthy", "frozen"])
def recipes(request: pytest.FixtureRequest) -> Iterator[dict[str, Any]]:
    """Returns the functions of the recipes, on a cluster that is healthy or has one of three nodes frozen."""
    with Ring(3) as ring, pytest.MonkeyPatch.context() as patch:
        patch.setenv("DYNAMO_ENDPOINT", ring.endpoint)
        patch.delenv("DYNAMO_CREDENTIALS", raising=False)
        assert Client.__init__.__kwdefaults__
        patch.setitem(Client.__init__.__kwdefaults__, "timeout", 60.0)
        patch.setitem(Client.__init__.__kwdefaults__, "attempt_timeout", 1.0 if request.param == "frozen" else 10.0)
        functions: dict[str, Any] = {}
        for function in "login", "items", "allowed", "acquire":
            exec(next(program for program in PROGRAMS if f"def {function}(" in program), functions)
        if request.param == "frozen":
            ring.pause("node-2")
        yield functions
        ring.heal()


def test_parallel_requests_all_find_the_user(recipes: dict[str, Any]) -> None:
    token = recipes["login"]("bob")
    with ThreadPoolExecutor(THREADS) as pool:
        assert set(pool.map(recipes["user_of"], [token] * 36)) == {"bob"}
    assert [recipes["user_of"](cookie) for cookie in ["", "unknown", "x" * 5000]] == [None] * 3


def test_logout_ignores_an_invalid_cookie(recipes: dict[str, Any]) -> None:
    for cookie in None, "", "x" * 5000:
        recipes["logout"](cookie)


def test_logout_wins_over_parallel_requests(recipes: dict[str, Any]) -> None:
    with ThreadPoolExecutor(THREADS) as pool:
        for _ in range(8):
            token = recipes["login"]("bob")
            calls = [pool.submit(recipes[name], token) for name in ["user_of", "user_of", "logout", "user_of"]]
            assert {call.result() for call in calls} <= {"bob", None}
            assert recipes["user_of"](token) is None


def test_parallel_additions_lose_no_item(recipes: dict[str, Any]) -> None:
    items = [f"item-{number:02}" for number in range(18)]
    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(lambda item: recipes["add"]("bob", item), items))
    assert recipes["items"]("bob") == items


def test_rate_limiter_counts_parallel_requests(recipes: dict[str, Any]) -> None:
    with ThreadPoolExecutor(THREADS) as pool:
        allowed = list(pool.map(lambda _: recipes["allowed"]("bob", 10, 3600), range(60)))
    # Each of the three nodes sees at least its own increments.
    assert 1 <= sum(allowed) <= 3 * 10
    assert recipes["limits"].counter("bob").get() >= 60
    assert not recipes["allowed"]("bob", 10, 3600)


def test_rate_limiter_window_ends_despite_continuous_requests(recipes: dict[str, Any]) -> None:
    wait_until(lambda: not recipes["allowed"]("carol", 1, 1))
    wait_until(lambda: recipes["allowed"]("carol", 1, 1))


def test_lease_has_one_holder_at_a_time(recipes: dict[str, Any]) -> None:
    tokens = []
    with ThreadPoolExecutor(THREADS) as pool:
        for _ in range(4):
            [lease] = filter(None, pool.map(lambda owner: recipes["acquire"]("job", str(owner), 600), range(THREADS)))
            renewed = recipes["renew"](lease, 600)
            assert recipes["acquire"]("job", "other", 600) is None
            recipes["release"](renewed)
            tokens += [lease.fencing_token, renewed.fencing_token]
    assert tokens[0] > 0
    assert tokens == sorted(set(tokens))


def test_holder_of_an_expired_lease_is_fenced_off(recipes: dict[str, Any]) -> None:
    report, expired = recipes["Report"](), recipes["acquire"]("export", "alice", 0.2)
    report.write("by alice", expired.fencing_token)
    wait_until(lambda: not recipes["leases"].get_linearizable("export"))
    report.write("by bob", recipes["acquire"]("export", "bob", 600).fencing_token)
    with pytest.raises(PermissionError):
        report.write("by alice", expired.fencing_token)
    with pytest.raises(Conflict):
        recipes["renew"](expired, 600)
    recipes["release"](expired)
    assert (report.text, recipes["leases"].get_linearizable("export").text) == ("by bob", "bob")
