"""The protocol of a lock, as steps that both clients execute. clients/conformance/locks.md specifies it."""

import contextlib
import logging
import math
import mmap
import os
import random
import secrets
import threading
from datetime import timedelta

from ._clock import monotonic
from ._errors import Conflict, Error, Invalid, Unavailable
from ._failures import NODE_TOO_OLD, OLDER_RELEASE
from ._found import Found, Key, decode_name, encode_name
from ._operations import Operations
from ._steps import Steps
from ._watch import SILENCE_S, WatchState

TTL_MIN_S, TTL_MAX_S = 1, 24 * 3600
# The upper bound of the pause after a lost race is the write's duration times a factor, which doubles each time.
RACE_FACTOR_MIN, RACE_FACTOR_MAX = 4, 32
RACE_PAUSE_MIN_S, RACE_PAUSE_MAX_S = 0.008, 2
# The pause after a failed renewal.
RENEWAL_PAUSE_S = 0.1

log = logging.getLogger("dynamo_kv")


class Lease:
    """One acquisition of a lock: a key whose value is a random owner ID. One renewal may run beside ``release``."""

    def __init__(self, operations: Operations, name: Key, ttl: float | timedelta, timeout: float) -> None:
        self._ops, self.name = operations, decode_name(encode_name(name))
        self._ttl = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
        if not TTL_MIN_S <= self._ttl <= TTL_MAX_S:
            raise self._error(Invalid, f"ttl is {self._ttl} s; it must be between a second and a day")
        if not (isinstance(timeout, (int, float)) and timeout >= 0):
            raise self._error(Invalid, f"timeout is {timeout}; pass seconds, or math.inf to wait without a limit")
        self._owner, self._pid = secrets.token_hex(16).encode(), os.getpid()
        self._last = Found(operations.bucket, self.name, (), b"")
        self._is_uncertain = False
        """A write may have taken the lock, although no response has shown that."""
        self._is_abandoned = False
        self._started_at, self._timeout, self._race_factor = monotonic(), timeout, RACE_FACTOR_MIN
        self._tried_at, self._rival = self._started_at, self._last.values
        """The start of the last try, and the key's known values before it."""
        self._mutex = threading.Lock()
        self._valid_until = math.inf
        self._forks_valid_until = memoryview(mmap.mmap(-1, 8)).cast("d")
        """A copy of ``_valid_until`` that forked children share. It is 0 while the lock is not held."""
        self.renew_at = math.inf
        """The monotonic time at which the next renewal is due."""
        self.token = 0

    # --- Acquisition

    def try_acquire(self) -> Steps[Error | None]:
        """Makes one try. Returns None if it has taken the lock, or else an error that a later try can overcome."""
        was_uncertain, self._is_uncertain = self._is_uncertain, True
        self._tried_at, self._rival = monotonic(), self._last.values
        try:
            started = yield from self._write()
        except Error as error:
            self._is_uncertain = was_uncertain or not (isinstance(error, Conflict) or error.outcome == "not_applied")
            if isinstance(error, (Conflict, Unavailable)):
                return error
            raise
        self._is_uncertain, self.token = False, self._last.fencing_token
        if not self.token:
            message = f"{NODE_TOO_OLD}: it returns no fencing token; run `dynamoctl finish-upgrade`"
            raise self._error(Invalid, message, OLDER_RELEASE)
        self._extend(started)
        return None

    def watch(self) -> WatchState:
        """Returns a new watch of the lock's key."""
        return WatchState(self._ops, self.name, False, SILENCE_S)

    def has_new_rival(self) -> bool:
        """Returns true if the last try has found another owner than the previous conflict."""
        return bool(self._rival) and self._rival != self._last.values

    def race_pause(self) -> float:
        """Returns the seconds to pause after a try that has just lost a race."""
        bound = min(max(self._race_factor * (monotonic() - self._tried_at), RACE_PAUSE_MIN_S), RACE_PAUSE_MAX_S)
        self._race_factor = min(2 * self._race_factor, RACE_FACTOR_MAX)
        return min(random.uniform(0, bound), self._time_left())

    def poll_interval(self) -> float:
        """Returns how many seconds to wait for the watch, which may be stale. 0 once the timeout has passed."""
        return min(self._ttl / 10, self._time_left())

    def is_overdue(self) -> bool:
        """Returns true once the timeout for taking the lock has passed."""
        return not self._time_left()

    def timeout_error(self, error: Error) -> Error:
        """Returns the error of the last try. A conflict gets the message of a timeout."""
        if isinstance(error, Conflict):
            error.args = (f"the lock is held by another owner; waited {monotonic() - self._started_at:.1f} s",)
        return error

    def _time_left(self) -> float:
        return max(0, self._started_at + self._timeout - monotonic())

    def abandon(self) -> Steps[None]:
        """Releases the lock if a failed or cancelled acquisition has taken it.

        Does nothing in a forked child, because the parent still holds the lock.
        """
        if os.getpid() != self._pid:
            return
        with self._mutex:
            self._is_abandoned, self._forks_valid_until[0] = True, 0
        if self._is_uncertain:
            with contextlib.suppress(Error):
                self._last = yield from self._ops.get_linearizable(self.name)
        yield from self.release()

    # --- Ownership

    def remaining(self) -> float:
        """Returns the seconds until the lock counts as lost, unless it is renewed. 0 after a loss, which is final."""
        if os.getpid() != self._pid:
            return max(0, self._forks_valid_until[0] - monotonic())
        with self._mutex:
            return max(0, self._valid_until - monotonic())

    def renew(self) -> Steps[None]:
        """Makes one try to renew the lease, and sets ``renew_at``."""
        try:
            self._extend((yield from self._write()))
        except Conflict:
            with self._mutex:
                self._valid_until, self._forks_valid_until[0] = -math.inf, 0
        except Error:
            self.renew_at = monotonic() + RENEWAL_PAUSE_S

    def release(self) -> Steps[None]:
        """Deletes the key if it has this owner's ID. A failure is only logged, because the lease then expires."""
        current = self._last
        while self._is_own(current):
            try:
                current = yield from self._ops.delete_if(current)
            except Conflict as conflict:
                current = conflict.current
            except Error as error:
                log.warning("failed to release a lock, which expires at the end of its TTL: %s", error)
                return

    def loss_error(self) -> Error:
        """Returns the error that reports the loss of the lock."""
        message = "the lock was lost: it could not be renewed in time, or its key was changed"
        return self._error(Unavailable, message, "LOCK_LOST")

    def _write(self) -> Steps[float]:
        """Creates or renews the lease, and returns the start of the write. Raises ``Conflict`` if it is not ours."""
        while True:
            started, context = monotonic(), self._last.context if self._is_own(self._last) else b""
            try:
                self._last = yield from self._ops.put_if("lock", self.name, self._owner, context, self._ttl)
            except Conflict as conflict:
                self._last = conflict.current
                if not self._is_own(self._last):
                    raise
            else:
                return started

    def _extend(self, started: float) -> None:
        with self._mutex:
            if monotonic() < self._valid_until:
                self._valid_until, self.renew_at = started + self._ttl * 2 / 3, started + self._ttl / 5
                if not self._is_abandoned:
                    self._forks_valid_until[0] = self._valid_until

    def _is_own(self, found: Found) -> bool:
        return found.values == (self._owner,)

    def _error[E: Error](self, kind: type[E], message: str, reason: str = "") -> E:
        return kind(message, operation="lock", bucket=self._ops.bucket or "default", key=self.name, reason=reason)
