"""The client for asyncio. Made from _client.py by `clients/python/generate`."""

from __future__ import annotations

import copy
import dataclasses
import os
import weakref
from collections.abc import AsyncIterator, Callable, Iterable
from datetime import timedelta
from types import TracebackType
from typing import TypeVar

from ._attempts import Shared
from ._config import find
from ._driver_async import AsyncDriver
from ._errors import Error
from ._found import Found, Key, Value
from ._operations import Operations, Policy
from ._quorum import Quorum, settings_of
from ._watch import Watching

K = TypeVar("K", bound=Key)


class AsyncClient:
    """A bucket of a cluster. Make one for the whole program.

    ``endpoint`` is ``HOST:PORT``, several with commas. If it is not given, ``DYNAMO_ENDPOINT`` says it, or the folder
    of credentials. That folder is ``credentials``, or ``DYNAMO_CREDENTIALS``, or in a pod ``/var/run/dynamo``.

    A call takes at most ``timeout`` seconds. A node that does not answer within ``attempt_timeout``, or half of
    ``timeout``, is passed over for another one. ``quorum`` overrides the bucket's consistency settings.

    All calls raise ``Unavailable`` if the cluster cannot do it in time, ``Denied`` if it does not let you, and
    ``Invalid`` if it never can.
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
    ) -> None:
        self._driver = AsyncDriver(*find(endpoint, credentials))
        self._do = Operations(Shared(self._driver.nodes), bucket, timeout, attempt_timeout, quorum or Quorum())
        self._watches: weakref.WeakSet[Watching] = weakref.WeakSet()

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
        other._do = dataclasses.replace(
            self._do,
            bucket=self._do.bucket if bucket is None else bucket,
            timeout=self._do.timeout if timeout is None else timeout,
            attempt_timeout=self._do.attempt_timeout if attempt_timeout is None else attempt_timeout,
            quorum=dataclasses.replace(self._do.quorum, **settings_of(quorum or Quorum())),
        )
        return other

    async def close(self) -> None:
        """Ends the watches and connections. Programs that are about to end need not call this."""
        for watching in list(self._watches):
            watching.close()
        await self._driver.close()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    # --- Read

    async def get(self, key: Key) -> Found:
        """What a key holds. Falsy if that is nothing."""
        return await self._driver.run(self._do.get(key))

    async def get_many(self, keys: Iterable[K]) -> dict[K, Found]:
        """What many keys hold."""
        return await self._driver.run(self._do.get_many(keys))

    async def keys(self, prefix: Key = "") -> AsyncIterator[str]:
        """All keys that begin so, in no order. Those that are written meanwhile may be missing."""
        token = b""
        while True:
            names, token = await self._driver.run(self._do.keys(prefix, token))
            for name in names:
                yield name
            if not token:
                return

    # --- Watch

    def watch(self, key: Key, *, silence: float = 6.0) -> AsyncWatch:
        """Yields what a key holds, then each change. That is falsy while the key is absent, deleted or expired.

        Of changes in quick succession perhaps only the last is told. The watch leaves a node that fails, or says
        nothing for ``silence`` seconds, and keeps trying for ever. Nodes speak every 2 seconds.
        """
        return AsyncWatch(self, Watching(self._do, key, False, silence))

    def watch_prefix(self, prefix: Key = "", *, silence: float = 6.0) -> AsyncWatch:
        """Yields each key that begins so, then each change, as ``watch`` does. A falsy one is gone."""
        return AsyncWatch(self, Watching(self._do, prefix, True, silence))

    # --- Write

    async def put(
        self,
        key: Key,
        value: Value,
        *,
        seen: Found | None = None,
        ttl: float | timedelta | None = None,
    ) -> Found:
        """Replaces what is there. With ``seen``, exactly that: what others have written since stays beside it.

        After ``ttl`` seconds the value is gone. Without, the bucket says how long it stays.
        """
        return await self._driver.run(self._do.put(key, value, seen, ttl))

    async def add(self, key: Key, value: Value, *, ttl: float | timedelta | None = None) -> Found:
        """Adds a value beside those that are there, without a look at them."""
        return await self._driver.run(self._do.add(key, value, ttl))

    async def delete(self, what: Key | Found) -> None:
        """Deletes a key; or exactly what was found, so that what others have written since stays."""
        return await self._driver.run(self._do.delete(what))

    async def update(
        self,
        key: Key,
        merge: Callable[[list[bytes]], Value],
        *,
        ttl: float | timedelta | None = None,
    ) -> Found:
        """Reads all values of a key, has ``merge`` make one of them, and writes that.

        If others write at the same time, ``merge`` is called again with what is there then, its own result included. So
        it must be idempotent: a union is right, a sum is not. For sums there is ``counter``.

        In an ``lww`` bucket the write is conditional, and raises ``Conflict`` after losing 32 rounds to other writers.
        Without ``ttl`` the bucket's TTL restarts; if the bucket has none, the value keeps its expiry.
        """
        return await self._driver.run(self._do.update(key, merge, ttl))

    # --- Write only if nothing else is there

    async def create(self, key: Key, value: Value, *, ttl: float | timedelta | None = None) -> Found:
        """Writes if the key has no value, else raises ``Conflict``.

        Not a lock: two conditional writes can both succeed around a node restart or during a network partition.
        """
        return await self._driver.run(self._do.create(key, value, ttl))

    async def replace(self, found: Found, value: Value, *, ttl: float | timedelta | None = None) -> Found:
        """Writes if nothing has changed since ``found``, else raises ``Conflict``."""
        return await self._driver.run(self._do.replace(found, value, ttl))

    async def touch(self, found: Found, ttl: float | timedelta | None = None) -> Found:
        """Sets a new TTL. Raises ``Conflict`` if the value was changed, deleted, or touched by another caller.

        Without ``ttl`` the bucket's TTL restarts; if the bucket has none, the value keeps its expiry.
        """
        return await self._driver.run(self._do.touch(found, ttl))

    async def get_and_touch(self, key: Key, ttl: float | timedelta) -> Found:
        """Reads a key and renews its TTL, like Redis's ``GETEX``. Concurrent calls all return the value.

        The result is falsy if the key is absent, has expired, or was deleted concurrently with its last write.
        """
        return await self._driver.run(self._do.get_and_touch(key, ttl))

    # --- Data types, in buckets of theirs

    def counter(self, key: Key) -> AsyncCounter:
        """A number that many can add to at once, in a bucket of the policy ``counter``."""
        return AsyncCounter(self, key)

    def set(self, key: Key) -> AsyncSet:
        """A set that many can change at once, in a bucket of the policy ``set``."""
        return AsyncSet(self, key)

    async def ensure_bucket(self, policy: Policy, *, ttl: float | timedelta | None = None) -> None:
        """Gives the bucket its policy if it has none, and values their usual time to live. For the start of a program.

        Raises ``Invalid`` with the reason ``OTHER_POLICY`` if the bucket has another one. Needs the right ``admin``.
        """
        return await self._driver.run(self._do.ensure_bucket(policy, ttl))


class AsyncWatch:
    """Changes, for one reader. It ends with ``close``, with its client, or when nothing refers to it any more."""

    def __init__(self, client: AsyncClient, watching: Watching) -> None:
        self._driver, self._watching = client._driver, watching
        client._watches.add(watching)
        weakref.finalize(self, watching.close)

    def __aiter__(self) -> AsyncWatch:
        return self

    async def __anext__(self) -> Found:
        found = await self._driver.run(self._watching.next())
        if found is None:
            raise StopAsyncIteration
        return found

    async def initial(self) -> dict[str, Found]:
        """Waits for all that was there when the watch began, and returns it. A loop after this gets only changes."""
        return await self._driver.run(self._watching.initial())

    @property
    def followed(self) -> int:
        """How many replicas the node hears, as of the last event that was read. 0 while no node is heard."""
        return self._watching.followed

    @property
    def replicas(self) -> int:
        """How many replicas there are."""
        return self._watching.replicas

    async def close(self) -> None:
        """Ends the watch, and a loop that waits for it."""
        self._watching.close()

    async def __aenter__(self) -> AsyncWatch:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()


class AsyncCounter:
    """A number that many can add to at once."""

    def __init__(self, client: AsyncClient, key: Key) -> None:
        self._client, self._key = client, key

    async def add(self, by: int = 1, *, again: Error | None = None) -> int:
        """Increments the counter and returns the coordinator's view of it. Concurrent calls can get the same number.

        To retry a failed call, pass its error as ``again``. Retries are deduplicated within the coordinator's last 256
        updates of the key.
        """
        return await self._client._driver.run(self._client._do.count(self._key, by, again))

    async def get(self) -> int:
        """What it is."""
        return await self._client._driver.run(self._client._do.counter(self._key))


class AsyncSet:
    """A set that many can change at once. Its members are text."""

    def __init__(self, client: AsyncClient, key: Key) -> None:
        self._client, self._key = client, key

    async def add(self, *members: Key) -> None:
        """Adds members."""
        return await self._client._driver.run(self._client._do.add_members(self._key, members))

    async def remove(self, *members: Key) -> None:
        """Removes members. Who adds one at the same time wins."""
        return await self._client._driver.run(self._client._do.remove_members(self._key, members))

    async def members(self) -> set[str]:
        """All members."""
        return await self._client._driver.run(self._client._do.members(self._key))
