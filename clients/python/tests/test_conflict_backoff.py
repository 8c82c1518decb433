"""The pauses and the deadline of compare-and-swap loops."""

import pytest

from dynamo_kv._conflict_backoff import ConflictBackoff


def test_pauses_shrink_and_follow_only_every_second_conflict(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dynamo_kv._conflict_backoff.monotonic", lambda: 0)
    backoff = ConflictBackoff(2)
    for conflicts in range(2, 1000, 2):
        assert backoff.on_conflict() == 0
        pause = backoff.on_conflict()
        assert pause is not None
        assert pause <= max(0.4 / conflicts, 0.01)


@pytest.mark.parametrize(("timeout", "limit"), [(2, 30), (90, 90)])
def test_the_loop_ends_after_30_seconds_or_a_longer_timeout(
    monkeypatch: pytest.MonkeyPatch, timeout: int, limit: int
) -> None:
    times = iter([500, 500 + limit - 1, 500 + limit])
    monkeypatch.setattr("dynamo_kv._conflict_backoff.monotonic", lambda: next(times))
    backoff = ConflictBackoff(timeout)
    assert [backoff.on_conflict() is not None for _ in range(3)] == [True, True, False]
