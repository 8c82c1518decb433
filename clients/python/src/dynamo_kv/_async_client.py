"""The asyncio client. Generated from _client.py by `clients/python/generate`."""

import copy
import dataclasses
import math
import os
import weakref
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from datetime import timedelta
from types import TracebackType

from . import _batches as batches
from ._attempts import Shared
from ._config import load_config, load_routing
from ._crdts import Crdt, MapChange, WindowCount
from ._driver_async import AsyncDriver
from ._errors import Error
from ._found import Found, Key, MapValue, Ttl, Value, encode_name
from ._lease import Lease
from ._lock_async import AsyncLock, hold
from ._operations import Operations, Policy
from ._quorum import Quorum, settings_of
from ._router import Routing, Status
from ._watch import SILENCE_S, WatchState


class AsyncClient:
    """A client for one bucket. Create one per application.

    ``endpoint`` is a comma-separated list of ``HOST:PORT``. It defaults to ``DYNAMO_ENDPOINT``, then to the endpoint
    in the credentials directory. ``credentials`` defaults to ``DYNAMO_CREDENTIALS``, then to ``/var/run/dynamo``.

    A call takes at most ``timeout`` seconds. It fails over to another node after ``attempt_timeout``, or half of
    ``timeout`` if that is less. ``quorum`` overrides the bucket's consistency settings. TTLs are in seconds.

    With ``routing``, single-key requests go directly to a primary of their key, preferably in ``zone``, if the client
    can reach one. With ``hedging``, a slow request also goes to a second primary. These settings default to
    ``DYNAMO_ROUTING``, ``DYNAMO_ZONE`` and ``DYNAMO_HEDGING``; routing and hedging are on unless turned off.

    ``background`` declares all requests as background work, such as a bulk load. Nodes slow such requests down in
    favour of other clients.

    Every call can raise ``Unavailable`` (retries have failed), ``Denied`` (authentication or authorization failed) and
    ``Invalid`` (the request can never succeed).
    """

    def __init__(
        self,
        bucket: str = "",
        *,
        endpoint: str | None = None,
        credentials: str | os.PathLike[str] | None = None,
        timeout: float = 2.0,
        attempt_timeout: float = 0.5,
        quorum: Quorum | None = None,
        routing: bool | None = None,
        zone: str | None = None,
        hedging: bool | None = None,
        background: bool = False,
    ) -> None:
        endpoints, directory = load_config(endpoint, credentials)
        self._driver = AsyncDriver(endpoints, directory)
        settings = load_routing(routing, zone, hedging, background)
        self._routing = Routing(settings, directory, min(attempt_timeout, timeout / 2))
        shared = Shared(self._driver.nodes, self._routing)
        self._ops = Operations(shared, bucket, timeout, attempt_timeout, quorum or Quorum())
        self._watches: weakref.WeakSet[WatchState] = weakref.WeakSet()

    def with_options(
        self,
        *,
        bucket: str | None = None,
        timeout: float | None = None,
        attempt_timeout: float | None = None,
        quorum: Quorum | None = None,
    ) -> AsyncClient:
        """Returns a client with other options that shares these connections. Cheap enough for a single call.

        Only the fields that are set in ``quorum`` override this client's.
        """
        other = copy.copy(self)
        other._ops = dataclasses.replace(
            self._ops,
            bucket=self._ops.bucket if bucket is None else bucket,
            timeout=self._ops.timeout if timeout is None else timeout,
            attempt_timeout=self._ops.attempt_timeout if attempt_timeout is None else attempt_timeout,
            quorum=dataclasses.replace(self._ops.quorum, **settings_of(quorum or Quorum())),
        )
        return other

    def status(self) -> Status:
        """Returns the client's cluster, zone and connected members, without sending a request."""
        return self._routing.router().status()

    async def close(self) -> None:
        """Closes all watches and connections. Not needed before the process exits."""
        for state in list(self._watches):
            state.close()
        self._routing.close()
        await self._driver.close()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    # --- Reads

    async def get(self, key: Key) -> Found:
        """Reads a key. The result is falsy if the key is absent."""
        return await self._driver.run(self._ops.get(key))

    async def get_linearizable(self, key: Key) -> Found:
        """Reads a key like ``get``, but returns its latest conditional write, with that write's ``fencing_token``.

        Needs a majority of the key's primaries.
        """
        return await self._driver.run(self._ops.get_linearizable(key))

    async def get_many[K: Key](self, keys: Iterable[K]) -> dict[K, Found]:
        """Reads many keys, in batches of 100. The result has an entry for every key, falsy if the key is absent."""
        return await self._driver.run(batches.get_many(self._ops, keys))

    async def keys(self, prefix: Key = "") -> AsyncIterator[str]:
        """Yields all keys with this prefix, unordered. Keys written during the listing may be missing."""
        token = b""
        while True:
            names, token = await self._driver.run(self._ops.keys(prefix, token))
            for name in names:
                yield name
            if not token:
                return

    async def ping(self) -> None:
        """Checks that the credentials work and that a read quorum for one key is reachable. For readiness probes."""
        return await self._driver.run(self._ops.ping())

    # --- Watches

    def watch(self, key: Key, *, silence: float = SILENCE_S) -> AsyncWatch:
        """Yields a key's current state, then each change. An event is falsy if the key is absent, deleted or expired.

        Intermediate values may be skipped. The watch reconnects indefinitely if its node fails or sends nothing for
        ``silence`` seconds. Nodes send a heartbeat every 2 seconds.
        """
        return AsyncWatch(self, WatchState(self._ops, key, False, silence))

    def watch_prefix(self, prefix: Key = "", *, silence: float = SILENCE_S) -> AsyncWatch:
        """Yields each key with this prefix, then each change, like ``watch``. A falsy event is a removed key."""
        return AsyncWatch(self, WatchState(self._ops, prefix, True, silence))

    # --- Writes

    async def put(self, key: Key, value: Value, *, seen: Found | None = None, ttl: Ttl = None) -> Found:
        """Replaces the current values. With ``seen``, replaces exactly those values; later writes become siblings.

        The value expires after ``ttl``, which defaults to the bucket's TTL.
        """
        return await self._driver.run(self._ops.put(key, value, seen, ttl))

    async def put_many[K: Key](self, items: Mapping[K, Value] | Iterable[tuple[K, Value]], *, ttl: Ttl = None) -> None:
        """Replaces the values of many keys, like ``put``. If a key occurs twice, its last value wins.

        Each batch of 100 keys has its own timeout. The call is not atomic: after an error with the outcome ``unknown``,
        some keys may have been written. It is safe to repeat.
        """
        return await self._driver.run(batches.put_many(self._ops, items, ttl))

    async def add(self, key: Key, value: Value, *, ttl: Ttl = None) -> Found:
        """Writes without reading first. In a ``siblings`` bucket, the value becomes a sibling of existing values."""
        return await self._driver.run(self._ops.add(key, value, ttl))

    async def delete(self, what: Key | Found) -> None:
        """Deletes a key. Given a ``Found``, deletes exactly those values, so that later writes survive."""
        return await self._driver.run(self._ops.delete(what))

    async def delete_many(self, keys: Iterable[Key]) -> None:
        """Deletes many keys, and ignores absent ones. Batches, timeouts and errors are as for ``put_many``."""
        return await self._driver.run(batches.delete_many(self._ops, keys))

    async def update(
        self, key: Key, merge: Callable[[list[bytes]], Value], *, ttl: Ttl = None, initial_ttl: Ttl = None
    ) -> Found:
        """Reads all values of a key, passes them to ``merge``, and writes the result.

        After a concurrent write, ``merge`` runs again on the new values, which can include its own result. It must
        therefore be idempotent: a union is correct, a sum is not. Use ``counter`` or ``update_atomic`` for sums.

        In an ``lww`` bucket the write is conditional, and conflicts are retried for as long as in ``update_atomic``.

        ``ttl`` restarts with every update; ``initial_ttl`` applies only if the key has no value. Without either, the
        bucket's TTL restarts; if the bucket has none, the value keeps its expiry.
        """
        return await self._driver.run(self._ops.update(key, merge, ttl, initial_ttl))

    # --- Conditional writes

    async def create(self, key: Key, value: Value, *, ttl: Ttl = None) -> Found:
        """Writes if the key has no value, else raises ``Conflict``.

        Conditional writes need a majority of the key's primaries. They are linearizable if the key is written only
        conditionally. Their results have a ``fencing_token``.
        """
        return await self._driver.run(self._ops.put_if("create", key, value, b"", ttl))

    async def replace(self, found: Found, value: Value, *, ttl: Ttl = None) -> Found:
        """Writes if the key is unchanged since ``found`` (compare-and-swap), else raises ``Conflict``."""
        return await self._driver.run(self._ops.put_if("replace", found.key, value, found.context, ttl))

    async def delete_if(self, found: Found) -> Found:
        """Deletes the key if it is unchanged since ``found``, else raises ``Conflict``.

        Returns an absent result with the delete's context and fencing token. If ``found`` is absent, no request is
        sent, and the ``Conflict`` is also an ``Absent``.
        """
        return await self._driver.run(self._ops.delete_if(found))

    async def update_atomic(
        self, key: Key, function: Callable[[Found], Value], *, ttl: Ttl = None, initial_ttl: Ttl = None
    ) -> Found:
        """Atomically replaces a key's value with ``function(current)``, and returns the written value.

        ``current`` is falsy if the key is absent. After a conflict, ``function`` runs again on the new value, and at
        most one of its results is written. It need not be idempotent, but should have no side effects. After an
        error with the outcome ``unknown`` or ``partial``, the update may take effect.

        Conflicts are retried for 30 s from the first one, or for the client's ``timeout`` if that is longer. Then the
        call raises ``Conflict``. An exception from ``function`` ends the call sooner, and nothing is written.

        The conditions are those of ``create`` and ``get_linearizable``. TTLs work as in ``update``.
        """
        return await self._driver.run(self._ops.update_atomic(key, function, ttl, initial_ttl))

    async def put_if_present(self, key: Key, value: Value, *, ttl: Ttl = None) -> bool:
        """Replaces a key's value only if it has one, and returns whether it has written.

        A session that is saved with this call stays ended after a logout, also a concurrent one. TTLs and errors are as
        for ``update_atomic``.
        """
        return await self._driver.run(self._ops.put_if_present(key, value, ttl))

    def lock(
        self,
        name: Key,
        *,
        timeout: float = 60.0,
        ttl: float | timedelta = 15.0,
    ) -> AbstractAsyncContextManager[AsyncLock]:
        """Returns a context manager that holds the lock ``name``, and renews it in the background.

        Entering waits up to ``timeout`` seconds while the lock is held or the cluster is unavailable, and then raises
        ``Conflict`` or ``Unavailable``. Leaving raises ``Unavailable`` with the reason ``LOCK_LOST`` if the lock was
        lost. If the holder crashes, the lock is free again after at most ``ttl``.

        The lock is the key ``name`` of this bucket, which must get no other writes. It is not reentrant.
        """
        return hold(self._driver, lambda: Lease(self._ops, name, ttl, timeout))

    async def touch(self, found: Found, ttl: Ttl = None) -> Found:
        """Sets a new TTL. Raises ``Conflict`` if the value was changed, deleted, or touched by another caller.

        Without ``ttl`` the bucket's TTL restarts; if the bucket has none, the value keeps its expiry. If ``found`` is
        absent, no request is sent, and the ``Conflict`` is also an ``Absent``.
        """
        return await self._driver.run(self._ops.touch(found, ttl))

    async def get_and_touch(self, key: Key, ttl: float | timedelta, *, tolerance: float = 0.0) -> Found:
        """Reads a key and renews its TTL, like Redis's ``GETEX``. Concurrent calls all return the value.

        The result is falsy if the key is absent, has expired, or was deleted concurrently with its last write.

        The renewal is skipped if it would move the expiry by less than ``tolerance`` times the TTL. With 0.01, most
        reads of a busy session write nothing, and the session can expire up to 1 % of its TTL early.
        """
        return await self._driver.run(self._ops.get_and_touch(key, ttl, tolerance))

    # --- CRDTs and buckets

    def counter(self, key: Key) -> AsyncCounter:
        """Returns a handle for a counter. The bucket must have the policy ``counter``."""
        return AsyncCounter(self, key)

    def set(self, key: Key) -> AsyncSet:
        """Returns a handle for a set. The bucket must have the policy ``set``."""
        return AsyncSet(self, key)

    def flag(self, key: Key) -> AsyncFlag:
        """Returns a handle for a flag. The bucket must have the policy ``flag``."""
        return AsyncFlag(self, key)

    def register(self, key: Key) -> AsyncRegister:
        """Returns a handle for a register. The bucket must have the policy ``register``."""
        return AsyncRegister(self, key)

    def map(self, key: Key) -> AsyncMap:
        """Returns a handle for a map. The bucket must have the policy ``map``."""
        return AsyncMap(self, key)

    async def ensure_bucket(self, policy: Policy, *, ttl: Ttl = None) -> None:
        """Creates the bucket's policy and default TTL if it has no policy, which needs the ``admin`` right.

        Raises ``Invalid`` with the reason ``OTHER_POLICY`` if the bucket has a different conflict rule. If only the TTL
        differs, the bucket keeps its TTL and the client logs a warning.
        """
        return await self._driver.run(self._ops.ensure_bucket(policy, ttl))


class AsyncWatch:
    """An iterator of changes, for one consumer. It ends when it or its client is closed, or it is garbage-collected."""

    def __init__(self, client: AsyncClient, state: WatchState) -> None:
        self._driver, self._state = client._driver, state
        client._watches.add(state)
        weakref.finalize(self, state.close)

    def __aiter__(self) -> AsyncWatch:
        return self

    async def __anext__(self) -> Found:
        found = await self._driver.run(self._state.next())
        if found is None:
            raise StopAsyncIteration
        return found

    async def initial(self, timeout: float = math.inf) -> dict[str, Found]:
        """Waits for the initial snapshot and returns it. Iterating afterwards yields only changes.

        Raises ``Unavailable`` after ``timeout`` seconds, or up to ``silence`` later if a node does not respond. The
        watch stays open.
        """
        return await self._driver.run(self._state.initial(timeout))

    @property
    def followed(self) -> int:
        """The number of replicas that the node receives changes from, as of the last event. 0 while disconnected."""
        return self._state.followed

    @property
    def replicas(self) -> int:
        """The bucket's replication factor."""
        return self._state.replicas

    async def close(self) -> None:
        """Closes the watch, and ends a loop that is waiting for it."""
        self._state.close()

    async def __aenter__(self) -> AsyncWatch:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()


class AsyncHandle:
    """A handle for the CRDT at one key.

    Writes that add or assign take one of two TTLs for the whole value: ``ttl`` restarts with the write, and
    ``initial_ttl`` applies only if the write creates the value. Without either, the bucket's TTL restarts; if the
    bucket has none, the value keeps its expiry. Reading a key that holds another kind of value raises ``Invalid``.
    """

    def __init__(self, client: AsyncClient, key: Key) -> None:
        self._driver, self._crdt = client._driver, Crdt(client._ops, encode_name(key))


class AsyncCounter(AsyncHandle):
    """A signed 64-bit counter. Concurrent increments add up."""

    async def add(self, by: int = 1, *, ttl: Ttl = None, initial_ttl: Ttl = None, again: Error | None = None) -> int:
        """Increments the counter and returns the coordinator's view of it. Concurrent calls can get the same number.

        To retry a failed call, pass its error as ``again``. Nodes deduplicate retries for up to 60 s after the first
        attempt. A later retry can raise ``Unavailable`` with the reason ``OUTCOME_UNKNOWN``.
        """
        return await self._driver.run(self._crdt.counter_add(by, ttl, initial_ttl, again))

    async def add_in_window(self, by: int = 1, *, window: float | timedelta, again: Error | None = None) -> WindowCount:
        """Like ``add`` with ``window`` as ``initial_ttl``, for a rate limiter. Also returns the rest of the window."""
        return await self._driver.run(self._crdt.counter_add_in_window(by, window, again))

    async def get(self) -> int:
        """Returns the value, or 0 if the key is absent."""
        return await self._driver.run(self._crdt.counter_get())


class AsyncSet(AsyncHandle):
    """A set of strings. An addition wins over a concurrent removal."""

    async def add(self, *members: Key, ttl: Ttl = None, initial_ttl: Ttl = None) -> None:
        """Adds members."""
        return await self._driver.run(self._crdt.set_add(members, ttl, initial_ttl))

    async def remove(self, *members: Key) -> None:
        """Removes members. Reads the set first."""
        return await self._driver.run(self._crdt.set_remove(members))

    async def members(self) -> set[str]:
        """Returns all members, or an empty set if the key is absent."""
        return await self._driver.run(self._crdt.set_members())


class AsyncFlag(AsyncHandle):
    """A boolean. Enabling wins over a concurrent disabling."""

    async def enable(self, *, ttl: Ttl = None, initial_ttl: Ttl = None) -> None:
        """Enables the flag."""
        return await self._driver.run(self._crdt.flag_enable(ttl, initial_ttl))

    async def disable(self) -> None:
        """Disables the flag. Reads it first."""
        return await self._driver.run(self._crdt.flag_disable())

    async def get(self) -> bool:
        """Returns the state, or false if the key is absent."""
        return await self._driver.run(self._crdt.flag_get())


class AsyncRegister(AsyncHandle):
    """A single value. The last write wins, by the nodes' clocks."""

    async def set(self, value: Value, *, ttl: Ttl = None, initial_ttl: Ttl = None) -> None:
        """Assigns the value."""
        return await self._driver.run(self._crdt.register_set(value, ttl, initial_ttl))

    async def get(self) -> bytes | None:
        """Returns the value, or None if the key is absent."""
        return await self._driver.run(self._crdt.register_get())


class AsyncMap(AsyncHandle):
    """Named counters, sets, flags and registers. Each field merges by the rules of its type."""

    async def get(self) -> MapValue:
        """Returns all fields, or an empty map if the key is absent."""
        return await self._driver.run(self._crdt.map_get())

    async def update(
        self, changes: Iterable[MapChange], *, ttl: Ttl = None, initial_ttl: Ttl = None, again: Error | None = None
    ) -> None:
        """Applies up to 1,000 changes atomically and in order. Reads the map first if a change removes something.

        To retry a failed call, pass the same changes and its error as ``again``; see ``Counter.add``.
        """
        return await self._driver.run(self._crdt.map_update(changes, ttl, initial_ttl, again))

    async def increment(
        self, field: Key, by: int = 1, *, ttl: Ttl = None, initial_ttl: Ttl = None, again: Error | None = None
    ) -> None:
        """Adds to a counter field."""
        return await self._driver.run(self._crdt.map_update([MapChange.increment(field, by)], ttl, initial_ttl, again))

    async def set(self, field: Key, value: Value, *, ttl: Ttl = None, initial_ttl: Ttl = None) -> None:
        """Assigns a register field."""
        return await self._driver.run(self._crdt.map_update([MapChange.register(field, value)], ttl, initial_ttl, None))

    async def remove(self, field: Key) -> None:
        """Removes the fields of every type with this name."""
        return await self._driver.run(self._crdt.map_update([MapChange.remove(field)], None, None, None))
