"""A limit on additional requests, in proportion to the regular ones."""


class Budget:
    """A token bucket that starts full."""

    def __init__(self, capacity: float, per_request: float) -> None:
        # There is no lock, because another thread could hold it during a fork. A lost update is harmless.
        self._tokens = self._capacity = capacity
        self._per_request = per_request

    def deposit(self) -> None:
        """Credits one regular request."""
        self._tokens = min(self._capacity, self._tokens + self._per_request)

    def take(self) -> bool:
        """Takes the token for one additional request. Returns false if there is none."""
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True
