"""Client calls on a real cluster."""

import asyncio
import pickle
import shutil
import socket
import subprocess
import sys
import textwrap
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import pytest

from dynamo_kv import Absent, AsyncClient, Client, Conflict, Denied, Found, Invalid, Policy, Quorum, Unavailable
from dynamo_kv._operations import NO_EXPIRY_MS
from dynamo_kv.testing import Ring

from .helpers import LONG_TIMEOUTS, single_attempt, wait_until
from .network import forward

pytestmark = pytest.mark.usefixtures("long_timeouts")


def test_values(dynamo: Ring) -> None:
    kv = dynamo.client()
    absent = kv.get("a")
    assert not absent
    assert absent.values == ()
    with pytest.raises(LookupError, match="a: the key has no value"):
        _ = absent.value
    kv.put("a", "first")
    kv.put("a", "second", ttl=timedelta(minutes=1))
    found = kv.get("a")
    assert found
    assert (found.value, found.text) == (b"second", "second")
    assert found.expires_at
    kv.put("a", b"\xff\x00", seen=found)
    assert kv.get("a").value == b"\xff\x00"
    kv.add("a", "beside")
    assert len(kv.get("a").values) == 2
    with pytest.raises(Invalid, match="2 values"):
        _ = kv.get("a").value
    assert kv.update("a", lambda values: b"+".join(sorted(values))).value == b"beside+\xff\x00"
    kv.delete(found)
    assert kv.get("a").value == b"beside+\xff\x00"
    kv.delete("a")
    assert not kv.get("a")
    kv.delete("a")


def test_values_expire(dynamo: Ring) -> None:
    kv = dynamo.client()
    kv.put("a", "x", ttl=0.3)
    wait_until(lambda: not kv.get("a"))


def test_many_keys(dynamo: Ring) -> None:
    kv = dynamo.client()
    names = [f"cart:{number}" for number in range(250)] + ["other", "ключ"]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda name: kv.put(name, f"of {name}"), names))
    kv.put(b"\xff\xfe", "no text")
    found = kv.get_many([*names, "absent"])
    assert [found[name].text for name in names] == [f"of {name}" for name in names]
    assert not found["absent"]
    assert sorted(kv.keys("cart:")) == sorted(names[:250])
    all = list(kv.keys())
    assert len(all) == 253
    binary = next(name for name in all if name not in names)
    assert kv.get(binary).text == "no text"


def test_a_listing_continues_across_requests(dynamo: Ring, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dynamo_kv._operations.LISTING_KEYS", 7)
    kv = dynamo.client()
    names = {str(number) for number in range(30)}
    for name in names:
        kv.add(name, "")
    listed = list(kv.keys())
    assert len(listed) == 30
    assert set(listed) == names


def test_large_values(dynamo: Ring) -> None:
    kv = dynamo.client()
    large = {str(number): bytes([number]) * 1_000_000 for number in range(20)}
    for name, value in large.items():
        kv.put(name, value)
    assert {name: found.value for name, found in kv.get_many(large).items()} == large
    with pytest.raises(Invalid) as raised:
        kv.put("a", b"x" * 5_000_000)
    assert raised.value.outcome == "not_applied"


def test_one_of_many_concurrent_creates_succeeds(dynamo: Ring) -> None:
    kv = dynamo.client()

    def create(number: int) -> Found | Conflict:
        try:
            return kv.create("name", str(number))
        except Conflict as conflict:
            return conflict

    with ThreadPoolExecutor(100) as pool:
        results = list(pool.map(create, range(100)))
    created = [result for result in results if isinstance(result, Found)]
    conflicts = [result for result in results if isinstance(result, Conflict)]
    assert len(created) == 1
    assert {conflict.there.value for conflict in conflicts} == {created[0].value} == {kv.get("name").value}


def test_a_logout_wins_over_a_renewal(dynamo: Ring) -> None:
    kv = dynamo.client()
    kv.ensure_bucket("lww", ttl=60)

    def touch(found: Found) -> None:
        try:
            kv.touch(found, ttl=60)
        except Conflict as conflict:
            if conflict.there:
                raise

    with ThreadPoolExecutor(2) as pool:
        for number in range(150):
            found = kv.put(f"session:{number}", "alice")
            both = [pool.submit(touch, found), pool.submit(kv.delete, found.key)]
            for one in both:
                one.result()
    left = [name for name, found in kv.get_many(f"session:{number}" for number in range(150)).items() if found]
    assert left == []


def test_concurrent_updates_in_an_lww_bucket_lose_nothing(dynamo: Ring) -> None:
    kv = dynamo.client()
    kv.ensure_bucket("lww")
    kv.put("cart", "a", ttl=600)
    expiry = kv.get("cart").expires_at

    def add(item: int) -> None:
        kv.update("cart", lambda values: bytes(sorted({item, *b"".join(values)})))

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(add, b"bcdefghijklmnopq"))
    found = kv.get("cart")
    assert (found.text, found.expires_at) == ("abcdefghijklmnopq", expiry)


@pytest.mark.parametrize("policy", [None, "siblings", "lww"])
def test_update_and_touch_keep_the_expiry(dynamo: Ring, policy: Policy | None) -> None:
    kv = dynamo.client()
    if policy:
        kv.ensure_bucket(policy)
    written = kv.put("a", "x", ttl=600)
    expiry = kv.get("a").expires_at
    kv.touch(written)
    assert kv.get("a").expires_at == expiry
    kv.touch(kv.get("a"))
    assert kv.get("a").expires_at == expiry
    kv.update("a", lambda _: "y")
    assert (kv.get("a").text, kv.get("a").expires_at) == ("y", expiry)


def test_update_and_touch_restart_the_ttl_of_the_bucket(dynamo: Ring) -> None:
    kv = dynamo.client()
    kv.ensure_bucket("lww", ttl=3600)
    for key in "ab":
        kv.put(key, "x", ttl=60)
    kv.touch(kv.get("a"))
    kv.update("b", lambda _: "y")
    for found in kv.get_many(["a", "b"]).values():
        assert found.expires_at
        assert found.expires_at.timestamp() == pytest.approx(time.time() + 3600, abs=60)


def test_initial_ttl_keeps_a_value_without_expiry_in_a_bucket_with_a_ttl(dynamo: Ring) -> None:
    kv = dynamo.client()
    kv.ensure_bucket("lww", ttl=3600)
    # Only the protocol can write such a value, unless it is older than the bucket's TTL.
    request = kv._ops.put_request(b"a", b"permanent", b"", 0)
    request.expires_at_ms = NO_EXPIRY_MS
    kv._driver.run(kv._ops._put(kv._ops.start("put", b"a"), request))
    kv.update_atomic("a", lambda _: "changed", initial_ttl=60)
    assert (kv.get("a").text, kv.get("a").expires_at) == ("changed", None)


def test_identical_siblings_are_one_value(dynamo: Ring) -> None:
    kv = dynamo.client()
    kv.add("a", "x")
    kv.add("a", "x")
    assert (kv.get("a").values, kv.get("a").text) == ((b"x", b"x"), "x")


def test_misuse_is_rejected() -> None:
    kv = Client(endpoint="127.0.0.1:1")
    with pytest.raises(TypeError, match="list of keys"):
        kv.get_many("abc")
    with pytest.raises(TypeError, match="needs a ttl"):
        kv.get_and_touch("a", None)  # type: ignore[arg-type]
    with pytest.raises(Invalid, match="timeout"):
        kv.with_options(timeout=float("nan"))
    for amount in -1, True, 1.5, "most":
        with pytest.raises(Invalid, match="number of replicas"):
            Quorum(w=amount)  # type: ignore[arg-type]


@pytest.mark.dynamo(nodes=3)
def test_quorums_of_one_work_with_one_node_of_three(dynamo: Ring) -> None:
    kv = dynamo.client()
    with pytest.raises(Invalid):
        kv.with_options(quorum=Quorum(w=4)).add("a", "x")
    dynamo.kill("node-2")
    dynamo.kill("node-3")
    with pytest.raises(Unavailable):
        kv.with_options(timeout=1).add("other", "x")
    single_replica = kv.with_options(quorum=Quorum(r=1, w="one"))
    single_replica.add("a", "x")
    assert single_replica.get("a").text == "x"


def test_ensure_bucket_warns_about_another_ttl_and_keeps_it(dynamo: Ring, caplog: pytest.LogCaptureFixture) -> None:
    kv = dynamo.client("rollout")
    for ttl in 1800, 3600, None, 1800:
        kv.ensure_bucket("lww", ttl=ttl)
    assert caplog.messages == [
        f"bucket rollout keeps its TTL (1800s) instead of the requested one ({ttl}); "
        f"to change it, run `dynamoctl bucket set rollout --ttl {ttl}`"
        for ttl in ["3600s", "never"]
    ]


def test_ping_fails_while_the_cluster_is_unreachable(dynamo: Ring) -> None:
    kv = dynamo.client()
    kv.ping()
    dynamo.pause("all")
    with pytest.raises(Unavailable) as raised:
        kv.with_options(timeout=0.2).ping()
    assert (raised.value.operation, raised.value.outcome) == ("ping", None)


def test_replace(dynamo: Ring) -> None:
    kv = dynamo.client()
    found = kv.put("a", "x")
    newer = kv.replace(found, "y")
    with pytest.raises(Conflict) as raised:
        kv.replace(found, "z")
    assert raised.value.there.text == "y"
    assert kv.touch(newer, ttl=60).text == "y"
    assert kv.get("a").expires_at


def test_touch_of_an_absent_result_raises_both_conflict_and_absent(dynamo: Ring) -> None:
    kv = dynamo.client("shop")
    found = Found(bucket="shop", key="a", values=(), context=b"")
    with pytest.raises(Conflict) as raised:
        kv.touch(found, ttl=60)
    for error in raised.value, pickle.loads(pickle.dumps(raised.value)):
        assert error.there == found
        assert str(error) == "touch shop/a: the key has no value to renew (CONFLICT, nothing was written)"
        assert isinstance(error, Absent)


def test_data_types(dynamo: Ring) -> None:
    visits = dynamo.client()
    visits.ensure_bucket("counter")
    visits.ensure_bucket("counter")
    with ThreadPoolExecutor(8) as pool:
        numbers = list(pool.map(lambda _: visits.counter("home").add(), range(50)))
    assert max(numbers) == visits.counter("home").get() == visits.get("home").data == 50
    with pytest.raises(Invalid) as raised:
        visits.ensure_bucket("set")
    assert raised.value.reason == "OTHER_POLICY"
    carts = dynamo.client()
    carts.ensure_bucket("set")
    cart = carts.set("alice")
    cart.remove("nothing")
    cart.add("milk", "eggs")
    cart.remove("milk")
    assert cart.members() == {"eggs"}
    assert carts.get("alice")


def test_asyncio(dynamo: Ring) -> None:
    async def use(kv: AsyncClient) -> None:
        await asyncio.gather(*(kv.put(str(number), "x") for number in range(50)))
        assert len([key async for key in kv.keys("")]) == 50
        found = await kv.get("1")
        await kv.touch(found, ttl=60)
        with pytest.raises(Conflict):
            await kv.create("1", "y")

    kv = dynamo.async_client()
    # Each run has its own event loop.
    asyncio.run(use(kv))
    asyncio.run(use(kv))

    async def end() -> None:
        async with kv:
            assert await kv.get("1")

    asyncio.run(end())


def test_a_client_survives_a_fork(dynamo: Ring) -> None:
    program = """
        import os, sys
        from dynamo_kv import Client
        kv = Client("fork", timeout=30, attempt_timeout=10)
        kv.put("parent", "1")
        for number in range(3):
            child = os.fork()
            if child == 0:
                kv.put(f"child {number}", "1")
                os._exit(0 if kv.get("parent") else 1)
            assert os.waitpid(child, 0)[1] == 0
            assert kv.get(f"child {number}")
    """
    subprocess.run([sys.executable, "-c", textwrap.dedent(program)], check=True, timeout=120)


@pytest.mark.dynamo(nodes=3)
# The long test has the default timeouts, and needs an idle machine.
@pytest.mark.parametrize(
    ("count", "options"),
    [(3, LONG_TIMEOUTS), pytest.param(40, {}, marks=pytest.mark.long)],
)
def test_new_processes_can_write_immediately(dynamo: Ring, count: int, options: dict[str, float]) -> None:
    program = f"""
        import os
        from dynamo_kv import Client
        kv = Client("fresh", **{options})
        for number in range(20):
            kv.put(f"{{os.getpid()}}:{{number}}", b"x" * 100_000)
    """
    command = [sys.executable, "-c", textwrap.dedent(program)]
    processes = [subprocess.Popen(command, stderr=subprocess.PIPE, text=True) for _ in range(count)]
    errors = [process.communicate()[1] for process in processes]
    failed = [error for error, process in zip(errors, processes, strict=True) if process.returncode]
    assert not failed, f"{len(failed)} processes failed\n{failed[0]}"


def test_ipv6_and_endpoint_lists(dynamo: Ring) -> None:
    with forward("::1", dynamo.endpoint) as proxy, socket.socket() as closed:
        # The socket is bound but does not listen, so connections are refused.
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        # Routing would bypass the endpoints, and request the ring on a connection of its own.
        kv = Client("b", endpoint=f"http://[::1]:{proxy.port}/, 127.0.0.1:{port}", routing=False)
        for _ in range(5):
            kv.put("a", "x")
        # The client learns its cluster on a connection of its own.
        wait_until(lambda: bool(kv.status().cluster))
        assert proxy.connections == 2


def test_errors_survive_pickling(dynamo: Ring) -> None:
    kv = dynamo.client()
    kv.put("a", "x")
    with pytest.raises(Conflict) as raised:
        kv.create("a", "y")
    copy = pickle.loads(pickle.dumps(raised.value))
    assert str(copy) == str(raised.value)
    assert copy.there == raised.value.there


# --- With TLS


@pytest.fixture(scope="module")
def secure() -> Iterator[Ring]:
    with Ring(1, "--tls") as ring:
        yield ring


def test_a_credentials_directory_is_enough_to_connect(secure: Ring, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("DYNAMO_ENDPOINT", raising=False)
    assert secure.credentials
    assert not Client("b", credentials=secure.credentials).get("absent")
    monkeypatch.setenv("DYNAMO_CREDENTIALS", secure.credentials)
    kv = Client("b", endpoint=f"https://{secure.endpoint}")
    assert kv.put("a", "x")


@pytest.mark.parametrize("host", ["::1", "0:0:0:0:0:0:0:1"])
def test_an_ipv6_address_matches_the_certificate(secure: Ring, host: str) -> None:
    with forward("::1", secure.endpoint) as proxy:
        assert not Client("b", endpoint=f"[{host}]:{proxy.port}", credentials=secure.credentials).get("absent")


def test_credentials_can_have_a_byte_order_mark(secure: Ring, tmp_path: Path) -> None:
    assert secure.credentials
    for file in filter(Path.is_file, Path(secure.credentials).iterdir()):
        (tmp_path / file.name).write_text(file.read_text(), encoding="utf-16" if file.name == "ca.crt" else "utf-8-sig")
    assert not Client("b", credentials=tmp_path).get("absent")


def test_missing_or_invalid_credentials_are_denied(secure: Ring, tmp_path: Path) -> None:
    assert secure.credentials
    shutil.copy(Path(secure.credentials) / "ca.crt", tmp_path)
    with pytest.raises(Denied) as raised:
        Client("b", endpoint=secure.endpoint, credentials=tmp_path).get("a")
    assert raised.value.reason == "NO_IDENTITY"
    # The token is read for each call.
    kv = Client("b", endpoint=secure.endpoint, credentials=tmp_path)
    (tmp_path / "token").write_text("no.such.token\n")
    with pytest.raises(Denied) as raised:
        kv.get("a")
    assert raised.value.reason == "INVALID_TOKEN"
    with pytest.raises((Denied, Invalid)):
        Client("b", endpoint=f"http://{secure.endpoint}").get("a")


@pytest.mark.parametrize("call", ["get", "watch"])
def test_a_denial_is_final_only_with_freshly_read_credentials(secure: Ring, tmp_path: Path, call: str) -> None:
    assert secure.credentials
    shutil.copy(Path(secure.credentials) / "ca.crt", tmp_path)
    with Client("b", endpoint=secure.endpoint, credentials=tmp_path) as kv:
        with pytest.raises(Denied):
            kv.get("absent") if call == "get" else next(kv.watch("absent"))
        for name in "tls.crt", "tls.key":
            shutil.copy(Path(secure.credentials) / name, tmp_path)
        assert not (kv.get("absent") if call == "get" else next(kv.watch("absent")))


def test_the_certificate_must_match_the_host_name(secure: Ring, monkeypatch: pytest.MonkeyPatch) -> None:
    host, _, port = secure.endpoint.partition(":")
    monkeypatch.setattr("dynamo_kv._driver.resolve", lambda endpoint: [(2, 1, 6, "", (host, int(port)))])
    kv = Client("b", endpoint=f"elsewhere.test:{port}", credentials=secure.credentials)
    with single_attempt(), pytest.raises(Unavailable) as raised:
        kv.add("a", "x")
    assert raised.value.outcome == "not_applied"


def test_half_rotated_key_pair_is_rejected(secure: Ring, tmp_path: Path) -> None:
    assert secure.credentials
    shutil.copytree(secure.credentials, tmp_path, dirs_exist_ok=True)
    shutil.copy(Path(secure.credentials) / "../nodes/tls.key", tmp_path)
    with pytest.raises(Invalid, match="does not match"):
        Client(endpoint=secure.endpoint, credentials=tmp_path)
