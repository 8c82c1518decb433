"""The delay after which a request also goes to a second node."""

import math
from collections import deque

DELAY_INITIAL_S, DELAY_MIN_S = 0.1, 0.02
# The number of latencies that the delay is computed from, and the number of samples between two computations.
WINDOW, INTERVAL = 128, 16


class HedgeDelay:
    """Twice the 95th percentile of recent latencies. It has no lock, because a lost sample is harmless."""

    def __init__(self) -> None:
        self.seconds = DELAY_INITIAL_S
        self._latencies: deque[float] = deque(maxlen=WINDOW)
        self._new_samples = 0

    def record(self, latency: float) -> None:
        """Adds the latency of a successful request, in seconds."""
        self._latencies.append(latency)
        self._new_samples += 1
        if self._new_samples >= INTERVAL:
            self._new_samples = 0
            latencies = sorted(self._latencies.copy())
            self.seconds = max(DELAY_MIN_S, 2 * latencies[math.ceil(0.95 * len(latencies)) - 1])
