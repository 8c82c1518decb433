"""Single-key operations on plain values, as steps that both clients execute."""

import logging
import os
import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Literal, get_args

from . import _kv_pb2 as kv
from ._attempts import Operation, Shared
from ._conflict_backoff import ConflictBackoff
from ._errors import Conflict, Error, Invalid
from ._failures import NODE_TOO_OLD, OLDER_RELEASE
from ._found import (
    AbsentConflict,
    Found,
    Key,
    Ttl,
    Value,
    decode_found,
    decode_name,
    encode_name,
    encode_ttl,
    encode_ttls,
    encode_value,
    latest_expiry,
)
from ._nodes import REPLY_BYTES_MAX
from ._quorum import Quorum, with_quorum
from ._steps import (
    DELETE,
    DELETE_IF,
    ENSURE_BUCKET,
    GET,
    GET_AND_TOUCH,
    GET_LINEARIZABLE,
    OVERWRITE,
    PUT,
    PUT_IF,
    REPLICA_GET,
    Pause,
    Steps,
)

Policy = Literal["siblings", "lww", "counter", "set", "map", "flag", "register"]
Merge = Callable[[list[bytes]], Value]
# Builds the write of one round of an update from that round's read.
Plan = Callable[[kv.GetResponse], kv.PutRequest]

# Rounds of an update in a siblings bucket. Any remaining siblings are left to the next update.
ROUNDS_MAX = 8
# The maximum pause before the second round. It doubles, so that concurrent updaters stop colliding.
ROUND_PAUSE_S = 0.01
# The `expires_at_ms` of a value that never expires, even in a bucket with a TTL.
NO_EXPIRY_MS = 2**64 - 1
# For requests that work with any key. An unused key avoids transferring a value.
PROBE_KEY = b"\0"
# Keys per listing request, and its timeouts. A node reports its progress every 0.5 s.
LISTING_KEYS = 10_000
LISTING_S, LISTING_ATTEMPT_S = 10.0, 2.0

log = logging.getLogger("dynamo_kv")


@dataclass(frozen=True)
class Operations:
    """A client's options, and its operations on plain values. See ``Client`` for their contracts."""

    shared: Shared
    bucket: str
    timeout: float
    attempt_timeout: float
    quorum: Quorum

    def __post_init__(self) -> None:
        if not (self.timeout > 0 and self.attempt_timeout > 0):
            raise Invalid("timeout and attempt_timeout must be positive")

    def start(self, name: str, key: bytes = b"") -> Operation:
        """Starts an operation with this client's timeouts."""
        return Operation(self.shared, name, self.bucket, key, self.timeout, self.attempt_timeout)

    # --- Reads

    def get(self, name: Key) -> Steps[Found]:
        """Reads a key."""
        key = encode_name(name)
        with self.start("get", key) as operation:
            return decode_found(self.bucket, key, (yield from self.read(operation, key)))

    def get_linearizable(self, name: Key) -> Steps[Found]:
        """Reads a key in order with its conditional writes."""
        key = encode_name(name)
        with self.start("get_linearizable", key) as operation:
            return decode_found(self.bucket, key, (yield from self._read_linearizable(operation, key)))

    def _read_linearizable(self, operation: Operation, key: bytes) -> Steps[kv.GetResponse]:
        return (yield from operation.send(GET_LINEARIZABLE, self.get_request(key, REPLY_BYTES_MAX)))

    def ping(self) -> Steps[None]:
        """Reads an unused key."""
        with self.start("ping") as operation:
            yield from self.read(operation, PROBE_KEY)

    def read(self, operation: Operation, key: bytes) -> Steps[kv.GetResponse]:
        """Reads a key as a part of ``operation``."""
        return (yield from operation.send(GET, self.get_request(key, REPLY_BYTES_MAX)))

    def get_request(self, key: bytes, reply_bytes_max: int = 0) -> kv.GetRequest:
        """Builds a read that also succeeds for an absent key."""
        request = kv.GetRequest(bucket=self.bucket, key=key, absent_ok=True, reply_bytes_max=reply_bytes_max)
        return with_quorum(request, self.quorum)

    def keys(self, prefix: Key, token: bytes) -> Steps[tuple[list[str], bytes]]:
        """Returns the next keys of a listing and the continuation token, which is empty at the end."""
        start = encode_name(prefix)
        with Operation(self.shared, "keys", self.bucket, start, LISTING_S, LISTING_ATTEMPT_S) as operation:
            request = kv.ListKeysRequest(bucket=self.bucket, prefix=start, page_token=token, limit=LISTING_KEYS)
            pages = yield from operation.list_pages(request)
            names = [decode_name(key) for page in pages for key in page.keys]
            return names, pages[-1].next_page_token if pages else b""

    # --- Writes

    def put(self, name: Key, value: Value, seen: Found | None, ttl: Ttl) -> Steps[Found]:
        """Replaces the current values, or exactly those of ``seen``."""
        key, data = encode_name(name), encode_value(value)
        with self.start("put", key).as_write() as operation:
            if seen is None:
                return (yield from self.overwrite(operation, key, data, encode_ttl(ttl)))
            return (yield from self._put(operation, self.put_request(key, data, seen.context, encode_ttl(ttl))))

    def overwrite(self, operation: Operation, key: bytes, value: bytes, ttl_ms: int) -> Steps[Found]:
        """Replaces all values of a key."""
        put, read = self.put_request(key, value, b"", ttl_ms), with_quorum(kv.GetRequest(), self.quorum)
        quorum = {field.name: replicas for field, replicas in read.ListFields()}
        return self._write_result(put, (yield from operation.send(OVERWRITE, kv.OverwriteRequest(put=put, **quorum))))

    def add(self, name: Key, value: Value, ttl: Ttl) -> Steps[Found]:
        """Writes without a context (a blind write)."""
        key, data = encode_name(name), encode_value(value)
        with self.start("add", key).as_write() as operation:
            return (yield from self._put(operation, self.put_request(key, data, b"", encode_ttl(ttl))))

    def put_request(self, key: bytes, value: bytes, context: bytes, ttl_ms: int) -> kv.PutRequest:
        """Builds a write with a new op_id."""
        request = kv.PutRequest(
            bucket=self.bucket, key=key, value=value, context=context, ttl_ms=ttl_ms, op_id=os.urandom(16)
        )
        return with_quorum(request, self.quorum)

    def _put(self, operation: Operation, request: kv.PutRequest) -> Steps[Found]:
        return self._write_result(request, (yield from operation.send(PUT, request)))

    def _write_result(self, request: kv.PutRequest, reply: kv.PutResponse) -> Found:
        return Found(
            bucket=self.bucket,
            key=decode_name(request.key),
            values=(request.value,),
            context=reply.context,
            fencing_token=reply.info.fencing_token,
            fallbacks_counted=reply.info.fallbacks_counted,
        )

    def delete(self, target: Key | Found) -> Steps[None]:
        """Deletes the values of a ``Found``, or all values of a key."""
        if not isinstance(target, Found):
            request = self.delete_request(encode_name(target))
        elif target.context:
            request = self.delete_request(encode_name(target.key), target.context)
        else:
            # The key has never existed.
            return
        with self.start("delete", request.key).as_write() as operation:
            try:
                yield from operation.send(DELETE, request)
            except Error as error:
                if error.reason != "KEY_NOT_FOUND":
                    raise

    def delete_request(self, key: bytes, context: bytes = b"") -> kv.DeleteRequest:
        """Builds a delete with a new op_id. Without a context, it deletes all values."""
        request = kv.DeleteRequest(
            bucket=self.bucket, key=key, context=context, force=not context, op_id=os.urandom(16)
        )
        return with_quorum(request, self.quorum)

    def update(self, name: Key, merge: Merge, ttl: Ttl, initial_ttl: Ttl) -> Steps[Found]:
        """Runs a read-modify-write that loses no concurrent update, and keeps the expiry unless a TTL applies."""
        key = encode_name(name)
        with self.start("update", key).as_write() as operation:
            ttl_ms, initial_ttl_ms = encode_ttls(ttl, initial_ttl)
            current = yield from self.read(operation, key)
            # A bucket without a policy keeps siblings.
            policy_version = current.info.bucket_version
            is_lww = policy_version > 0 and (yield from self._is_lww(operation, policy_version))
            expiry = 0

            def plan(current: kv.GetResponse) -> kv.PutRequest:
                nonlocal expiry
                reject_crdt(operation, current)
                value = encode_value(merge([version.value for version in current.versions]))
                operation.reset_deadline()
                # A concurrent sibling without an expiry must not remove the expiry that an earlier round kept.
                expiry = latest_expiry(current) or (0 if is_lww else expiry)
                request = self.put_request(key, value, current.context, ttl_ms)
                return with_expiry(request, current, expiry, initial_ttl_ms)

            loop = self._compare_and_swap if is_lww else self._merge_siblings
            return (yield from loop(operation, key, current, plan))

    def _is_lww(self, operation: Operation, policy_version: int) -> Steps[bool]:
        request = kv.ReplicaGetRequest(bucket=self.bucket, key=PROBE_KEY, bucket_version=policy_version)
        return (yield from operation.send(REPLICA_GET, request)).rules.last_write_wins

    def _merge_siblings(self, operation: Operation, key: bytes, current: kv.GetResponse, plan: Plan) -> Steps[Found]:
        """Writes the merged value and reads again, until one value is left."""
        pause = ROUND_PAUSE_S
        for is_last in [False] * (ROUNDS_MAX - 1) + [True]:
            request = plan(current)
            written: Found | None = None
            try:
                written = yield from self._put(operation, request)
            except Error as error:
                # Concurrent writers have reached the sibling limit. The next round replaces their values.
                if error.reason != "TOO_MANY_SIBLINGS" or is_last:
                    raise
            operation.reset_deadline()
            try:
                current = yield from self.read(operation, key)
            except Error:
                if written is None:
                    raise
                return written
            if written and (is_last or len(current.versions) + current.left_out <= 1):
                break
            yield Pause(random.uniform(0, pause))
            pause *= 2
        return decode_found(self.bucket, key, current)

    def _compare_and_swap(self, operation: Operation, key: bytes, current: kv.GetResponse, plan: Plan) -> Steps[Found]:
        """Writes conditionally, and reads again after each conflict."""
        backoff = ConflictBackoff(self.timeout)
        while True:
            request = plan(current)
            if not current.versions:
                # An empty context is the condition that the key has no value.
                request.context = b""
            try:
                return (yield from self._put_if(operation, request))
            except Conflict:
                if (pause := backoff.on_conflict()) is None:
                    raise
            if pause:
                yield Pause(pause)
            operation.reset_deadline()
            current = yield from self.read(operation, key)

    # --- Conditional writes

    def put_if(self, call: str, name: Key, value: Value, context: bytes, ttl: Ttl) -> Steps[Found]:
        """Writes if the key is unchanged since ``context``, or without a context if it has no value."""
        key, data = encode_name(name), encode_value(value)
        with self.start(call, key).as_write() as operation:
            return (yield from self._put_if(operation, self.put_request(key, data, context, encode_ttl(ttl))))

    def delete_if(self, found: Found) -> Steps[Found]:
        """Deletes if the key is unchanged."""
        if not isinstance(found, Found):
            raise TypeError(f"delete_if() takes the result of a read or a write, not {type(found).__name__}")
        key = encode_name(found.key)
        with self.start("delete_if", key).as_write() as operation:
            require_value(operation, found, "the key has no value to delete")
            request = kv.DeleteIfRequest(delete=self.delete_request(key, found.context))
            reply = yield from operation.send(DELETE_IF, request)
            if not reply.HasField("written"):
                raise self._conflict(operation, reply.there)
            absent = kv.GetResponse(context=reply.written.context, info=reply.written.info)
            return decode_found(self.bucket, key, absent)

    def update_atomic(self, name: Key, function: Callable[[Found], Value], ttl: Ttl, initial_ttl: Ttl) -> Steps[Found]:
        """Replaces a value with the result of ``function``."""
        with self.start("update_atomic", encode_name(name)).as_write() as operation:
            written = yield from self._swap(operation, lambda found: encode_value(function(found)), ttl, initial_ttl)
            assert written
            return written

    def put_if_present(self, name: Key, value: Value, ttl: Ttl) -> Steps[bool]:
        """Replaces a value unless it is absent, or was deleted concurrently with its last write."""
        data = encode_value(value)
        with self.start("put_if_present", encode_name(name)).as_write() as operation:
            written = yield from self._swap(operation, lambda found: data if found and not found.deleted else None, ttl)
            return written is not None

    def _swap(
        self, operation: Operation, function: Callable[[Found], bytes | None], ttl: Ttl, initial_ttl: Ttl = None
    ) -> Steps[Found | None]:
        """Runs a compare-and-swap loop that starts with a linearizable read, and continues from each conflict.

        Returns None, without a write, if ``function`` does.
        """
        key, (ttl_ms, initial_ttl_ms) = operation.key, encode_ttls(ttl, initial_ttl)
        current = yield from self._read_linearizable(operation, key)
        backoff = ConflictBackoff(self.timeout)
        while True:
            reject_crdt(operation, current)
            if (value := function(decode_found(self.bucket, key, current))) is None:
                return None
            operation.reset_deadline()
            request = self.put_request(key, value, current.context if current.versions else b"", ttl_ms)
            request = with_expiry(request, current, latest_expiry(current), initial_ttl_ms)
            reply = yield from operation.send(PUT_IF, kv.PutIfRequest(put=request))
            if reply.HasField("written"):
                return self._write_result(request, reply.written)
            if (pause := backoff.on_conflict()) is None:
                raise self._conflict(operation, reply.there)
            if pause:
                yield Pause(pause)
            current = reply.there
            if current.left_out:
                # A read has a higher size limit than a conflict.
                operation.reset_deadline()
                current = yield from self._read_linearizable(operation, key)

    def touch(self, found: Found, ttl: Ttl) -> Steps[Found]:
        """Rewrites a value with a new TTL. Keeps the expiry if neither the call nor the bucket has a TTL."""
        key = encode_name(found.key)
        with self.start("touch", key).as_write() as operation:
            ttl_ms = encode_ttl(ttl)
            require_value(operation, found, "the key has no value to renew")
            request = self.put_request(key, found.value, found.context, ttl_ms)
            if ttl is None:
                expiry = found._latest_expiry_ms
                if expiry is None:
                    # A stale replica could return the expiry of an older version than the condition's.
                    strict = replace(self, quorum=replace(self.quorum, pr="quorum"))
                    expiry = latest_expiry((yield from strict.read(operation, key)))
                request.default_expires_at_ms = expiry
            return (yield from self._put_if(operation, request))

    def get_and_touch(self, name: Key, ttl: Ttl, tolerance: float) -> Steps[Found]:
        """Reads a key and renews its TTL. A concurrent write counts as the renewal; a concurrent delete wins."""
        key = encode_name(name)
        if ttl is None:
            raise TypeError("get_and_touch() needs a ttl")
        with self.start("get_and_touch", key).as_write() as operation:
            ttl_ms = encode_ttl(ttl)
            if not 0 <= tolerance < 1:
                raise Invalid(f"tolerance is {tolerance}; it must be a share of the TTL, at least 0 and less than 1")
            write = with_quorum(kv.PutRequest(), self.quorum)
            request = kv.GetAndTouchRequest(
                get=self.get_request(key, REPLY_BYTES_MAX),
                ttl_ms=ttl_ms,
                tolerance_ms=int(ttl_ms * tolerance),
                **{field.name: replicas for field, replicas in write.ListFields()},
            )
            found = decode_found(self.bucket, key, (yield from operation.send(GET_AND_TOUCH, request)))
            if found.data is not None:
                raise operation.error(Invalid, "the key holds a CRDT, which cannot be touched")
            if found.deleted:
                return replace(found, values=(), expires_at=None)
            if found:
                # Raises `Invalid` if siblings differ.
                _ = found.value
            return found

    def _put_if(self, operation: Operation, request: kv.PutRequest) -> Steps[Found]:
        reply = yield from operation.send(PUT_IF, kv.PutIfRequest(put=request))
        if reply.HasField("written"):
            return self._write_result(request, reply.written)
        raise self._conflict(operation, reply.there)

    def _conflict(self, operation: Operation, reply: kv.GetResponse) -> Conflict:
        current = decode_found(self.bucket, operation.key, reply)
        message = "the key already exists or has changed" if current else "the value was deleted or has expired"
        error = operation.error(Conflict, message, reason="CONFLICT")
        error.current = current
        return error

    # --- Buckets

    def ensure_bucket(self, policy: Policy, ttl: Ttl) -> Steps[None]:
        """Creates the bucket's policy if it has none. Logs a warning if the bucket has a different TTL."""
        with self.start("ensure_bucket").as_write() as operation:
            if policy not in get_args(Policy):
                raise Invalid(f"unknown policy {policy!r}; use one of {', '.join(get_args(Policy))}")
            conflict = f"CONFLICT_{policy.upper()}"
            request = kv.EnsureBucketRequest(bucket=self.bucket, conflict=conflict, ttl_ms=encode_ttl(ttl))
            reply = yield from operation.send(ENSURE_BUCKET, request)
            if not reply.HasField("ttl_ms"):
                message = f"{NODE_TOO_OLD}: its response lacks the bucket's TTL"
                raise operation.error(Invalid, message, reason=OLDER_RELEASE)
        if reply.ttl_ms != request.ttl_ms:
            bucket, actual, requested = self.bucket or "default", format_ttl(reply.ttl_ms), format_ttl(request.ttl_ms)
            message = "bucket %s keeps its TTL (%s) instead of the requested one (%s); to change it, run `%s`"
            log.warning(message, bucket, actual, requested, f"dynamoctl bucket set {bucket} --ttl {requested}")


def require_value(operation: Operation, found: Found, message: str) -> None:
    """Raises a conflict if ``found``, the condition of a write, is absent."""
    if not found:
        error = operation.error(AbsentConflict, message, reason="CONFLICT")
        error.current = found
        raise error


def reject_crdt(operation: Operation, current: kv.GetResponse) -> None:
    """Raises ``Invalid`` if a read-modify-write has read a CRDT."""
    if current.HasField("typed"):
        raise operation.error(Invalid, "the key holds a CRDT; change it through its handle, e.g. map()")


def with_expiry(request: kv.PutRequest, current: kv.GetResponse, expiry: int, initial_ttl_ms: int) -> kv.PutRequest:
    """Makes the write of a read-modify-write keep ``expiry`` unless a TTL applies, and returns the request."""
    if initial_ttl_ms and not current.versions:
        request.ttl_ms = initial_ttl_ms
    elif initial_ttl_ms:
        request.expires_at_ms = expiry or NO_EXPIRY_MS
    elif not request.ttl_ms:
        request.default_expires_at_ms = expiry
    return request


def format_ttl(milliseconds: int) -> str:
    """Formats a TTL as an argument of ``dynamoctl bucket set --ttl``."""
    if not milliseconds:
        return "never"
    return f"{milliseconds}ms" if milliseconds % 1000 else f"{milliseconds // 1000}s"
