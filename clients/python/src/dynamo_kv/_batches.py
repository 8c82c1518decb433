"""Operations on many keys. They work in chunks, and each chunk has the client's timeout."""

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping

from . import _kv_pb2 as kv
from ._attempts import Operation, Target
from ._errors import Invalid
from ._failures import Failure
from ._found import Found, Key, Ttl, Value, decode_found, decode_name, encode_name, encode_ttl, encode_value
from ._operations import Operations
from ._steps import BATCH_GET, BATCH_PUT, SERVE, Steps

# The result of one attempt at a batch of writes: the node, the start time, the RPC's failure, and by position the
# result of each entry that has one (None for a success).
BatchResult = tuple[Target, float, Failure | None, dict[int, Failure | None]]

# The protocol's limits on the keys of one request, and on the length of a key.
CHUNK_KEYS, KEY_BYTES_MAX = 100, 4096
# Keys, values and contexts of one BatchPut. A larger entry is sent alone.
BATCH_BYTES_MAX = 1 << 20
NO_RESULT = Failure("UNAVAILABLE", "the node returned no result for this key", outcome="unknown")


def get_many[K: Key](client: Operations, names: Iterable[K]) -> Steps[dict[K, Found]]:
    """Reads many keys."""
    if isinstance(names, (str, bytes)):
        raise TypeError("get_many() takes a list of keys; use get() for one key")
    keys = {name: encode_name(name) for name in names}
    found: dict[bytes, Found] = {}
    with client.start("get_many") as operation:
        for chunk in _chunks(operation, dict.fromkeys(keys.values())):
            replies = yield from _read_chunk(client, operation, chunk)
            for key in chunk:
                if key not in replies:
                    operation.key = key
                    operation.reset_deadline()
                    replies[key] = yield from client.read(operation, key)
                found[key] = decode_found(client.bucket, key, replies[key])
    return {name: found[key] for name, key in keys.items()}


def put_many[K: Key](client: Operations, items: Mapping[K, Value] | Iterable[tuple[K, Value]], ttl: Ttl) -> Steps[None]:
    """Replaces the values of many keys."""
    values: dict[bytes, bytes] = {}
    for item in items.items() if isinstance(items, Mapping) else items:
        # A string of two characters would unpack as a pair.
        if isinstance(item, (str, bytes, int)):
            raise TypeError("put_many() takes a dict or (key, value) pairs; use put() for one key")
        name, value = item
        values[encode_name(name)] = encode_value(value)
    with client.start("put_many").as_write(is_batch=True) as operation:
        ttl_ms = encode_ttl(ttl)
        _check_lengths(values)
        for chunk in _chunks(operation, values):
            replies = yield from _read_chunk(client, operation, chunk)
            puts = [
                client.put_request(key, values[key], replies[key].context, ttl_ms) for key in chunk if key in replies
            ]
            for batch in _split_by_size(puts):
                yield from _write_batch(operation, batch, _attempt_puts)
            for key in chunk:
                if key not in replies:
                    operation.key = key
                    operation.reset_deadline()
                    yield from client.overwrite(operation, key, values[key], ttl_ms)


def delete_many(client: Operations, names: Iterable[Key]) -> Steps[None]:
    """Deletes all values of many keys."""
    if isinstance(names, (str, bytes)):
        raise TypeError("delete_many() takes a list of keys; use delete() for one key")
    keys = dict.fromkeys(map(encode_name, names))
    with client.start("delete_many").as_write(is_batch=True) as operation:
        _check_lengths(keys)
        for chunk in _chunks(operation, keys):
            yield from _write_batch(operation, [client.delete_request(key) for key in chunk], _attempt_deletes)


def _check_lengths(keys: Iterable[bytes]) -> None:
    """Rejects a key that a node would reject only after earlier chunks were written."""
    for key in keys:
        if not 0 < len(key) <= KEY_BYTES_MAX:
            raise Invalid(f"a key has {len(key)} bytes; it must have 1 to {KEY_BYTES_MAX}", key=decode_name(key))


def _chunks(operation: Operation, keys: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Yields the keys in chunks, and restarts the operation's timeout for each chunk."""
    remaining = iter(keys)
    while chunk := list(itertools.islice(remaining, CHUNK_KEYS)):
        operation.key = b""
        operation.reset_deadline()
        yield chunk


def _split_by_size(puts: list[kv.PutRequest]) -> Iterator[list[kv.PutRequest]]:
    batch: list[kv.PutRequest] = []
    total = 0
    for put in puts:
        size = len(put.key) + len(put.value) + len(put.context)
        if batch and total + size > BATCH_BYTES_MAX:
            yield batch
            batch, total = [], 0
        batch.append(put)
        total += size
    if batch:
        yield batch


def _read_chunk(client: Operations, operation: Operation, keys: list[bytes]) -> Steps[dict[bytes, kv.GetResponse]]:
    """Reads keys with BatchGet. Omits the keys whose values do not fit into a reply; those need a single Get."""
    replies: dict[bytes, kv.GetResponse] = {}
    operation.start_request()
    while keys:
        # Replies have the default size limit, so that each arrives in time over a slow connection.
        request = kv.BatchGetRequest(requests=[client.get_request(key) for key in keys])
        node, started, reply = yield from operation.attempt(BATCH_GET, request)
        if isinstance(reply, Failure):
            yield from operation.back_off(reply, node, started)
            continue
        pending, failures = [], {}
        for key, result in zip(keys, reply.results, strict=True):
            if result.response.left_out or result.error.reason == "VALUE_TOO_LARGE":
                continue
            if result.HasField("response"):
                replies[key] = result.response
                continue
            pending.append(key)
            if result.error.reason != "REPLY_FULL":
                failures[key] = Failure.from_entry(result.error)
        if failures:
            yield from _back_off_entries(operation, node, failures, len(pending) < len(keys))
        elif pending:
            operation.reset_deadline()
            operation.start_request()
        keys = pending
    operation.key = b""
    return replies


def _write_batch[Write: (kv.PutRequest, kv.DeleteRequest)](
    operation: Operation, writes: list[Write], attempt: Callable[[Operation, list[Write]], Steps[BatchResult]]
) -> Steps[None]:
    """Sends a batch, and retries the failed entries with their original op_id."""
    operation.start_request()
    while writes:
        node, started, rpc_failure, results = yield from attempt(operation, writes)
        failures: dict[bytes, Failure] = {}
        for position, write in enumerate(writes):
            failure = results.get(position, rpc_failure or NO_RESULT)
            operation.record_outcome(failure.outcome if failure else "unknown")
            if failure and failure.reason != "KEY_NOT_FOUND":
                failures[write.key] = failure
                operation.history.record(write.op_id, started, failure.outcome)
        has_progressed = len(failures) < len(writes)
        has_permanent_entry = any(entry is not rpc_failure and not entry.is_retryable() for entry in failures.values())
        if failures and rpc_failure and not has_permanent_entry:
            yield from operation.back_off(rpc_failure, node, started, has_progressed=has_progressed)
        elif failures:
            entries = {key: failure for key, failure in failures.items() if failure is not rpc_failure}
            yield from _back_off_entries(operation, node, entries, has_progressed)
        writes = [write for write in writes if write.key in failures]
    operation.key = b""


def _back_off_entries(
    operation: Operation, node: Target, failures: dict[bytes, Failure], has_progressed: bool
) -> Steps[None]:
    """Raises the first permanent failure, if there is one. Otherwise backs off for the first failure."""
    operation.key = min(failures, key=lambda key: failures[key].is_retryable())
    yield from operation.back_off(failures[operation.key], node, None, has_progressed=has_progressed)


def _attempt_puts(operation: Operation, puts: list[kv.PutRequest]) -> Steps[BatchResult]:
    node, started, reply = yield from operation.attempt(BATCH_PUT, kv.BatchPutRequest(requests=puts))
    if isinstance(reply, Failure):
        return node, started, reply, {}
    results = {
        position: None if result.HasField("response") else Failure.from_entry(result.error)
        for position, result in enumerate(reply.results)
    }
    return node, started, None, results


def _attempt_deletes(operation: Operation, deletes: list[kv.DeleteRequest]) -> Steps[BatchResult]:
    requests = [kv.Request(id=number, delete=delete) for number, delete in enumerate(deletes, 1)]
    node, started, (messages, failure) = yield from operation.attempt(SERVE, kv.Requests(requests=requests))
    results = {
        response.id - 1: None if response.HasField("delete") else Failure.from_entry(response.error)
        for message in messages
        for response in message.responses
    }
    return node, started, failure, results
