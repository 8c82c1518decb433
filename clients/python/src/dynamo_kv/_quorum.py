"""Tunable consistency."""

from dataclasses import asdict, dataclass
from typing import Literal

from . import _kv_pb2 as kv
from ._errors import Invalid

Replicas = int | Literal["one", "quorum", "all"]

LEVELS = {"one": kv.Replicas.LEVEL_ONE, "quorum": kv.Replicas.LEVEL_QUORUM, "all": kv.Replicas.LEVEL_ALL}


@dataclass(frozen=True, kw_only=True)
class Quorum:
    """How many replicas must respond: a count, ``"one"``, ``"quorum"`` or ``"all"``. None is the bucket's setting."""

    r: Replicas | None = None
    """Replicas that must answer a read."""
    w: Replicas | None = None
    """Replicas that must acknowledge a write."""
    pr: Replicas | None = None
    """Primaries, as opposed to fallback nodes, that must answer a read."""
    pw: Replicas | None = None
    """Primaries that must acknowledge a write."""
    dw: Replicas | None = None
    """Replicas that must have synced a write to disk."""

    def __post_init__(self) -> None:
        for name, amount in settings_of(self).items():
            if not (0 <= amount < 2**32 if type(amount) is int else amount in LEVELS):
                raise Invalid(f"{name} is {amount!r}; it must be a number of replicas, 'one', 'quorum' or 'all'")


def settings_of(quorum: Quorum) -> dict[str, Replicas]:
    """Returns the fields that are set."""
    return {name: amount for name, amount in asdict(quorum).items() if amount is not None}


def with_quorum[Request: (kv.GetRequest, kv.PutRequest, kv.DeleteRequest, kv.UpdateRequest)](
    request: Request, quorum: Quorum
) -> Request:
    """Sets the quorum fields that this kind of request has, and returns the request."""
    for name in ("r", "pr") if isinstance(request, kv.GetRequest) else ("w", "pw", "dw"):
        amount = getattr(quorum, name)
        if isinstance(amount, str):
            getattr(request, name).level = LEVELS[amount]
        elif amount is not None:
            getattr(request, name).count = amount
    return request
