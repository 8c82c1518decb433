"""A cache backend for Django: ``"BACKEND": "dynamo_kv.django_cache.Cache"``.

``LOCATION`` is the endpoint or a list of endpoints, and ``OPTIONS`` holds other arguments of ``Client``. Both are
optional. The cache needs an ``lww`` bucket of its own without a TTL, which it creates on first use.
"""

from __future__ import annotations

import functools
import itertools
import pickle
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from . import Client, Conflict, Found
from ._conflict_backoff import ConflictBackoff

# The number of keys that `clear` holds in memory.
CLEAR_KEYS = 10_000


@functools.cache
def _shared_client(**options: Any) -> Client:
    """Returns the process's client for these options. Django creates a backend per thread and per ASGI request."""
    return Client(**options)


@functools.cache
def _ensure_bucket(client: Client) -> None:
    """Creates the bucket once per client. A failure is not cached, so the next call retries."""
    client.ensure_bucket("lww")


def _serialize(value: Any) -> bytes:
    return pickle.dumps(value, pickle.HIGHEST_PROTOCOL)


def _is_expired(ttl: float | None) -> bool:
    return ttl is not None and ttl <= 0


class Cache(BaseCache):
    """Stores each entry as one pickled value. The asynchronous methods call the synchronous ones in a thread."""

    def __init__(self, location: str | Sequence[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        endpoint = location if isinstance(location, str) else ",".join(location)
        self._options = {"bucket": "django-cache", "endpoint": endpoint, **params.get("OPTIONS", {})}

    @property
    def _client(self) -> Client:
        client = _shared_client(**self._options)
        _ensure_bucket(client)
        return client

    def get_backend_timeout(self, timeout: Any = DEFAULT_TIMEOUT) -> float | None:
        """Returns the TTL in seconds, or None for an entry that never expires."""
        ttl: float | None = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return ttl

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        """Returns the cached value, or ``default``."""
        found = self._client.get(self.make_and_validate_key(key, version))
        return pickle.loads(found.value) if found else default

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Returns the entries that exist."""
        names = {self.make_and_validate_key(key, version): key for key in keys}
        return {names[name]: pickle.loads(found.value) for name, found in self._client.get_many(names).items() if found}

    def has_key(self, key: Any, version: int | None = None) -> bool:
        """Returns true if the entry exists."""
        return bool(self._client.get(self.make_and_validate_key(key, version)))

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        """Stores a value. A timeout of 0 or less deletes the entry."""
        name, ttl = self.make_and_validate_key(key, version), self.get_backend_timeout(timeout)
        if _is_expired(ttl):
            self._client.delete(name)
        else:
            self._client.put(name, _serialize(value), ttl=ttl)

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Stores many values. Returns an empty list of failed keys, because a failure raises an error."""
        values = {self.make_and_validate_key(key, version): _serialize(value) for key, value in data.items()}
        ttl = self.get_backend_timeout(timeout)
        if _is_expired(ttl):
            self._client.delete_many(values)
        else:
            self._client.put_many(values, ttl=ttl)
        return []

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Stores a value if the entry does not exist, and returns true in that case. Not a lock."""
        name, ttl = self.make_and_validate_key(key, version), self.get_backend_timeout(timeout)
        if _is_expired(ttl):
            return not self._client.get(name)
        try:
            self._client.create(name, _serialize(value), ttl=ttl)
        except Conflict:
            return False
        return True

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Sets a new timeout. Returns false if the entry does not exist. Retries conflicts as ``incr`` does."""
        ttl = self.get_backend_timeout(timeout)
        if _is_expired(ttl):
            return self.delete(key, version)
        name = self.make_and_validate_key(key, version)
        backoff = ConflictBackoff(self._options.get("timeout", 0))
        previous: Found | None = None
        while found := self._client.get(name):
            try:
                # Unlike `Client.touch`, this removes the expiry if the TTL is None.
                self._client.replace(found, found.value, ttl=ttl)
            except Conflict as conflict:
                current = conflict.there
                if not current:
                    return False
                # An expiry that changed between two conflicts comes from a concurrent touch or set, which counts as
                # the later call. The first conflict proves nothing, because the read may have been stale.
                is_superseded = previous is not None and previous.expires_at != current.expires_at
                if is_superseded or (ttl is None and current.expires_at is None):
                    return True
                if (pause := backoff.on_conflict()) is None:
                    raise
            else:
                return True
            time.sleep(pause)
            previous = current
        return False

    def incr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        """Adds to a value by compare-and-swap, and keeps its expiry. Raises ``ValueError`` for a missing entry."""

        def increment(values: list[bytes]) -> bytes:
            if not values:
                raise ValueError(f"Key '{key}' not found")
            return _serialize(pickle.loads(values[0]) + delta)

        # In an lww bucket `update` repeats the function only after a conflict. Unlike `update_atomic`, it also works
        # during a cluster upgrade.
        return pickle.loads(self._client.update(self.make_and_validate_key(key, version), increment).value)

    def delete(self, key: Any, version: int | None = None) -> bool:
        """Deletes an entry. Returns true if it existed; concurrent calls can all return true."""
        name = self.make_and_validate_key(key, version)
        if not self._client.get(name):
            return False
        self._client.delete(name)
        return True

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Deletes many entries."""
        self._client.delete_many([self.make_and_validate_key(key, version) for key in keys])

    def clear(self) -> None:
        """Deletes every key of the bucket, whatever its prefix and version."""
        keys = self._client.keys()
        while batch := list(itertools.islice(keys, CLEAR_KEYS)):
            self._client.delete_many(batch)

    # BaseCache implements these four with single-key gets and sets, which would lose increments and batching.

    async def aincr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        """See ``incr``."""
        return await sync_to_async(self.incr)(key, delta, version)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """See ``get_many``."""
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """See ``set_many``."""
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """See ``delete_many``."""
        await sync_to_async(self.delete_many)(keys, version)
