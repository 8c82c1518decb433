import signal
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

import django
import pytest
from django.conf import settings

from dynamo_kv import AsyncClient, Client
from dynamo_kv.testing import Ring

from .helpers import LONG_TIMEOUTS


@pytest.fixture
def time_limit() -> Iterator[None]:
    """Fails a test that hangs, because a watch itself never times out."""
    previous = signal.signal(signal.SIGALRM, lambda *_: pytest.fail("timed out after 300 s"))
    signal.alarm(300)
    yield
    signal.alarm(0)
    signal.signal(signal.SIGALRM, previous)


@pytest.fixture
def long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raises the clients' default timeouts, so that a busy machine cannot fail a test."""
    for defaults in Client.__init__.__kwdefaults__, AsyncClient.__init__.__kwdefaults__:
        assert defaults
        for name, seconds in LONG_TIMEOUTS.items():
            monkeypatch.setitem(defaults, name, seconds)


@pytest.fixture
def own_ring(monkeypatch: pytest.MonkeyPatch) -> Iterator[Ring]:
    """Returns three nodes that no other test uses, and points the environment at them."""
    with Ring(3) as ring:
        monkeypatch.setenv("DYNAMO_ENDPOINT", ring.endpoint)
        monkeypatch.delenv("DYNAMO_CREDENTIALS", raising=False)
        yield ring
        ring.heal()


@pytest.fixture(scope="session")
def django_suites(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Configures Django, and makes its own session and cache tests importable.

    Only Django's source distribution has the tests. It is cached in the virtual environment.
    """
    package = Path(sys.prefix) / f"django-{django.__version__}.tar.gz"
    if not package.exists():
        download = [sys.executable, "-m", "pip", "download", "-q", "--no-deps", "--no-binary", "django"]
        subprocess.run([*download, "-d", sys.prefix, f"django=={django.__version__}"], check=True)
    directory, suites = tmp_path_factory.mktemp("django"), ["sessions_tests", "cache"]
    with tarfile.open(package) as archive:
        for member in archive:
            match member.name.split("/"):
                case [_, "tests", suite, name] if suite in suites and (file := archive.extractfile(member)):
                    (directory / suite).mkdir(exist_ok=True)
                    (directory / suite / name).write_bytes(file.read())
    sys.path.append(str(directory))
    settings.configure(
        SECRET_KEY="test",
        ALLOWED_HOSTS=["testserver"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        INSTALLED_APPS=["django.contrib.sessions", *suites],
        SESSION_ENGINE="dynamo_kv.django",
    )
    django.setup()
