"""Limits a client's concurrent requests, so that a burst queues instead of being rejected by the nodes."""

import threading
from collections import deque
from concurrent.futures import Future

# Concurrent requests. Even a slow node accepts the initial limit.
LIMIT_INITIAL, LIMIT_MIN, LIMIT_MAX = 64, 8, 8192


class Ticket:
    """One request's slot or queue position."""

    def __init__(self) -> None:
        self.admitted = False
        self.abandoned = False
        self.admission: Future[None] | None = None
        """Completes on admission. None if the request was admitted at once."""


class ConcurrencyLimiter:
    """An adaptive concurrency limit with a queue. Thread-safe.

    Each ``OVERLOADED`` rejection lowers the limit by one. While the limit is reached, it grows by one per round trip.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._limit = float(LIMIT_INITIAL)
        self._in_flight = 0
        self._queue: deque[Ticket] = deque()

    def acquire(self, has_priority: bool) -> Ticket:
        """Admits or queues a request; with ``has_priority``, at the head. The caller must call ``release``."""
        ticket = Ticket()
        with self._lock:
            if self._in_flight < int(self._limit):
                self._in_flight += 1
                ticket.admitted = True
            else:
                ticket.admission = Future()
                (self._queue.appendleft if has_priority else self._queue.append)(ticket)
        return ticket

    def release(self, ticket: Ticket, overloaded: bool) -> bool:
        """Releases a ticket, whether it was admitted or is still queued.

        Returns true if a rejection has lowered the limit while other requests are in flight. The limiter then reduces
        the load, so the retry needs no budget.
        """
        admitted = []
        with self._lock:
            if not ticket.admitted:
                ticket.abandoned = True
                return False
            is_throttling = overloaded and self._limit > LIMIT_MIN and self._in_flight > 1
            if overloaded:
                self._limit = max(self._limit - 1, LIMIT_MIN)
            elif self._in_flight >= int(self._limit):
                self._limit = min(self._limit + 1 / self._limit, LIMIT_MAX)
            self._in_flight -= 1
            while self._queue and self._in_flight < int(self._limit):
                waiting = self._queue.popleft()
                if not waiting.abandoned:
                    self._in_flight += 1
                    waiting.admitted = True
                    admitted.append(waiting.admission)
        for admission in filter(None, admitted):
            admission.set_result(None)
        return is_throttling
