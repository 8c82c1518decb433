"""The client whose calls wait. `clients/python/generate` makes _async_client.py from this file."""

from __future__ import annotations

import copy
import dataclasses
import os
import weakref
from collections.abc import Callable, Iterable, Iterator
from datetime import timedelta
from types import TracebackType
from typing import TypeVar

from ._attempts import Shared
from ._config import find
from ._driver import Driver
from ._errors import Error
from ._found import Found, Key, Value
from ._operations import Operations, Policy
from ._quorum import Quorum, settings_of
from ._watch import Watching

K = TypeVar("K", bound=Key)


class Client:
    """A bucket of a cluster. Make one for the whole program: threads can share it, and it survives a fork.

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
        self._driver = Driver(*find(endpoint, credentials))
        self._do = Operations(Shared(self._driver.nodes), bucket, timeout, attempt_timeout, quorum or Quorum())
        self._watches: weakref.WeakSet[Watching] = weakref.WeakSet()

    def with_options(
        self,
        *,
        bucket: str | None = None,
        timeout: float | None = None,
        attempt_timeout: float | None = None,
        quorum: Quorum | None = None,
    ) -> Client:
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

    def close(self) -> None:
        """Ends the watches and connections. Programs that are about to end need not call this."""
        for watching in list(self._watches):
            watching.close()
        self._driver.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    # --- Read

    def get(self, key: Key) -> Found:
        """What a key holds. Falsy if that is nothing."""
        return self._driver.run(self._do.get(key))

    def get_many(self, keys: Iterable[K]) -> dict[K, Found]:
        """What many keys hold."""
        return self._driver.run(self._do.get_many(keys))

    def keys(self, prefix: Key = "") -> Iterator[str]:
        """All keys that begin so, in no order. Those that are written meanwhile may be missing."""
        token = b""
        while True:
            names, token = self._driver.run(self._do.keys(prefix, token))
            for name in names:  # noqa: UP028 - asyncio has no `yield from`
                yield name
            if not token:
                return

    # --- Watch

    def watch(self, key: Key, *, silence: float = 6.0) -> Watch:
        """Yields what a key holds, then each change. That is falsy while the key is absent, deleted or expired.

        Of changes in quick succession perhaps only the last is told. The watch leaves a node that fails, or says
        nothing for ``silence`` seconds, and keeps trying for ever. Nodes speak every 2 seconds.
        """
        return Watch(self, Watching(self._do, key, False, silence))

    def watch_prefix(self, prefix: Key = "", *, silence: float = 6.0) -> Watch:
        """Yields each key that begins so, then each change, as ``watch`` does. A falsy one is gone."""
        return Watch(self, Watching(self._do, prefix, True, silence))

    # --- Write

    def put(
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
        return self._driver.run(self._do.put(key, value, seen, ttl))

    def add(self, key: Key, value: Value, *, ttl: float | timedelta | None = None) -> Found:
        """Adds a value beside those that are there, without a look at them."""
        return self._driver.run(self._do.add(key, value, ttl))

    def delete(self, what: Key | Found) -> None:
        """Deletes a key; or exactly what was found, so that what others have written since stays."""
        return self._driver.run(self._do.delete(what))

    def update(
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
        return self._driver.run(self._do.update(key, merge, ttl))

    # --- Write only if nothing else is there

    def create(self, key: Key, value: Value, *, ttl: float | timedelta | None = None) -> Found:
        """Writes if the key has no value, else raises ``Conflict``.

        Not a lock: two conditional writes can both succeed around a node restart or during a network partition.
        """
        return self._driver.run(self._do.create(key, value, ttl))

    def replace(self, found: Found, value: Value, *, ttl: float | timedelta | None = None) -> Found:
        """Writes if nothing has changed since ``found``, else raises ``Conflict``."""
        return self._driver.run(self._do.replace(found, value, ttl))

    def touch(self, found: Found, ttl: float | timedelta | None = None) -> Found:
        """Sets a new TTL. Raises ``Conflict`` if the value was changed, deleted, or touched by another caller.

        Without ``ttl`` the bucket's TTL restarts; if the bucket has none, the value keeps its expiry.
        """
        return self._driver.run(self._do.touch(found, ttl))

    def get_and_touch(self, key: Key, ttl: float | timedelta) -> Found:
        """Reads a key and renews its TTL, like Redis's ``GETEX``. Concurrent calls all return the value.

        The result is falsy if the key is absent, has expired, or was deleted concurrently with its last write.
        """
        return self._driver.run(self._do.get_and_touch(key, ttl))

    # --- Data types, in buckets of theirs

    def counter(self, key: Key) -> Counter:
        """A number that many can add to at once, in a bucket of the policy ``counter``."""
        return Counter(self, key)

    def set(self, key: Key) -> Set:
        """A set that many can change at once, in a bucket of the policy ``set``."""
        return Set(self, key)

    def ensure_bucket(self, policy: Policy, *, ttl: float | timedelta | None = None) -> None:
        """Gives the bucket its policy if it has none, and values their usual time to live. For the start of a program.

        Raises ``Invalid`` with the reason ``OTHER_POLICY`` if the bucket has another one. Needs the right ``admin``.
        """
        return self._driver.run(self._do.ensure_bucket(policy, ttl))


class Watch:
    """Changes, for one reader. It ends with ``close``, with its client, or when nothing refers to it any more."""

    def __init__(self, client: Client, watching: Watching) -> None:
        self._driver, self._watching = client._driver, watching
        client._watches.add(watching)
        weakref.finalize(self, watching.close)

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Found:
        found = self._driver.run(self._watching.next())
        if found is None:
            raise StopIteration
        return found

    def initial(self) -> dict[str, Found]:
        """Waits for all that was there when the watch began, and returns it. A loop after this gets only changes."""
        return self._driver.run(self._watching.initial())

    @property
    def followed(self) -> int:
        """How many replicas the node hears, as of the last event that was read. 0 while no node is heard."""
        return self._watching.followed

    @property
    def replicas(self) -> int:
        """How many replicas there are."""
        return self._watching.replicas

    def close(self) -> None:
        """Ends the watch, and a loop that waits for it."""
        self._watching.close()

    def __enter__(self) -> Watch:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class Counter:
    """A number that many can add to at once."""

    def __init__(self, client: Client, key: Key) -> None:
        self._client, self._key = client, key

    def add(self, by: int = 1, *, again: Error | None = None) -> int:
        """Increments the counter and returns the coordinator's view of it. Concurrent calls can get the same number.

        To retry a failed call, pass its error as ``again``. Retries are deduplicated within the coordinator's last 256
        updates of the key.
        """
        return self._client._driver.run(self._client._do.count(self._key, by, again))

    def get(self) -> int:
        """What it is."""
        return self._client._driver.run(self._client._do.counter(self._key))


class Set:
    """A set that many can change at once. Its members are text."""

    def __init__(self, client: Client, key: Key) -> None:
        self._client, self._key = client, key

    def add(self, *members: Key) -> None:
        """Adds members."""
        return self._client._driver.run(self._client._do.add_members(self._key, members))

    def remove(self, *members: Key) -> None:
        """Removes members. Who adds one at the same time wins."""
        return self._client._driver.run(self._client._do.remove_members(self._key, members))

    def members(self) -> set[str]:
        """All members."""
        return self._client._driver.run(self._client._do.members(self._key))
