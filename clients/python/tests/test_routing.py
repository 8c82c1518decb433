"""Routing, streams and hedging with real nodes."""

import asyncio
import gc
import os
import shutil
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from dynamo_kv import AsyncClient, Client, Denied, _ring
from dynamo_kv._driver import Driver
from dynamo_kv._driver_async import AsyncDriver
from dynamo_kv._router import Router
from dynamo_kv._streams import Stream, pack
from dynamo_kv.testing import Ring, new_bucket

from .helpers import streams_of, wait_for_streams, wait_until
from .network import forward

pytestmark = [pytest.mark.usefixtures("long_timeouts", "time_limit"), pytest.mark.dynamo(nodes=3)]


class Blocking:
    """Runs each call of an asyncio client in a new event loop."""

    def __init__(self, client: AsyncClient) -> None:
        self._client, self._routing = client, client._routing

    def __getattr__(self, name: str) -> Any:
        return lambda *arguments, **options: asyncio.run(getattr(self._client, name)(*arguments, **options))


@pytest.fixture(params=["sync", "asyncio"])
def connect(request: pytest.FixtureRequest) -> Iterator[Callable[..., Any]]:
    clients: list[Any] = []

    def connect(**options: Any) -> Any:
        is_sync = request.param == "sync"
        clients.append(Client(new_bucket(), **options) if is_sync else Blocking(AsyncClient(new_bucket(), **options)))
        return clients[-1]

    yield connect
    for client in clients:
        client.close()


def forbid_endpoints(monkeypatch: pytest.MonkeyPatch) -> None:
    for driver in Driver, AsyncDriver:
        monkeypatch.setattr(driver, "_attempt", lambda *_: pytest.fail("a request went to an endpoint"))


def has_ended(streams: list[Stream]) -> bool:
    # A stream frees its call once the call is done.
    return all((call := stream._call) is None or call.done() for stream in streams)


def is_denied(kv: Client) -> bool:
    try:
        kv.ping()
    except Denied:
        return True
    return False


def test_requests_go_to_the_first_primary(
    dynamo: Ring, connect: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    # Without hedging, and with one request at a time, no member is overdue.
    kv = connect(hedging=False)
    wait_for_streams(kv, 3)
    forbid_endpoints(monkeypatch)
    replies: list[Any] = []
    monkeypatch.setattr(Router, "on_reply", lambda _, reply: replies.append(reply))
    for number in range(20):
        kv.create(str(number), "x")
    # Any other node would forward a conditional write.
    assert [reply.written.info.hops for reply in replies] == [0] * 20
    assert len({reply.written.info.coordinator for reply in replies}) > 1
    replies.clear()
    large = os.urandom(200_000)
    kv.put("0", large)
    assert kv.get_and_touch("0", 60).value == large
    kv.delete_if(kv.get_linearizable("0"))
    kv.delete("1")
    assert not kv.get("1")
    assert len(replies) == 6


def test_reads_stay_in_the_zone(dynamo: Ring, monkeypatch: pytest.MonkeyPatch) -> None:
    with Client(zone="zone-b", hedging=False) as kv:
        wait_for_streams(kv, 3)
        [local] = [stream.member.id for stream in streams_of(kv) if stream.member.zone == "zone-b"]
        coordinators: list[str] = []
        monkeypatch.setattr(Router, "on_reply", lambda _, reply: coordinators.append(reply.info.coordinator))
        for number in range(20):
            kv.get(str(number))
        assert coordinators == [local] * 20


def test_no_call_waits_for_a_frozen_node(dynamo: Ring, connect: Callable[..., Any]) -> None:
    # A call that waited for a timeout would exceed the test's time limit.
    kv = connect(timeout=2000, attempt_timeout=1000)
    wait_for_streams(kv, 3)
    dynamo.pause("node-2")
    for number in range(50):
        kv.put(str(number), "x")
        assert kv.get(str(number)).text == "x"
    assert any(stream._unanswered() for stream in streams_of(kv))


def test_a_restarted_node_gets_a_new_stream(dynamo: Ring) -> None:
    with dynamo.client() as kv:
        wait_for_streams(kv, 3)
        dynamo.kill("node-2")
        for number in range(20):
            kv.put(str(number), "x")
        wait_for_streams(kv, 2)
        dynamo.start("node-2")
        wait_for_streams(kv, 3)


def test_a_client_behind_a_proxy_uses_its_endpoint(
    dynamo: Ring, connect: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    decode = _ring.Ring.decode
    with (
        socket.socket() as refusing,
        socket.create_server(("127.0.0.1", 0)) as silent,
        forward("127.0.0.1", dynamo.endpoint.split(",")[0]) as proxy,
    ):
        refusing.bind(("127.0.0.1", 0))

        def decode_unreachable(reply: Any) -> _ring.Ring | None:
            addresses = [*(f"127.0.0.1:{port.getsockname()[1]}" for port in (refusing, silent)), "malformed"]
            for member, address in zip(reply.ring.members, addresses, strict=True):
                member.client_address = address
            return decode(reply)

        monkeypatch.setattr(_ring.Ring, "decode", decode_unreachable)
        kv = connect(endpoint=f"127.0.0.1:{proxy.port}", timeout=2000, attempt_timeout=1000)
        wait_until(lambda: kv.put("a", "x") and sum(stream.failed_handshakes > 0 for stream in streams_of(kv)) == 2)
        assert kv.get("a").text == "x"
        assert [stream.is_ready() for stream in streams_of(kv)] == [False] * 3


def test_streams_use_tls_and_follow_the_credentials(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Ring(1, "--tls") as ring:
        assert ring.credentials
        directory = shutil.copytree(ring.credentials, tmp_path / "credentials")
        with Client(credentials=directory, endpoint=ring.endpoint) as kv:
            wait_for_streams(kv, 1)
            # A denied ring request would stop the routing, and discard the stream whose handshake has failed.
            monkeypatch.setattr(Router, "_is_ring_due", lambda *_: False)
            old = streams_of(kv)
            with (directory / "tls.crt").open("a") as certificate:
                certificate.write("\n")
            wait_until(lambda: kv.put("a", "x") and has_ended(old))
            wait_for_streams(kv, 1)
            old = streams_of(kv)
            (directory / "token").write_text("forged")
            wait_until(lambda: is_denied(kv) and any(stream.failed_handshakes for stream in streams_of(kv)))
            wait_until(lambda: has_ended(old))
            (directory / "token").unlink()
            wait_for_streams(kv, 1)
            forbid_endpoints(monkeypatch)
            assert kv.get("a").text == "x"


def test_concurrent_tasks_share_messages_and_survive_cancellations(
    dynamo: Ring, monkeypatch: pytest.MonkeyPatch
) -> None:
    kv = AsyncClient(new_bucket(), hedging=False, zone="zone-a")
    wait_for_streams(Blocking(kv), 3)

    batches: list[int] = []

    def record(requests: list[bytes]) -> Iterator[bytes]:
        batches.append(len(requests))
        return pack(requests)

    async def main() -> None:
        async with kv:
            await asyncio.gather(*(kv.put(str(number), str(number)) for number in range(40)))
            monkeypatch.setattr("dynamo_kv._streams.pack", record)
            tasks = [asyncio.create_task(kv.get(str(number))) for number in range(40)]
            await asyncio.sleep(0)
            for task in tasks[::2]:
                task.cancel()
            assert [(await task).text for task in tasks[1::2]] == [str(number) for number in range(1, 40, 2)]
            assert [stream.is_ready() for stream in streams_of(kv)] == [True] * 3

    asyncio.run(main())
    assert max(batches) >= 5


def test_streams_end_when_the_client_is_closed_or_collected(dynamo: Ring) -> None:
    kv = dynamo.client()
    wait_for_streams(kv, 3)
    streams = streams_of(kv)
    kv.close()
    assert has_ended(streams)
    wait_for_streams(kv, 3)
    streams = streams_of(kv)
    del kv
    gc.collect()
    wait_until(lambda: has_ended(streams))


def test_a_tolerance_skips_the_renewal_and_a_logout_holds(dynamo: Ring) -> None:
    with dynamo.client() as kv:
        kv.create("session", "alice", ttl=100_000)
        expiry = kv.get_linearizable("session").expires_at
        assert kv.get_and_touch("session", 100_000, tolerance=0.01).text == "alice"
        assert kv.get_linearizable("session").expires_at == expiry
        assert kv.get_and_touch("session", 200_000, tolerance=0.01).text == "alice"
        assert kv.get_linearizable("session").expires_at != expiry
        kv.delete("session")
        assert not kv.get_and_touch("session", 200_000, tolerance=0.01)


def test_unreachable_members_and_an_unknown_zone_are_logged_once(
    dynamo: Ring, connect: Callable[..., Any], caplog: pytest.LogCaptureFixture
) -> None:
    kv = connect(zone="nowhere")
    wait_for_streams(kv, 3)
    zone_warning = "no member is in the client's zone 'nowhere'; check DYNAMO_ZONE"
    wait_until(lambda: caplog.messages == [zone_warning])
    router = kv._routing.router()
    with socket.socket() as closed, pytest.MonkeyPatch.context() as patch:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        decode = _ring.Ring.decode

        def decode_unreachable(reply: Any) -> _ring.Ring | None:
            for member in reply.ring.members:
                member.client_address = address
            return decode(reply)

        patch.setattr(_ring.Ring, "decode", decode_unreachable)
        router._mark_suspect()
        wait_until(lambda: kv.ping() or sum(stream.failed_handshakes > 3 for stream in streams_of(kv)) == 3)
    assert len(caplog.messages) == 2
    assert caplog.messages[1].startswith("cannot connect to member node-")
    assert f" at {address}, " in caplog.messages[1]
