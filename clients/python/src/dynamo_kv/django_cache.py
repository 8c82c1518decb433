"""A cache backend for Django: ``"BACKEND": "dynamo_kv.django_cache.Cache"``.

``LOCATION`` is the endpoint or a list of endpoints. ``OPTIONS`` holds other arguments of ``Client``, and
``ignore_errors``, which turns failed calls into misses. Both settings are optional. The cache needs an ``lww`` bucket
of its own without a TTL, which it creates on first use.
"""

import contextlib
import functools
import itertools
import logging
import pickle
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured

from . import Absent, Client, Conflict, Error, Found
from ._conflict_backoff import ConflictBackoff
from ._increments import queue_for

# The number of keys that `clear` holds in memory.
CLEAR_KEYS = 10_000
TOO_LARGE_REASONS = {"VALUE_TOO_LARGE", "REQUEST_TOO_LARGE"}

log = logging.getLogger("dynamo_kv")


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


def _log_failure(error: Error, consequence: str) -> None:
    """Logs a failed call without its key, which can be a session's secret."""
    cause = error.reason or type(error).__name__
    log.warning("cache %s in bucket %s failed (%s); %s", error.operation, error.bucket, cause, consequence)


@contextlib.contextmanager
def _deleting_on_error(client: Client, names: Iterable[str]) -> Iterator[None]:
    """Tries to delete the entries if their write fails, because their previous values are stale."""
    try:
        yield
    except Error:
        try:
            client.delete_many(names)
        except Error as error:
            _log_failure(error, "previous values may still be cached after a failed write")
        raise


def _put_if_it_fits(client: Client, name: str, value: bytes, ttl: float | None) -> bool:
    """Stores a value. If the value is too large, deletes the entry and returns false."""
    try:
        client.put(name, value, ttl=ttl)
    except Error as error:
        if error.reason not in TOO_LARGE_REASONS:
            raise
        _log_failure(error, f"the value of {len(value)} bytes is not cached")
        client.delete(name)
        return False
    return True


def _put_all_that_fit(client: Client, values: dict[str, bytes], ttl: float | None) -> list[str]:
    """Stores many values. Deletes the entries whose values are too large, and returns their names."""
    try:
        client.put_many(values, ttl=ttl)
    except Error as error:
        if error.reason not in TOO_LARGE_REASONS:
            raise
    else:
        return []
    # Only the nodes know their limit. Once a value fits, all smaller values do.
    names, rejected = sorted(values, key=lambda name: len(values[name])), []
    while names and not _put_if_it_fits(client, names[-1], values[names[-1]], ttl):
        rejected.append(names.pop())
    client.put_many({name: values[name] for name in names[:-1]}, ttl=ttl)
    return rejected


def _apply_deltas(client: Client, name: str, deltas: list[Any]) -> list[Any]:
    """Adds the deltas with one write, and returns the value after each. Raises ``Absent`` for a missing entry."""
    totals: list[Any] = []

    def increment(values: list[bytes]) -> bytes:
        if not values:
            raise Absent("the key has no value", Found("", name, (), b""))
        totals[:] = itertools.accumulate([pickle.loads(values[0]), *deltas])
        return _serialize(totals[-1])

    # In an lww bucket `update` repeats the function only after a conflict.
    client.update(name, increment)
    return totals[1:]


class Cache(BaseCache):
    """Stores each entry as one pickled value. The asynchronous methods call the synchronous ones in a thread."""

    def __init__(self, location: str | Sequence[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        endpoint = location if isinstance(location, str) else ",".join(location)
        self._options = {"bucket": "django-cache", "endpoint": endpoint, **params.get("OPTIONS", {})}
        self._ignore_errors = self._options.pop("ignore_errors", False)
        if not isinstance(self._ignore_errors, bool):
            raise ImproperlyConfigured(f"the cache option ignore_errors must be a bool, not {self._ignore_errors!r}")

    @contextlib.contextmanager
    def _handling_errors(self) -> Iterator[None]:
        """With ``ignore_errors``, logs the error of a failed call and continues after the block."""
        try:
            yield
        except Error as error:
            # An error without an operation is one of the configuration, such as a missing endpoint.
            if not (self._ignore_errors and error.operation):
                raise
            _log_failure(error, "the error is ignored")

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
        with self._handling_errors():
            if found := self._client.get(self.make_and_validate_key(key, version)):
                return pickle.loads(found.value)
        return default

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Returns the entries that exist."""
        names = {self.make_and_validate_key(key, version): key for key in keys}
        with self._handling_errors():
            results = self._client.get_many(names)
            return {names[name]: pickle.loads(found.value) for name, found in results.items() if found}
        return {}

    def has_key(self, key: Any, version: int | None = None) -> bool:
        """Returns true if the entry exists."""
        with self._handling_errors():
            return bool(self._client.get(self.make_and_validate_key(key, version)))
        return False

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        """Stores a value. A timeout of 0 or less, a value that is too large and a failed write delete the entry."""
        name, ttl = self.make_and_validate_key(key, version), self.get_backend_timeout(timeout)
        with self._handling_errors():
            client = self._client
            if _is_expired(ttl):
                client.delete(name)
                return
            with _deleting_on_error(client, [name]):
                _put_if_it_fits(client, name, _serialize(value), ttl)

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Stores many values as ``set`` does, and returns the keys that were not stored."""
        keys = {self.make_and_validate_key(key, version): key for key in data}
        values = {name: _serialize(data[key]) for name, key in keys.items()}
        ttl = self.get_backend_timeout(timeout)
        with self._handling_errors():
            client = self._client
            if _is_expired(ttl):
                client.delete_many(values)
                return []
            with _deleting_on_error(client, values):
                return [keys[name] for name in _put_all_that_fit(client, values, ttl)]
        return list(data)

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Stores a value if the entry does not exist and the value fits, and returns true in that case. Not a lock."""
        name, ttl = self.make_and_validate_key(key, version), self.get_backend_timeout(timeout)
        with self._handling_errors():
            if _is_expired(ttl):
                return not self._client.get(name)
            try:
                self._client.create(name, _serialize(value), ttl=ttl)
            except Conflict:
                return False
            except Error as error:
                if error.reason not in TOO_LARGE_REASONS:
                    raise
                _log_failure(error, "the value is not cached")
                return False
            return True
        return False

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Sets a new timeout. Returns false if the entry does not exist. Retries conflicts as ``incr`` does."""
        ttl = self.get_backend_timeout(timeout)
        if _is_expired(ttl):
            return self.delete(key, version)
        with self._handling_errors():
            return self._set_ttl(self.make_and_validate_key(key, version), ttl)
        return False

    def _set_ttl(self, name: str, ttl: float | None) -> bool:
        backoff = ConflictBackoff(self._options.get("timeout", 0))
        previous: Found | None = None
        while found := self._client.get(name):
            try:
                # Unlike `Client.touch`, this removes the expiry if the TTL is None.
                self._client.replace(found, found.value, ttl=ttl)
            except Conflict as conflict:
                current = conflict.current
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
        name = self.make_and_validate_key(key, version)
        with self._handling_errors(), contextlib.suppress(Absent):
            client = self._client
            apply = functools.partial(_apply_deltas, client, name)
            # A delta of another type could raise a TypeError, which would fail its whole batch.
            return queue_for((client, name)).add(delta, apply) if isinstance(delta, int) else apply([delta])[0]
        raise ValueError(f"Key '{key}' not found")

    def delete(self, key: Any, version: int | None = None) -> bool:
        """Deletes an entry. Returns true if it existed; concurrent calls can all return true."""
        name = self.make_and_validate_key(key, version)
        with self._handling_errors():
            if self._client.get(name):
                self._client.delete(name)
                return True
        return False

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Deletes many entries."""
        with self._handling_errors():
            self._client.delete_many([self.make_and_validate_key(key, version) for key in keys])

    def clear(self) -> None:
        """Deletes every key of the bucket, whatever its prefix and version."""
        with self._handling_errors():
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
