"""The client's exceptions."""

from typing import Literal

# Lazy, because _found imports this module.
lazy from ._found import Found

# Longer keys are truncated in messages.
KEY_CHARACTERS_MAX = 100

Outcome = Literal["not_applied", "unknown", "partial"]


class Error(Exception):
    """A failed operation. Retryable failures have already been retried."""

    operation: str = ""
    bucket: str = ""
    key: str = ""
    reason: str = ""
    """The machine-readable reason, such as ``QUORUM_NOT_MET``. Empty if no node returned one."""
    node: str = ""
    attempts: int = 0
    outcome: Outcome | None = None
    """Whether a write was applied. None for reads."""
    op_id: bytes = b""
    """The idempotency key of a write that can be retried with ``again``."""
    _uncertain_since: float | None = None
    """The monotonic start time of the earliest attempt with ``op_id`` that may have been applied."""

    def __init__(
        self,
        message: str,
        *,
        operation: str = "",
        bucket: str = "",
        key: str = "",
        reason: str = "",
        node: str = "",
        attempts: int = 0,
        outcome: Outcome | None = None,
    ) -> None:
        # Not super(): in AbsentConflict the next class is Absent, which takes other arguments.
        Exception.__init__(self, message)
        self.operation, self.bucket, self.key = operation, bucket, key
        self.reason, self.node, self.attempts, self.outcome = reason, node, attempts, outcome

    def __str__(self) -> str:
        key = self.key if len(self.key) <= KEY_CHARACTERS_MAX else self.key[:KEY_CHARACTERS_MAX] + "…"
        # A key can contain line breaks and invalid UTF-8, which must not reach a log.
        key = "".join(character if character.isprintable() else ascii(character)[1:-1] for character in key)
        subject = " ".join(filter(None, [self.operation, "/".join(filter(None, [self.bucket, key]))]))
        details = [self.reason, self.node and f"node {self.node}"]
        if self.attempts > 1:
            details.append(f"{self.attempts} attempts")
        if self.outcome:
            details.append(OUTCOMES[self.outcome])
        suffix = ", ".join(filter(None, details))
        return (f"{subject}: " if subject else "") + str(self.args[0]) + (f" ({suffix})" if suffix else "")


OUTCOMES = {
    "not_applied": "nothing was written",
    "unknown": "it may have been written",
    "partial": "some nodes may have written it",
}


class Conflict(Error):
    """The condition of a conditional write failed."""

    current: Found
    """The key's current values. Falsy if the key was deleted or has expired."""

    @property
    def there(self) -> Found:
        """The released name of ``current``."""
        return self.current

    @there.setter
    def there(self, found: Found) -> None:
        self.current = found


class Invalid(Error, ValueError):
    """The request or the client's configuration is invalid. A retry cannot succeed."""


class Unavailable(Error):
    """The cluster could not complete the operation in time. A later retry may succeed."""


class Denied(Error):
    """Authentication or authorization failed."""
