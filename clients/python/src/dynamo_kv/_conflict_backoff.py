"""The pauses and the deadline of compare-and-swap loops."""

import random

from ._clock import monotonic

# How long a loop continues after its first conflict, unless the client's timeout is longer.
TIMEOUT_MIN_S = 30.0
# The upper bound of a pause is the scale divided by the number of conflicts, and at least the floor.
PAUSE_SCALE_S, PAUSE_FLOOR_S = 0.4, 0.01


class ConflictBackoff:
    """The pacing of one compare-and-swap loop.

    The pauses shrink, so that the call that has waited longest competes most often. Exponential backoff would starve
    that call. Only every second conflict causes a pause: a conflict's value is stale after a pause, so the next round
    mostly serves as a read, and the round after that must follow at once.
    """

    def __init__(self, client_timeout: float) -> None:
        self._timeout = max(client_timeout, TIMEOUT_MIN_S)
        self._conflicts = 0
        self._first_conflict_at = 0.0

    def on_conflict(self) -> float | None:
        """Returns the pause in seconds before the next round, or None if the loop's deadline has passed."""
        now = monotonic()
        self._conflicts += 1
        if self._conflicts == 1:
            self._first_conflict_at = now
        if now - self._first_conflict_at >= self._timeout:
            return None
        return 0 if self._conflicts % 2 else random_pause(self._conflicts)


def random_pause(conflicts: int) -> float:
    """Returns the length in seconds of a pause after this many conflicts."""
    return random.uniform(0, max(PAUSE_SCALE_S / conflicts, PAUSE_FLOOR_S))
