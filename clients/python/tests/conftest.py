import signal
from collections.abc import Iterator

import pytest


@pytest.fixture
def time_limit() -> Iterator[None]:
    """A watch waits for ever, and a test must not."""
    before = signal.signal(signal.SIGALRM, lambda *_: pytest.fail("it did not happen in 60 s"))
    signal.alarm(60)
    yield
    signal.alarm(0)
    signal.signal(signal.SIGALRM, before)
