"""The session backend for Django."""

import contextlib
import importlib
import time
import unittest
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from django.conf import settings
from django.contrib.sessions.backends import db
from django.contrib.sessions.backends.base import CreateError, UpdateError
from django.contrib.sessions.middleware import SessionMiddleware
from django.http import HttpResponse
from django.test import RequestFactory, SimpleTestCase, override_settings

from dynamo_kv import Client, Found, Unavailable
from dynamo_kv.django import SessionStore
from dynamo_kv.testing import Ring, new_bucket

pytestmark = pytest.mark.dynamo(nodes=3)


@pytest.fixture(autouse=True)
def kv(dynamo: Ring, django_suites: None, long_timeouts: None) -> Iterator[Client]:
    """Configures the session backend, and returns a client for its bucket."""
    bucket = new_bucket()
    with override_settings(DYNAMO_SESSIONS={"bucket": bucket}):
        yield dynamo.client(bucket)


def save_session(**data: str) -> SessionStore:
    session = SessionStore()
    session.update(data)
    session.save()
    return session


def test_passes_djangos_session_tests() -> None:
    suite: Any = importlib.import_module("sessions_tests.tests")
    case = type("Sessions", (suite.SessionTestsMixin, SimpleTestCase), {"backend": SessionStore})
    result = unittest.TextTestRunner().run(unittest.defaultTestLoader.loadTestsFromTestCase(case))
    assert result.wasSuccessful()
    assert result.testsRun > 60


def test_an_unknown_cookie_gets_a_new_session() -> None:
    def view(request: Any) -> Any:
        request.session["visits"] = request.session.get("visits", 0) + 1
        return HttpResponse(str(request.session["visits"]))

    def visit(cookie: str) -> tuple[bytes, str]:
        response = SessionMiddleware(view)(RequestFactory().get("/", headers={"cookie": f"sessionid={cookie}"}))
        return response.content, response.cookies["sessionid"].value

    for unknown in ["", "made-up-by-a-visitor", "x" * 5000]:
        visits, cookie = visit(unknown)
        assert visits == b"1"
        assert cookie != unknown
        assert visit(cookie) == (b"2", cookie)


def test_the_ttl_follows_the_session_expiry(kv: Client) -> None:
    session = save_session(user="alice")
    session.set_expiry(1000)
    session.save()
    expiry = kv.get(session.session_key).expires_at
    assert expiry
    assert expiry.timestamp() == pytest.approx(time.time() + 1000, abs=30)
    session.set_expiry(-1)
    session.save()
    assert not kv.get(session.session_key)


def test_a_key_is_created_once() -> None:
    with pytest.raises(CreateError):
        SessionStore(save_session().session_key).save(must_create=True)


def test_concurrent_saves_leave_one_value(kv: Client) -> None:
    key = save_session(user="alice").session_key
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: SessionStore(key).save(), range(16)))
    assert len(kv.get(key).values) == 1


@pytest.mark.parametrize(("signed_at", "winner", "writes"), [("zzzzzz", "other", 2), ("100000", "own", 3)])
def test_a_second_conflict_is_retried_only_if_the_concurrent_save_is_older(
    kv: Client, monkeypatch: pytest.MonkeyPatch, signed_at: str, winner: str, writes: int
) -> None:
    session = save_session(by="own")
    with monkeypatch.context() as patch:
        patch.setattr("django.core.signing.TimestampSigner.timestamp", lambda _: signed_at)
        other = session.encode({"by": "other"})
    replace, sent = Client.replace, list[Found]()

    def racing(self: Client, found: Found, *arguments: Any, **options: Any) -> Found:
        if len(sent) < 2:
            kv.put(found.key, other)
        sent.append(found)
        return replace(self, found, *arguments, **options)

    monkeypatch.setattr(Client, "replace", racing)
    session.save()
    assert (SessionStore(session.session_key)["by"], len(sent)) == (winner, writes)


def test_a_save_after_a_stale_read_is_written(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    # All saves are signed in the same second.
    monkeypatch.setattr("django.core.signing.TimestampSigner.timestamp", lambda _: "zzzzzz")
    session = save_session(step="created")
    stale = kv.get(session.session_key)
    for step in "first", "second":
        session["step"] = step
        with monkeypatch.context() as patch:
            patch.setattr(Client, "get", lambda *_: stale)
            session.save()
        assert SessionStore(session.session_key)["step"] == step


@pytest.mark.parametrize("times", [20, pytest.param(150, marks=pytest.mark.long)])
def test_a_logout_wins_over_a_save(times: int) -> None:
    def save(session: SessionStore) -> None:
        with contextlib.suppress(UpdateError):
            session.save()

    with ThreadPoolExecutor(2) as pool:
        for _ in range(times):
            session = save_session(user="alice")
            key = session.session_key
            for one in [pool.submit(save, session), pool.submit(SessionStore(key).flush)]:
                one.result()
            assert SessionStore(key).load() == {}


def test_siblings_from_a_network_partition_are_resolved(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    session = save_session(side="first")
    key, before = session.session_key, kv.get(session.session_key)
    with monkeypatch.context() as later:
        later.setattr("django.core.signing.TimestampSigner.timestamp", lambda _: "zzzzzz")
        kv.add(key, session.encode({"side": "latest"}))
    kv.add(key, session.encode({"side": "third"}))
    assert SessionStore(key).load() == {"side": "latest"}
    # This logout's context covers only the first save.
    kv.delete(before)
    with pytest.raises(UpdateError):
        session.save()
    assert not kv.get(key)


def test_a_database_session_can_be_migrated(kv: Client) -> None:
    kv.put("from-the-database", db.SessionStore().encode({"user": "alice"}), ttl=60)
    assert SessionStore("from-the-database")["user"] == "alice"


def test_an_outage_does_not_end_the_session(dynamo: Ring) -> None:
    session = SessionStore(save_session(user="alice").session_key)
    dynamo.pause("all")
    with override_settings(DYNAMO_SESSIONS=settings.DYNAMO_SESSIONS | {"timeout": 0.1}), pytest.raises(Unavailable):
        session.load()
    assert session.session_key
