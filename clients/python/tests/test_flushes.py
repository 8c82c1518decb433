"""The asynchronous client combines the requests of a busy event loop."""

import asyncio
from unittest.mock import Mock

import pytest

from dynamo_kv import _driver_async
from dynamo_kv._steps import GET, AwaitResponse
from dynamo_kv._streams import Exchange


@pytest.mark.parametrize(
    ("callers", "turn_s", "expected"),
    [(1, 0, [1]), (3, 0, [3]), (6, 0, [4, 2]), (4, 0.011, [1, 1, 1, 1])],
    ids=["single request", "responses waiting", "limit on turns", "limit on time"],
)
def test_flush_waits_for_callers_whose_responses_have_arrived(
    monkeypatch: pytest.MonkeyPatch, callers: int, turn_s: float, expected: list[int]
) -> None:
    """Each caller sends a second request after its response, just as the next caller's response arrives."""
    clock = Mock(return_value=0)
    monkeypatch.setattr(_driver_async, "monotonic", clock)
    queued: list[int] = []
    messages: list[int] = []
    first_stream = Mock(flush=lambda: firsts[0].complete("reply"))
    firsts: list[Exchange] = [Exchange(first_stream, GET, 0, 0, 0, Mock()) for _ in range(callers)]

    def flush() -> None:
        messages.append(len(queued))
        queued.clear()

    stream = Mock(flush=flush)

    async def call(bridge: _driver_async.Bridge, index: int) -> None:
        await bridge.await_response(AwaitResponse([firsts[index]], 3600))
        queued.append(index)
        # With a result, this schedules the flush and returns at once.
        await bridge.await_response(AwaitResponse([Exchange(stream, GET, 0, 0, 0, Mock(), result="reply")], 3600))
        clock.return_value += turn_s
        if index + 1 < callers:
            firsts[index + 1].complete("reply")

    async def main() -> None:
        bridge = _driver_async.Bridge(asyncio.get_running_loop())
        await asyncio.gather(*(call(bridge, index) for index in range(callers)))

    asyncio.run(main())
    assert messages == expected
