"""Extracts the examples of the README and the manual's guides, and runs them against a real cluster."""

import asyncio
import contextlib
import functools
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from django.conf import LazySettings
from django.test import override_settings

from dynamo_kv import AsyncLock, Lock
from dynamo_kv.testing import Ring

from .faults import CHECKOUT, block, interrupt, run_through_faults
from .helpers import LONG_TIMEOUTS, wait_until

README = (Path(__file__).parent.parent / "README.md").read_text()
EXAMPLES: list[str] = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
PROGRAMS = [example for example in EXAMPLES if "def test_" not in example]
GUIDES = ["README.md", *(f"docs/{name}.md" for name in ("keys", "data-types", "locks", "watches", "clients"))]
# The fixture supplies the endpoint.
GUIDE_PROGRAMS = [
    program.replace(', endpoint="localhost:7700"', "")
    for guide in GUIDES
    for program in re.findall(r"```python\n(.*?)```", (CHECKOUT / guide).read_text(), re.DOTALL)
]
# Prepended to each example, so that a busy machine cannot fail it.
PRELUDE = "".join(
    f"__import__('dynamo_kv').{client}.__init__.__kwdefaults__.update({LONG_TIMEOUTS})\n"
    for client in ("Client", "AsyncClient")
)


@pytest.mark.parametrize("program", PROGRAMS + GUIDE_PROGRAMS, ids=range(len(PROGRAMS + GUIDE_PROGRAMS)))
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


def load_recipes(*functions: str) -> dict[str, Any]:
    """Runs the examples that define these functions, and returns their global names."""
    names: dict[str, Any] = {}
    for function in functions:
        exec(next(program for program in PROGRAMS if f"def {function}(" in program), names)
    return names


@pytest.mark.usefixtures("dynamo", "long_timeouts")
def test_session_store_ignores_an_invalid_cookie() -> None:
    recipes = load_recipes("login")
    for cookie in None, "", "unknown", "x" * 5000:
        assert recipes["user_of"](cookie) is None
        recipes["logout"](cookie)


@pytest.mark.usefixtures("dynamo", "long_timeouts")
def test_rate_limiter_window_ends_despite_continuous_requests() -> None:
    retry_after = load_recipes("retry_after")["retry_after"]
    wait_until(lambda: 0 < retry_after("carol", 1, 1) < 1)
    wait_until(lambda: not retry_after("carol", 1, 1))


@pytest.fixture
def django_example(
    own_ring: Ring, django_suites: None, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[[str], None]]:
    """Applies the Django example's settings, and returns a check that runs the rest of the example with a cache key."""
    setup, body = next(program for program in PROGRAMS if "settings.configure" in program).split("\n)\n")
    names: dict[str, Any] = {}

    def check(key: str) -> None:
        printed: list[object] = []
        exec(body.replace("visits", key), names | {"print": printed.append})
        assert printed == ["alice", 42]

    with contextlib.ExitStack() as cleanup:
        # A process can configure Django only once.
        monkeypatch.setattr(LazySettings, "configure", lambda _, **new: cleanup.enter_context(override_settings(**new)))
        exec(setup + ")", names)
        yield check


def test_recipes_survive_faults(own_ring: Ring, django_example: Callable[[str], None]) -> None:
    recipes = load_recipes("login", "quantities", "retry_after", "exclusively", "exclusively_async", "next_number")
    checks = check_session, check_cart, check_rate_limiter, check_lock, check_invoices, check_flags, check_guide
    run_through_faults(own_ring, [django_example, *(functools.partial(check, recipes) for check in checks)])

    # A cancelled call takes effect at most once, and leaves its client usable.
    cancel, token = functools.partial(interrupt, own_ring), recipes["login"]("alice")
    cancel(lambda: recipes["save"](token, "saved"))
    recipes["logout"](token)
    assert recipes["user_of"](token) is None
    cancel(lambda: recipes["add"]("cancelled", "eggs", 1))
    recipes["add"]("cancelled", "eggs", 10)
    assert recipes["quantities"]("cancelled")["eggs"] in (10, 11)
    cancel(lambda: recipes["retry_after"]("cancelled"))
    assert recipes["retry_after"]("cancelled", 2) == 0
    last = recipes["next_number"]()
    cancel(recipes["next_number"])
    assert recipes["next_number"]() - last in (1, 2)
    for check in django_example, functools.partial(check_flags, recipes):
        cancel(functools.partial(check, "cancelled"))
        check("next")


def in_parallel(*calls: Callable[[], Any]) -> list[Any]:
    with ThreadPoolExecutor(len(calls)) as pool:
        return list(pool.map(lambda call: call(), calls))


def check_session(recipes: dict[str, Any], user: str) -> None:
    token = recipes["login"](user)
    read, save = functools.partial(recipes["user_of"], token), functools.partial(recipes["save"], token, "saved")
    assert in_parallel(save, save) == [True, True]
    assert in_parallel(read, read, read) == ["saved"] * 3
    in_parallel(read, save, lambda: recipes["logout"](token), save)
    assert (save(), read()) == (False, None)


def check_cart(recipes: dict[str, Any], user: str) -> None:
    in_parallel(*(functools.partial(recipes["add"], user, product, 2) for product in ["eggs", "tea"] * 2))
    in_parallel(*[lambda: recipes["set_quantity"](user, "eggs", 3)] * 2)
    recipes["add"](user, "eggs")
    assert recipes["quantities"](user) == {"eggs": 4, "tea": 4}


def check_rate_limiter(recipes: dict[str, Any], user: str) -> None:
    request = functools.partial(recipes["retry_after"], user, 3, 3600)
    assert in_parallel(request, request, request) == [0] * 3
    assert recipes["limits"].counter(user).get() == 3
    # The coordinator may lag behind the other replicas.
    wait_until(lambda: 3000 < request() < 3600)


def check_invoices(recipes: dict[str, Any], _: str) -> None:
    last = recipes["next_number"]()
    assert sorted(in_parallel(*[recipes["next_number"]] * 2)) == [last + 1, last + 2]


def check_flags(_recipes: dict[str, Any], _: str) -> None:
    """The example ends once its watch has delivered its change."""
    names: dict[str, Any] = {}
    exec(next(program for program in PROGRAMS if "watch_prefix" in program), names)
    names["flags"].close()


def check_guide(recipes: dict[str, Any], key: str) -> None:
    """Runs the session of docs/clients.md."""
    exec(block("clients.md", "Sessions", "py"), recipes | {"token": key, "data": "alice"})
    assert recipes["user_of"](key) is None


def check_lock(recipes: dict[str, Any], name: str) -> None:
    """A thread, a task and dynamoctl compete, and each appends its entry and its exit to one file."""
    with tempfile.TemporaryDirectory() as directory, Path(directory, "journal").open("a", buffering=1) as journal:

        def work(lock: Lock | AsyncLock) -> None:
            for _ in "enter", "exit":
                journal.write(f"{lock.token}\n")
                time.sleep(0.01)

        async def contend() -> None:
            await recipes["exclusively_async"](name, lambda lock: asyncio.to_thread(work, lock))
            for delay in 0, 0.001, 0.005:
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(recipes["exclusively_async"](name, lambda _: asyncio.Future()), delay)
            await recipes["async_locks"].close()

        script = f"for _ in enter exit; do echo $DYNAMO_FENCING_TOKEN >>{journal.name}; sleep 0.01; done"
        command = ["dynamoctl", "lock", name, "--bucket", "locks", "--", "sh", "-c", script]
        in_parallel(
            lambda: recipes["exclusively"](name, work),
            lambda: asyncio.run(contend()),
            lambda: subprocess.run(command, check=True, timeout=120),
        )
        tokens = [int(line) for line in Path(journal.name).read_text().split()]
    assert tokens == sorted([*set(tokens)] * 2)
    assert len(tokens) == 6
    assert not recipes["locks"].get_linearizable(name)
