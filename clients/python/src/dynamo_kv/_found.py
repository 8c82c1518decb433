"""Keys and values on their way in and out."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta, timezone

from . import _kv_pb2 as kv
from ._errors import Invalid

Key = str | bytes
Value = str | bytes | bytearray | memoryview
Data = int | bool | bytes | frozenset[str] | dict[str, "Data"]

# What a datetime can hold.
LAST_MS = int(datetime(9999, 12, 31, tzinfo=timezone.utc).timestamp() * 1000)


@dataclass(frozen=True)
class Found:
    """What a key holds. Falsy if it holds nothing."""

    bucket: str
    key: str
    values: tuple[bytes, ...]
    """All values. There are several where writers did not see each other: ``update`` merges them."""
    context: bytes
    """Names what was seen, so that a write replaces that and nothing else."""
    deleted: bool = False
    """Somebody deleted the key at the same time as another one wrote it."""
    expires_at: datetime | None = None
    """When the first of the values expires. Only a read tells it."""
    data: Data | None = None
    """The value of a data type: of a counter, a set, a flag, a register or a map."""

    def __bool__(self) -> bool:
        return bool(self.values) or self.data is not None

    @property
    def value(self) -> bytes:
        """The value. Identical siblings count as one. Raises ``Absent`` without one, ``Invalid`` if they differ."""
        if self.values and all(value == self.values[0] for value in self.values[1:]):
            return self.values[0]
        if self.values:
            raise Invalid(
                f"there are {len(self.values)} values, written at the same time; merge them with update(), "
                "or see them in `values`",
                bucket=self.bucket,
                key=self.key,
            )
        raise Absent("the value is of a data type; see `data`" if self else "it holds no value", self)

    @property
    def text(self) -> str:
        """The only value, as text."""
        return self.value.decode()


class Absent(LookupError):
    """The value of a key was wanted that has none."""

    def __init__(self, message: str, found: Found) -> None:
        super().__init__(message, found)

    def __str__(self) -> str:
        message, found = self.args
        return f"{found.bucket or 'default'}/{found.key}: {message}"


def name_out(name: bytes) -> str:
    """A name as text. Bytes that are no UTF-8 survive the way there and back, as those of file names do."""
    return name.decode("utf-8", "surrogateescape")


def name_in(name: Key) -> bytes:
    """A name as the cluster has it."""
    if isinstance(name, bytes):
        return name
    if isinstance(name, str):
        return name.encode("utf-8", "surrogateescape")
    raise TypeError(f"a key is str or bytes, not {type(name).__name__}")


def value_in(value: Value) -> bytes:
    """A value as the cluster has it."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    raise TypeError(f"a value is str or bytes, not {type(value).__name__}; json.dumps() makes text of most things")


def ttl_in(ttl: float | timedelta | None) -> int:
    """A time to live in milliseconds; 0: as the bucket says."""
    if ttl is None:
        return 0
    seconds = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
    if not 0 < seconds < 1e12:
        raise Invalid(f"the ttl is {seconds} s; it must be more than 0, and is left out for values that stay")
    return max(1, round(seconds * 1000))


def found_out(bucket: str, key: bytes, reply: kv.GetResponse) -> Found:
    """A reply as the caller sees it."""
    ends = [version.expires_at_ms for version in reply.versions] + [reply.typed_expires_at_ms]
    return Found(
        bucket=bucket,
        key=name_out(key),
        values=tuple(version.value for version in reply.versions),
        context=reply.context,
        deleted=reply.deleted_concurrently,
        expires_at=time_out(min(filter(None, ends), default=0)),
        data=data_out(reply.typed) if reply.HasField("typed") else None,
    )


def time_out(milliseconds: int) -> datetime | None:
    """A moment; 0 is never."""
    if not 0 < milliseconds < LAST_MS:
        return None
    return datetime.fromtimestamp(milliseconds / 1000, timezone.utc)


def data_out(typed: kv.TypedValue) -> Data | None:
    """The value of a data type; None for one that this release does not know."""
    kind = typed.WhichOneof("value")
    if kind == "counter":
        return typed.counter
    if kind == "flag":
        return typed.flag
    if kind == "register":
        return typed.register.value
    if kind == "set":
        return frozenset(map(name_out, typed.set.members))
    if kind == "map":
        fields = ((name_out(field.name), data_out(field.value)) for field in typed.map.fields)
        return {name: value for name, value in fields if value is not None}
    return None
