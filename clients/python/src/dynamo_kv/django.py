"""A session backend for Django: ``SESSION_ENGINE = "dynamo_kv.django"``.

The setting ``DYNAMO_SESSIONS`` may hold arguments of ``Client``. The bucket should keep siblings, which is the
default: a logout then also wins over a save on the other side of a network partition.
"""

import functools
import re
from typing import Any

from django.conf import settings
from django.contrib.sessions.backends.base import CreateError, SessionBase, UpdateError
from django.core.signals import setting_changed

from . import Client, Conflict, Found


@functools.cache
def _client() -> Client:
    return Client(**{"bucket": "django-sessions", **getattr(settings, "DYNAMO_SESSIONS", {})})


def _on_setting_changed(setting: str, **_: Any) -> None:
    if setting == "DYNAMO_SESSIONS":
        _client.cache_clear()


setting_changed.connect(_on_setting_changed)


def _check_live(found: Found) -> bool:
    if found.deleted:
        # A logout wins over a concurrent save.
        _client().delete(found)
    return bool(found) and not found.deleted


def _signed_at(value: bytes) -> bytes:
    """Returns the time in Django's DATA:TIME:SIGNATURE: seconds in base 62, which sort as bytes."""
    return value.rpartition(b":")[0].rpartition(b":")[2]


class SessionStore(SessionBase):
    """Stores each session under one key.

    The asynchronous methods are Django's, which call these in a thread. Under WSGI each asynchronous view has a new
    event loop, where an ``AsyncClient`` would have to connect again.
    """

    _session_key: str | None

    def _validate_session_key(self, key: str | None) -> bool:
        # A cookie can hold anything, including keys that the nodes reject.
        return bool(key and re.fullmatch(r"[!-~]{8,200}", key))

    def exists(self, session_key: str | None) -> bool:
        """Returns true if the session exists."""
        return self._validate_session_key(session_key) and _check_live(_client().get(session_key or ""))

    def load(self) -> Any:
        """Returns the session's data. During an outage this raises an error instead of logging the user out."""
        if self.session_key and _check_live(found := _client().get(self.session_key)):
            # A network partition can leave siblings. The latest wins, and the value breaks ties.
            latest = max(found.values, key=lambda value: (_signed_at(value), value))
            return self.decode(latest.decode(errors="replace"))
        self._session_key = None
        return {}

    def create(self) -> None:
        """Saves the session under a new key."""
        while True:
            self._session_key = self._get_new_session_key()
            try:
                self.save(must_create=True)
            except CreateError:
                continue
            self.modified = True
            return

    def save(self, must_create: bool = False) -> None:
        """Writes the session. Raises ``UpdateError`` if it was deleted or has expired since it was loaded."""
        key = self.session_key
        if key is None:
            self.create()
            return
        data, age = self.encode(self._get_session(no_load=must_create)), self.get_expiry_age()
        if age <= 0:
            if not must_create:
                self.delete(key)
        elif must_create:
            try:
                _client().create(key, data, ttl=age)
            except Conflict as conflict:
                raise CreateError from conflict
        else:
            self._replace(_client().get(key), data, age)

    def _replace(self, found: Found, data: str, age: float) -> None:
        is_retry = False
        while _check_live(found):
            try:
                _client().replace(found, data, ttl=age)
                return
            except Conflict as conflict:
                found = conflict.current
            # The last save wins, as in Django's own backends. A concurrent save that is not older counts as the later
            # one, so this one is done. Retrying it would make n parallel saves cost n²/2 writes.
            # The first conflict proves no concurrent save, because the read may have been stale.
            is_superseded = any(_signed_at(value) >= _signed_at(data.encode()) for value in found.values)
            if is_retry and is_superseded and not found.deleted:
                return
            is_retry = True
        raise UpdateError

    def delete(self, session_key: str | None = None) -> None:
        """Deletes a session, by default the current one."""
        key = self.session_key if session_key is None else session_key
        if key and self._validate_session_key(key):
            _client().delete(key)

    @classmethod
    def clear_expired(cls) -> None:
        """Does nothing, because the nodes remove expired sessions."""
