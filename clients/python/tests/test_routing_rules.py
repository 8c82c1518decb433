"""The rules of routing and hedging that need no nodes."""

import hashlib
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from dynamo_kv import Client, Invalid
from dynamo_kv import _kv_pb2 as kv
from dynamo_kv._config import RoutingSettings, load_routing
from dynamo_kv._hedging import HedgeDelay
from dynamo_kv._location import Location
from dynamo_kv._process import process
from dynamo_kv._ring import Ring, partition_of
from dynamo_kv._router import Router, select
from dynamo_kv._steps import GET, PUT, Method
from dynamo_kv._streams import Exchange, Identity, Stream, pack, reopen_pause


def ring_response() -> kv.GetRingResponse:
    members = [kv.RingMember(member_id=name, zone=zone) for name, zone in zip("abc", "xyy", strict=True)]
    ring = kv.Ring(cluster_id=bytes(16), epoch=2, factor=3, members=members, owners=[0])
    return kv.GetRingResponse(ring=ring, primaries=[0, 2, 1])


def ring() -> Ring:
    decoded = Ring.decode(ring_response())
    assert decoded
    return decoded


def test_a_partition_is_the_first_bits_of_the_hash() -> None:
    digest = hashlib.sha256(b"\0\0\0\7default\0\0\0\5alice").digest()
    partitions = [partition_of("", b"alice", count) for count in (1, 8, 256, 65536)]
    assert partitions == [0, digest[0] >> 5, digest[0], digest[0] * 256 + digest[1]]


@pytest.mark.parametrize(("zone", "order"), [("", "acb"), ("y", "cba"), ("elsewhere", "acb")])
def test_primaries_in_the_zone_come_first(zone: str, order: str) -> None:
    assert "".join(member.id for member in ring().primaries("b", b"key", zone)) == order


@pytest.mark.parametrize(
    "damage",
    [
        lambda reply: reply.ClearField("primaries"),
        lambda reply: reply.ClearField("ring"),
        lambda reply: reply.primaries.append(0),
        lambda reply: reply.ring.members.pop(),
        lambda reply: reply.ring.ClearField("cluster_id"),
        lambda reply: (reply.ring.ClearField("factor"), reply.ClearField("primaries")),
        lambda reply: (reply.ring.owners.extend([1, 2]), reply.primaries.extend([0, 1, 2] * 2)),
    ],
)
def test_an_inconsistent_ring_is_rejected(damage: Callable[[kv.GetRingResponse], object]) -> None:
    reply = ring_response()
    damage(reply)
    assert Ring.decode(reply) is None


def test_the_hedge_delay_follows_recent_latencies() -> None:
    delay = HedgeDelay()
    for _ in range(15):
        delay.record(0.001)
    assert delay.seconds == 0.1
    delay.record(0.001)
    assert delay.seconds == 0.02
    for milliseconds in range(1, 129):
        delay.record(milliseconds / 1000)
    assert delay.seconds == 2 * 0.122
    for _ in range(128):
        delay.record(0.015)
    assert delay.seconds == 0.03


def test_the_hedge_budget_refills_with_requests() -> None:
    budget = Router(RoutingSettings(True, "", True), None, 1).hedge_budget
    for requests, hedges in (1000, 100), (19, 0), (22, 2):
        for _ in range(requests):
            budget.deposit()
        assert sum(budget.take() for _ in range(200)) == hedges


def ready_streams() -> list[Stream]:
    streams = [Stream(member, Location(""), ring(), Identity(), 0, lambda: None) for member in ring().members]
    for stream in streams:
        assert stream._finish_handshake(kv.GetRingResponse(member_id=stream.member.id, cluster_id=bytes(16)))
    return streams


def submit(stream: Stream, method: Method[Any, Any], request: object, now: float, hedge_delay: float) -> Exchange:
    exchange = Exchange(stream, method, now, now + 10, hedge_delay, on_silence=lambda _: None)
    assert stream.submit(exchange, request, (), may_hedge=True)
    return exchange


def test_an_overdue_member_is_last_and_gets_no_hedge() -> None:
    a, b, c = streams = ready_streams()
    now = a._created_at
    # The older request is not overdue, because writes have a longer delay.
    submit(a, PUT, kv.PutRequest(), now, 5)
    slow = submit(a, GET, kv.GetRequest(), now + 1, 1)
    assert select(streams, set(), now + 1.5) is a
    assert [select(streams, set(tried), now + 3) for tried in ("", "b", "bc", "abc")] == [b, c, a, None]
    assert select(streams, {"b", "c"}, now + 3, is_hedge=True) is None
    a._deliver([kv.Response(id=slow.id, get=kv.GetResponse())])
    assert select(streams, set(), now + 3) is a


def test_an_abandoned_request_ends_a_silent_stream_at_its_timeout() -> None:
    stream = ready_streams()[0]
    now = stream._created_at + 1
    hedged, waiting = (submit(stream, PUT, kv.PutRequest(), now + later, 1) for later in (0, 5))
    hedged.is_abandoned = True
    stream.expire_abandoned(now + 9)
    assert stream.is_ready()
    stream.expire_abandoned(now + 11)
    assert not stream.is_ready()
    assert (waiting.result.is_retryable(), waiting.result.outcome) == (True, "unknown")


def test_an_idle_stream_applies_the_timeout_of_an_abandoned_request() -> None:
    stream = ready_streams()[0]
    hedged = submit(stream, PUT, kv.PutRequest(), stream._created_at, 1)
    hedged.is_abandoned, hedged.deadline = True, hedged.started
    stream._await_wakeup()
    assert (hedged.result.code, stream.is_ready()) == ("DEADLINE_EXCEEDED", False)


@pytest.mark.parametrize(("worker", "mule", "has_threads"), [(0, 0, False), (1, 0, True), (0, 1, True)])
def test_the_uwsgi_master_makes_no_background_calls(
    monkeypatch: pytest.MonkeyPatch, worker: int, mule: int, has_threads: bool
) -> None:
    monkeypatch.setitem(sys.modules, "uwsgi", SimpleNamespace(worker_id=lambda: worker, mule_id=lambda: mule))
    assert process.start_thread(lambda: None, "test") == has_threads


def test_waiting_requests_share_messages_of_at_most_64_kib() -> None:
    requests = [kv.Requests(requests=[{"id": number, "put": {"value": bytes(20_000)}}]) for number in range(7)]
    messages = map(kv.Requests.FromString, pack([request.SerializeToString() for request in requests]))
    assert [[entry.id for entry in message.requests] for message in messages] == [[0, 1, 2], [3, 4, 5], [6]]
    assert not list(pack([]))


def test_the_pause_doubles_with_failed_handshakes() -> None:
    assert [reopen_pause(failures) for failures in (0, 1, 2, 3, 6, 5000)] == [0.25, 0.25, 0.5, 1, 8, 8]


def test_options_override_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, text in ("ROUTING", " OFF "), ("ZONE", "east"), ("HEDGING", ""):
        monkeypatch.setenv(f"DYNAMO_{name}", text)
    assert load_routing(None, None, None) == RoutingSettings(False, "east", True)
    assert load_routing(True, "", False) == RoutingSettings(True, "", False)
    monkeypatch.setenv("DYNAMO_HEDGING", "maybe")
    with pytest.raises(Invalid, match="DYNAMO_HEDGING"):
        Client(endpoint="127.0.0.1:1")


@pytest.mark.parametrize("tolerance", [-0.1, 1, float("nan")])
def test_a_tolerance_must_be_a_share_of_the_ttl(tolerance: float) -> None:
    with pytest.raises(Invalid, match="tolerance"):
        Client(endpoint="127.0.0.1:1").get_and_touch("a", 60, tolerance=tolerance)
