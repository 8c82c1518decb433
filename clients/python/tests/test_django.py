"""The back end for Django's sessions."""

from __future__ import annotations

import contextlib
import importlib
import subprocess
import sys
import tarfile
import time
import unittest
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import django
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


@pytest.fixture(scope="module")
def theirs(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """Django's own tests of sessions. Only its source package has them; that is kept in the virtual environment."""
    package = Path(sys.prefix) / f"django-{django.__version__}.tar.gz"
    if not package.exists():
        download = [sys.executable, "-m", "pip", "download", "-q", "--no-deps", "--no-binary", "django"]
        subprocess.run([*download, "-d", sys.prefix, f"django=={django.__version__}"], check=True)
    folder = tmp_path_factory.mktemp("django") / "sessions_tests"
    folder.mkdir()
    with tarfile.open(package) as archive:
        for member in archive:
            if Path(member.name).parent.name == folder.name and (file := archive.extractfile(member)):
                (folder / Path(member.name).name).write_bytes(file.read())
    sys.path.append(str(folder.parent))
    apps = ["django.contrib.sessions", folder.name]
    settings.configure(SECRET_KEY="of tests", INSTALLED_APPS=apps, SESSION_ENGINE="dynamo_kv.django")
    django.setup()
    return importlib.import_module("sessions_tests.tests")


@pytest.fixture(autouse=True)
def kv(dynamo: Ring, theirs: Any) -> Iterator[Client]:
    """The bucket of the sessions."""
    bucket = new_bucket()
    with override_settings(DYNAMO_SESSIONS={"bucket": bucket}):
        yield dynamo.client(bucket)


def saved(**data: str) -> SessionStore:
    session = SessionStore()
    session.update(data)
    session.save()
    return session


def test_djangos_own_tests_pass(theirs: Any) -> None:
    case = type("Sessions", (theirs.SessionTestsMixin, SimpleTestCase), {"backend": SessionStore})
    result = unittest.TextTestRunner().run(unittest.defaultTestLoader.loadTestsFromTestCase(case))
    assert result.wasSuccessful()
    assert result.testsRun > 60


def test_a_cookie_leads_to_its_session_or_to_a_new_one() -> None:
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


def test_a_session_stays_as_long_as_django_says(kv: Client) -> None:
    session = saved(user="alice")
    session.set_expiry(1000)
    session.save()
    ends = kv.get(session.session_key).expires_at
    assert ends
    assert ends.timestamp() == pytest.approx(time.time() + 1000, abs=30)
    session.set_expiry(-1)
    session.save()
    assert not kv.get(session.session_key)


def test_a_key_is_created_once() -> None:
    with pytest.raises(CreateError):
        SessionStore(saved().session_key).save(must_create=True)


def test_saves_at_once_leave_one_value(kv: Client) -> None:
    key = saved(user="alice").session_key
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: SessionStore(key).save(), range(16)))
    assert len(kv.get(key).values) == 1


@pytest.mark.parametrize(("signed_at", "winner", "writes"), [("zzzzzz", "other", 1), ("100000", "own", 2)])
def test_a_save_is_retried_only_if_the_concurrent_save_is_older(
    kv: Client, monkeypatch: pytest.MonkeyPatch, signed_at: str, winner: str, writes: int
) -> None:
    session = saved(by="own")
    with monkeypatch.context() as then:
        then.setattr("django.core.signing.TimestampSigner.timestamp", lambda _: signed_at)
        other = session.encode({"by": "other"})
    replace, sent = Client.replace, list[Found]()

    def racing(self: Client, found: Found, *arguments: Any, **options: Any) -> Found:
        if not sent:
            kv.put(found.key, other)
        sent.append(found)
        return replace(self, found, *arguments, **options)

    monkeypatch.setattr(Client, "replace", racing)
    session.save()
    assert (SessionStore(session.session_key)["by"], len(sent)) == (winner, writes)


@pytest.mark.parametrize("times", [20, pytest.param(150, marks=pytest.mark.long)])
def test_a_logout_wins_over_a_save(times: int) -> None:
    def save(session: SessionStore) -> None:
        with contextlib.suppress(UpdateError):
            session.save()

    with ThreadPoolExecutor(2) as pool:
        for _ in range(times):
            session = saved(user="alice")
            key = session.session_key
            for one in [pool.submit(save, session), pool.submit(SessionStore(key).flush)]:
                one.result()
            assert SessionStore(key).load() == {}


def test_what_two_sides_of_a_split_leave(kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    session = saved(side="first")
    key, before = session.session_key, kv.get(session.session_key)
    with monkeypatch.context() as later:
        later.setattr("django.core.signing.TimestampSigner.timestamp", lambda _: "zzzzzz")
        kv.add(key, session.encode({"side": "latest"}))
    kv.add(key, session.encode({"side": "third"}))
    assert SessionStore(key).load() == {"side": "latest"}
    # A logout that has seen only the first.
    kv.delete(before)
    with pytest.raises(UpdateError):
        session.save()
    assert not kv.get(key)


def test_a_row_of_the_database_can_be_copied(kv: Client) -> None:
    kv.put("from-the-database", db.SessionStore().encode({"user": "alice"}), ttl=60)
    assert SessionStore("from-the-database")["user"] == "alice"


def test_an_outage_logs_nobody_out(dynamo: Ring) -> None:
    session = SessionStore(saved(user="alice").session_key)
    dynamo.pause("all")
    with override_settings(DYNAMO_SESSIONS=settings.DYNAMO_SESSIONS | {"timeout": 0.1}), pytest.raises(Unavailable):
        session.load()
    assert session.session_key
