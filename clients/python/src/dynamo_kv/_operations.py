"""What each call of a client does, as steps that both clients carry out."""

from __future__ import annotations

import itertools
import os
import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Literal, TypeVar, get_args

from . import _attempts as attempts
from . import _kv_pb2 as kv
from ._attempts import PAUSE_MAX_S, Failure, Operation, Pause, Shared, Steps
from ._errors import Conflict, Error, Invalid
from ._found import Found, Key, Value, found_out, name_in, name_out, ttl_in, value_in
from ._nodes import REPLY_BYTES_MAX
from ._quorum import Quorum, with_quorum

K = TypeVar("K", bound=Key)
Policy = Literal["siblings", "lww", "counter", "set", "map", "flag", "register"]

# What a node takes in one request.
BATCH = 100
# Rounds of an update. What is still unresolved then is left to the next one.
ROUNDS_MAX = 8
# The longest pause before the second round; it doubles, so that two who merge one key part company.
ROUND_PAUSE_S = 0.01
# Rounds of a compare-and-swap loop. A round is lost only if another writer succeeds.
SWAP_ROUNDS_MAX = 32
# Any key returns the bucket's rules. An unused key avoids transferring a value.
RULES_KEY = b"\0"
# Keys of one part of a listing, and how long it may take. Every half a second a node says how far it is.
LISTED = 10_000
LISTING_S, LISTING_ATTEMPT_S = 10.0, 2.0


@dataclass(frozen=True)
class Operations:
    """The operations of one client, with its options."""

    shared: Shared
    bucket: str
    timeout: float
    attempt_timeout: float
    quorum: Quorum

    def __post_init__(self) -> None:
        if not (self.timeout > 0 and self.attempt_timeout > 0):
            raise Invalid("a timeout is more than 0 seconds")

    def _begin(self, name: str, key: bytes = b"", bucket: str | None = None) -> Operation:
        bucket = self.bucket if bucket is None else bucket
        return Operation(self.shared, name, bucket, key, self.timeout, self.attempt_timeout)

    # --- Reads

    def get(self, name: Key) -> Steps[Found]:
        """Reads a key."""
        key = name_in(name)
        with self._begin("get", key) as operation:
            return found_out(self.bucket, key, (yield from self._get(operation, key)))

    def _get(self, operation: Operation, key: bytes) -> Steps[kv.GetResponse]:
        return (yield from operation.send(attempts.GET, self._get_request(key, REPLY_BYTES_MAX)))

    def _get_request(self, key: bytes, reply_bytes_max: int = 0) -> kv.GetRequest:
        request = kv.GetRequest(bucket=self.bucket, key=key, absent_ok=True, reply_bytes_max=reply_bytes_max)
        return with_quorum(request, self.quorum)

    def get_many(self, names: Iterable[K]) -> Steps[dict[K, Found]]:
        """Reads many keys."""
        if isinstance(names, (str, bytes)):
            raise TypeError("get_many() takes a list of keys; use get() for one key")
        wanted = dict.fromkeys(names)
        found: dict[K, Found] = {}
        rest = iter(wanted)
        while part := list(itertools.islice(rest, BATCH)):
            yield from self._get_part(part, found)
        return {name: found[name] for name in wanted}

    def _get_part(self, part: list[K], found: dict[K, Found]) -> Steps[None]:
        with self._begin("get_many") as operation:
            alone: list[K] = []
            while part:
                # Replies of the usual size, so that each comes in time over a slow connection.
                requests = [self._get_request(name_in(name)) for name in part]
                reply = yield from operation.send(attempts.BATCH_GET, kv.BatchGetRequest(requests=requests))
                again, failure = [], None
                for name, result in zip(part, reply.results, strict=True):
                    if result.response.left_out or result.error.reason == "VALUE_TOO_LARGE":
                        alone.append(name)
                    elif result.HasField("response"):
                        found[name] = found_out(self.bucket, name_in(name), result.response)
                    else:
                        again.append(name)
                        if result.error.reason != "REPLY_FULL":
                            operation.about(name_in(name))
                            failure = Failure.within(result.error)
                            if not failure.is_momentary():
                                break
                if failure:
                    yield from operation.failed(failure)
                elif again:
                    operation.renew()
                part = again
            for name in alone:
                key = name_in(name)
                operation.about(key)
                operation.renew()
                found[name] = found_out(self.bucket, key, (yield from self._get(operation, key)))

    def keys(self, prefix: Key, token: bytes) -> Steps[tuple[list[str], bytes]]:
        """Lists some keys, and says where the next ones begin; that is empty at the end."""
        start = name_in(prefix)
        with Operation(self.shared, "keys", self.bucket, start, LISTING_S, LISTING_ATTEMPT_S) as operation:
            request = kv.ListKeysRequest(bucket=self.bucket, prefix=start, page_token=token, limit=LISTED)
            pages = yield from operation.pages(request)
            names = [name_out(key) for page in pages for key in page.keys]
            return names, pages[-1].next_page_token if pages else b""

    # --- Writes

    def put(self, name: Key, value: Value, seen: Found | None, ttl: float | timedelta | None) -> Steps[Found]:
        """Replaces what is there, or exactly what was seen."""
        key = name_in(name)
        request = self._put_request(key, value_in(value), seen.context if seen is not None else b"", ttl)
        with self._begin("put", key).writes() as operation:
            left_out = seen is None
            while left_out:
                there = yield from self._get(operation, key)
                left_out = there.left_out > 0
                request = self._put_request(key, request.value, there.context, ttl)
                if left_out:
                    # What had no room in the reply is replaced in the next round.
                    yield from operation.send(attempts.PUT, request)
            return self._written(request, (yield from operation.send(attempts.PUT, request)))

    def add(self, name: Key, value: Value, ttl: float | timedelta | None) -> Steps[Found]:
        """Writes without a look at what is there."""
        key = name_in(name)
        request = self._put_request(key, value_in(value), b"", ttl)
        with self._begin("add", key).writes() as operation:
            return self._written(request, (yield from operation.send(attempts.PUT, request)))

    def _put_request(self, key: bytes, value: bytes, context: bytes, ttl: float | timedelta | None) -> kv.PutRequest:
        request = kv.PutRequest(
            bucket=self.bucket, key=key, value=value, context=context, ttl_ms=ttl_in(ttl), op_id=os.urandom(16)
        )
        return with_quorum(request, self.quorum)

    def _written(self, request: kv.PutRequest, reply: kv.PutResponse) -> Found:
        return Found(bucket=self.bucket, key=name_out(request.key), values=(request.value,), context=reply.context)

    def delete(self, what: Key | Found) -> Steps[None]:
        """Deletes what was found, or whatever is there."""
        key = name_in(what.key if isinstance(what, Found) else what)
        request = with_quorum(kv.DeleteRequest(bucket=self.bucket, key=key, op_id=os.urandom(16)), self.quorum)
        if isinstance(what, Found) and what.context:
            request.context = what.context
        elif isinstance(what, Found):
            # Nothing was ever there, so there is nothing to delete.
            return
        else:
            request.force = True
        with self._begin("delete", key).writes() as operation:
            try:
                yield from operation.send(attempts.DELETE, request)
            except Error as error:
                if error.reason != "KEY_NOT_FOUND":
                    raise

    def update(self, name: Key, merge: Callable[[list[bytes]], Value], ttl: float | timedelta | None) -> Steps[Found]:
        """Runs a read-modify-write that loses no concurrent update, and keeps the expiry unless a TTL applies."""
        key, has_ttl = name_in(name), ttl_in(ttl) > 0
        with self._begin("update", key).writes() as operation:
            there = yield from self._get(operation, key)
            # A bucket without a policy keeps siblings and has no default TTL.
            policy_version = there.info.bucket_version
            expiry = 0 if has_ttl else latest_expiry(there)

            def merged(there: kv.GetResponse) -> kv.PutRequest:
                if there.HasField("typed"):
                    raise operation.error(Invalid, "the key holds a value of a data type, which needs no merging")
                value = value_in(merge([version.value for version in there.versions]))
                operation.renew()
                request = self._put_request(key, value, there.context, ttl)
                if there.versions and not policy_version:
                    request.expires_at_ms = expiry
                return request

            if policy_version and (yield from self._is_lww(operation, policy_version)):
                written, there = yield from self._swap(operation, key, there, merged)
                assert written
                expiry = 0 if has_ttl else latest_expiry(there)
            else:
                written = yield from self._merge_siblings(operation, key, there, merged)
            if expiry and policy_version and not written.expires_at:
                return (yield from self._restore_expiry(operation, key, expiry)) or written
            return written

    def _is_lww(self, operation: Operation, policy_version: int) -> Steps[bool]:
        request = kv.ReplicaGetRequest(bucket=self.bucket, key=RULES_KEY, bucket_version=policy_version)
        return (yield from operation.send(attempts.REPLICA_GET, request)).rules.last_write_wins

    def _merge_siblings(
        self, operation: Operation, key: bytes, there: kv.GetResponse, merged: Callable[[kv.GetResponse], kv.PutRequest]
    ) -> Steps[Found]:
        """Writes the merged value and reads again, until one value is left."""
        pause = ROUND_PAUSE_S
        for last in [False] * (ROUNDS_MAX - 1) + [True]:
            request = merged(there)
            written: Found | None = None
            try:
                written = self._written(request, (yield from operation.send(attempts.PUT, request)))
            except Error as error:
                # Concurrent writers have reached the sibling limit. The next round replaces their values.
                if error.reason != "TOO_MANY_SIBLINGS" or last:
                    raise
            operation.renew()
            try:
                there = yield from self._get(operation, key)
            except Error:
                if written is None:
                    raise
                return written
            if written and (last or len(there.versions) + there.left_out <= 1):
                break
            yield Pause(random.uniform(0, pause))
            pause *= 2
        return found_out(self.bucket, key, there)

    def _swap(
        self,
        operation: Operation,
        key: bytes,
        there: kv.GetResponse,
        plan: Callable[[kv.GetResponse], kv.PutRequest | None],
    ) -> Steps[tuple[Found | None, kv.GetResponse]]:
        """Runs a compare-and-swap loop. Returns the write, or None if ``plan`` made none, and the last read."""
        rounds = 0
        while (request := plan(there)) is not None:
            if not there.versions:
                # A conditional write with the context of a deleted or expired value would be rejected.
                request.context = b""
            try:
                return (yield from self._put_if(operation, request)), there
            except Conflict:
                if rounds == SWAP_ROUNDS_MAX - 1:
                    raise
            yield Pause(random.uniform(0, min(ROUND_PAUSE_S * 2**rounds, PAUSE_MAX_S)))
            rounds += 1
            operation.renew()
            there = yield from self._get(operation, key)
        return None, there

    def _restore_expiry(self, operation: Operation, key: bytes, expiry: int) -> Steps[Found | None]:
        """Writes ``expiry`` back if a write without a TTL has removed it. Returns that write, if it was needed.

        The protocol does not report a bucket's default TTL, so only a read shows whether one was applied.
        """

        def restored(there: kv.GetResponse) -> kv.PutRequest | None:
            if len(there.versions) != 1 or there.versions[0].expires_at_ms:
                return None
            request = self._put_request(key, there.versions[0].value, there.context, None)
            request.expires_at_ms = expiry
            return request

        operation.renew()
        there = yield from self._get(operation, key)
        return (yield from self._swap(operation, key, there, restored))[0]

    # --- Conditional writes

    def create(self, name: Key, value: Value, ttl: float | timedelta | None) -> Steps[Found]:
        """Writes if there is no value."""
        request = self._put_request(name_in(name), value_in(value), b"", ttl)
        with self._begin("create", request.key).writes() as operation:
            return (yield from self._put_if(operation, request))

    def replace(self, found: Found, value: Value, ttl: float | timedelta | None) -> Steps[Found]:
        """Writes if nothing has changed."""
        request = self._put_request(name_in(found.key), value_in(value), found.context, ttl)
        with self._begin("replace", request.key).writes() as operation:
            return (yield from self._put_if(operation, request))

    def touch(self, found: Found, ttl: float | timedelta | None) -> Steps[Found]:
        """Rewrites a value with a new TTL. Keeps the expiry if neither the call nor the bucket has a TTL."""
        key = name_in(found.key)
        request = self._put_request(key, found.value, found.context, ttl)
        with self._begin("touch", key).writes() as operation:
            if ttl is not None:
                expiry = 0
            elif found.expires_at:
                expiry = round(found.expires_at.timestamp() * 1000)
            else:
                # The result of a write does not include the expiry.
                expiry = latest_expiry((yield from self._get(operation, key)))
            written = yield from self._put_if(operation, request)
            return ((yield from self._restore_expiry(operation, key, expiry)) if expiry else None) or written

    def get_and_touch(self, name: Key, ttl: float | timedelta) -> Steps[Found]:
        """Reads a key and renews its TTL. A concurrent write counts as the renewal; a concurrent delete wins."""
        key = name_in(name)
        if not ttl_in(ttl):
            raise TypeError("get_and_touch() needs a ttl")
        with self._begin("get_and_touch", key).writes() as operation:
            found = found_out(self.bucket, key, (yield from self._get(operation, key)))
            if found.data is not None:
                raise operation.error(Invalid, "the key holds a value of a data type, which cannot be touched")
            if found and not found.deleted:
                try:
                    return (yield from self._put_if(operation, self._put_request(key, found.value, found.context, ttl)))
                except Conflict as conflict:
                    found = conflict.there
            return replace(found, values=(), expires_at=None) if found.deleted else found

    def _put_if(self, operation: Operation, request: kv.PutRequest) -> Steps[Found]:
        reply = yield from operation.send(attempts.PUT_IF, kv.PutIfRequest(put=request))
        if reply.HasField("written"):
            return self._written(request, reply.written)
        there = found_out(self.bucket, request.key, reply.there)
        error = operation.error(Conflict, "something else is there" if there else "it was deleted", reason="CONFLICT")
        error.there = there
        raise error

    # --- Data types

    def count(self, name: Key, by: int, again: Error | None) -> Steps[int]:
        """Adds to a counter; returns what it is then."""
        key = name_in(name)
        request = self._update_request(key, increment=by, return_value=True)
        if again and again.op_id:
            request.op_id = again.op_id
        with self._begin("counter_add", key).writes(request.op_id) as operation:
            reply = yield from operation.send(attempts.UPDATE, request)
            # Nodes of older releases do not tell the value.
            source = reply if reply.HasField("typed") else (yield from self._get(operation, key))
            return source.typed.counter

    def counter(self, name: Key) -> Steps[int]:
        """Reads a counter."""
        key = name_in(name)
        with self._begin("counter_get", key) as operation:
            return typed_value(operation, (yield from self._get(operation, key)), "counter").counter

    def add_members(self, name: Key, members: Sequence[Key]) -> Steps[None]:
        """Adds to a set."""
        key = name_in(name)
        if not members:
            return
        request = self._update_request(key, set=kv.SetUpdate(add=map(name_in, members)))
        with self._begin("set_add", key).writes() as operation:
            yield from operation.send(attempts.UPDATE, request)

    def remove_members(self, name: Key, members: Sequence[Key]) -> Steps[None]:
        """Removes from a set what is there now."""
        key = name_in(name)
        if not members:
            return
        request = self._update_request(key, set=kv.SetUpdate(remove=map(name_in, members)))
        with self._begin("set_remove", key).writes() as operation:
            there = yield from self._get(operation, key)
            if typed_value(operation, there, "set").HasField("set"):
                request.context = there.context
                yield from operation.send(attempts.UPDATE, request)

    def members(self, name: Key) -> Steps[set[str]]:
        """Reads a set."""
        key = name_in(name)
        with self._begin("set_members", key) as operation:
            there = yield from self._get(operation, key)
            return set(map(name_out, typed_value(operation, there, "set").set.members))

    def _update_request(
        self, key: bytes, *, increment: int | None = None, set: kv.SetUpdate | None = None, return_value: bool = False
    ) -> kv.UpdateRequest:
        request = kv.UpdateRequest(
            bucket=self.bucket, key=key, increment=increment, set=set, return_value=return_value, op_id=os.urandom(16)
        )
        return with_quorum(request, self.quorum)

    def ensure_bucket(self, policy: Policy, ttl: float | timedelta | None) -> Steps[None]:
        """Gives the bucket its policy if it has none."""
        if policy not in get_args(Policy):
            raise Invalid(f"there is no policy {policy!r}, but {', '.join(get_args(Policy))}")
        wanted = f"CONFLICT_{policy.upper()}"
        request = kv.EnsureBucketRequest(bucket=self.bucket, conflict=wanted, ttl_ms=ttl_in(ttl))
        with self._begin("ensure_bucket").writes() as operation:
            yield from operation.send(attempts.ENSURE_BUCKET, request)


def latest_expiry(there: kv.GetResponse) -> int:
    """Returns when the last sibling expires, in Unix milliseconds; 0 if there is none or one never expires."""
    expiries = [version.expires_at_ms for version in there.versions]
    return max(expiries, default=0) if all(expiries) else 0


def typed_value(operation: Operation, there: kv.GetResponse, kind: Literal["counter", "set"]) -> kv.TypedValue:
    """Returns the key's CRDT value, which is empty for an absent key. Raises ``Invalid`` for any other kind."""
    if not there.typed.HasField(kind) and (there.versions or there.HasField("typed")):
        raise operation.error(Invalid, f"the key holds no {kind}, but a value of another kind; check the bucket")
    return there.typed
