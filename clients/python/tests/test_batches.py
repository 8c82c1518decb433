"""put_many and delete_many on a real cluster. The conformance vectors cover their retries."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from dynamo_kv import Client, Invalid
from dynamo_kv import _kv_pb2 as pb
from dynamo_kv.testing import Ring

pytestmark = pytest.mark.usefixtures("long_timeouts")


def test_put_many_replaces_and_delete_many_deletes(dynamo: Ring) -> None:
    kv = dynamo.client()
    kv.add("7", "sibling")
    kv.add("7", "other sibling")
    items = {str(number): f"value {number}".encode() for number in range(250)}
    kv.put_many([("8", b"overridden"), *items.items()], ttl=600)
    found = kv.get_many(items)
    assert {key: entry.values for key, entry in found.items()} == {key: (value,) for key, value in items.items()}
    assert all(entry.expires_at for entry in found.values())
    kv.delete_many([*list(items)[1:], "absent", "7"])
    assert [key for key, entry in kv.get_many(items).items() if entry] == ["0"]


def test_async_batches(dynamo: Ring) -> None:
    async def use() -> None:
        async with dynamo.async_client() as kv:
            await kv.put_many({"a": "x", "b": "y"})
            await kv.delete_many(["a"])
            assert [found.values for found in (await kv.get_many(["a", "b"])).values()] == [(), (b"y",)]

    asyncio.run(use())


def test_put_many_handles_large_values_and_oversized_siblings(dynamo: Ring) -> None:
    kv = dynamo.client()
    for number in range(5):
        kv.add("0", bytes([number]) * 1_000_000)
    items = {str(number): bytes([number + 10]) * 900_000 for number in range(8)}
    kv.put_many(items)
    assert {key: found.value for key, found in kv.get_many(items).items()} == items


def test_a_rejected_entry_is_named_and_earlier_writes_make_the_outcome_unknown(dynamo: Ring) -> None:
    kv = dynamo.client()
    with pytest.raises(Invalid) as raised:
        kv.put_many({"small": b"x", "large": b"x" * 1_100_000})
    assert (raised.value.key, raised.value.reason, raised.value.outcome) == ("large", "VALUE_TOO_LARGE", "unknown")
    with pytest.raises(Invalid) as raised:
        kv.put_many({"large": b"x" * 1_100_000})
    assert raised.value.outcome == "not_applied"


def test_arguments_are_validated_before_anything_is_sent() -> None:
    kv = Client(endpoint="127.0.0.1:1", timeout=0.1)
    valid = {str(number): "x" for number in range(150)}
    kv.put_many({})
    kv.delete_many([])
    with pytest.raises(TypeError, match="not int"):
        kv.put_many({**valid, "last": 1})  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="pairs"):
        kv.put_many(["ab"])  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="list of keys"):
        kv.delete_many("abc")
    with pytest.raises(Invalid, match="ttl is -1"):
        kv.put_many(valid, ttl=-1)
    with pytest.raises(Invalid, match=r"delete_many default: a key has 0 bytes.*nothing was written"):
        kv.delete_many([*valid, ""])


def test_a_batch_that_progresses_does_not_use_the_retry_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dynamo_kv._attempts.PAUSE_MAX_S", 0.001)
    deleted = []

    def accept_one_entry(message: bytes, _: object) -> Iterator[bytes]:
        first, *rest = pb.Requests.FromString(message).requests
        deleted.append(first.delete.key.decode())
        overloaded = pb.Error(code=grpc.StatusCode.RESOURCE_EXHAUSTED.value[0], reason="OVERLOADED")
        responses = [pb.Response(id=first.id, delete={}), *(pb.Response(id=one.id, error=overloaded) for one in rest)]
        yield pb.Responses(responses=responses).SerializeToString()

    serve: grpc.RpcMethodHandler[bytes, bytes] = grpc.unary_stream_rpc_method_handler(accept_one_entry)
    methods = {"Serve": serve}
    server = grpc.server(ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("dynamo.v1.KeyValue", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    keys = [str(number) for number in range(30)]
    try:
        with Client(endpoint=f"127.0.0.1:{port}") as kv:
            kv.delete_many(keys)
    finally:
        server.stop(None).wait()
    assert deleted == keys
