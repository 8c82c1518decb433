"""The results of reads, and the conversion of keys, values and TTLs to and from the protocol."""

from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from . import _kv_pb2 as kv
from ._errors import Conflict, Invalid

Key = str | bytes
Value = str | bytes | bytearray | memoryview
Ttl = float | timedelta | None
Data = int | bool | bytes | frozenset[str] | dict[str, "Data"]

# The end of the range of a datetime.
DATETIME_MS_MAX = int(datetime(9999, 12, 31, tzinfo=UTC).timestamp() * 1000)


@dataclass(frozen=True)
class MapValue:
    """The fields of a map CRDT, by type. One name can have a field of each type."""

    counters: dict[str, int] = field(default_factory=dict)
    sets: dict[str, frozenset[str]] = field(default_factory=dict)
    flags: dict[str, bool] = field(default_factory=dict)
    registers: dict[str, bytes] = field(default_factory=dict)


@dataclass(frozen=True)
class Found:
    """The values of a key and their causal context. Falsy if the key is absent."""

    bucket: str
    key: str
    values: tuple[bytes, ...]
    """All values. Concurrent writes leave several (siblings), which ``update`` merges."""
    context: bytes
    """The opaque causal context. A write with this context replaces exactly these values."""
    deleted: bool = False
    """True if a delete was concurrent with one of the values."""
    expires_at: datetime | None = None
    """The earliest expiry of the values. Set only in the result of a read."""
    data: Data | None = None
    """The value of a CRDT. ``counter``, ``set``, ``flag``, ``register`` and ``map`` give typed access to it."""
    map: MapValue | None = None
    """The value of a map, or None if the key holds no map."""
    fencing_token: int = field(default=0, compare=False)
    """A number that increases with every conditional put or delete of the key.

    Set in the results of conditional writes and of ``get_linearizable``, and in conflicts. It is 0 in other results,
    and for a value that was written unconditionally.
    """
    fallbacks_counted: int = field(default=0, compare=False)
    """The number of fallback nodes in the quorum. If it is not 0 (a sloppy quorum), the values may be stale."""
    _latest_expiry_ms: int | None = field(default=None, repr=False, compare=False)
    """See ``latest_expiry``. None in the result of a write."""

    def __bool__(self) -> bool:
        return bool(self.values) or self.data is not None

    @property
    def value(self) -> bytes:
        """The value. Identical siblings count as one. Raises ``Absent`` without one, ``Invalid`` if they differ."""
        if self.values and all(value == self.values[0] for value in self.values[1:]):
            return self.values[0]
        if self.values:
            raise Invalid(
                f"the key has {len(self.values)} values from concurrent writes; merge them with update(), "
                "or read `values`",
                bucket=self.bucket,
                key=self.key,
            )
        raise Absent("the key holds a CRDT; read `data`" if self else "the key has no value", self)

    @property
    def text(self) -> str:
        """``value``, decoded as UTF-8."""
        return self.value.decode()

    @property
    def counter(self) -> int | None:
        """The value of a counter, or None if the key holds no counter."""
        return self.data if type(self.data) is int else None

    @property
    def set(self) -> frozenset[str] | None:
        """The members of a set, or None if the key holds no set."""
        return self.data if isinstance(self.data, frozenset) else None

    @property
    def flag(self) -> bool | None:
        """The state of a flag, or None if the key holds no flag."""
        return self.data if isinstance(self.data, bool) else None

    @property
    def register(self) -> bytes | None:
        """The value of a register, or None if the key holds no register."""
        return self.data if isinstance(self.data, bytes) else None


class Absent(LookupError):
    """Raised on access to the value of a key that has none."""

    def __init__(self, message: str, found: Found) -> None:
        super().__init__(message, found)

    def __str__(self) -> str:
        message, found = self.args
        return f"{found.bucket or 'default'}/{found.key}: {message}"


class AbsentConflict(Conflict, Absent):
    """Raised by ``touch`` or ``delete_if`` of an absent result. A handler for either base class catches it."""


def decode_name(name: bytes) -> str:
    """Decodes a key, member or field name. Invalid UTF-8 round-trips through surrogates, as in file names."""
    return name.decode("utf-8", "surrogateescape")


def encode_name(name: Key) -> bytes:
    """Encodes a key, member or field name."""
    if isinstance(name, bytes):
        return name
    if isinstance(name, str):
        return name.encode("utf-8", "surrogateescape")
    raise TypeError(f"a key, member or field name must be str or bytes, not {type(name).__name__}")


def encode_value(value: Value) -> bytes:
    """Encodes a value; text as UTF-8."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    raise TypeError(f"a value must be str or bytes, not {type(value).__name__}; serialize it, e.g. with json.dumps()")


def encode_ttl(ttl: Ttl, name: str = "ttl") -> int:
    """Converts a TTL to milliseconds. None becomes 0, which selects the bucket's TTL."""
    if ttl is None:
        return 0
    seconds = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
    if not 0 < seconds < 1e12:
        raise Invalid(f"{name} is {seconds} s; it must be positive and below 1e12 s, or None for the default")
    return max(1, round(seconds * 1000))


def encode_ttls(ttl: Ttl, initial_ttl: Ttl) -> tuple[int, int]:
    """Converts both TTL options to milliseconds. Raises ``Invalid`` if both are set."""
    if ttl is not None and initial_ttl is not None:
        raise Invalid("ttl and initial_ttl are mutually exclusive; pass at most one")
    return encode_ttl(ttl), encode_ttl(initial_ttl, "initial_ttl")


def latest_expiry(reply: kv.GetResponse) -> int:
    """Returns when the last sibling expires, in Unix milliseconds; 0 if there is none or one never expires."""
    expiries = [version.expires_at_ms for version in reply.versions]
    return max(expiries, default=0) if all(expiries) else 0


def decode_found(bucket: str, key: bytes, reply: kv.GetResponse) -> Found:
    """Converts the reply to a read."""
    expiries = [version.expires_at_ms for version in reply.versions] + [reply.typed_expires_at_ms]
    return Found(
        bucket=bucket,
        key=decode_name(key),
        values=tuple(version.value for version in reply.versions),
        context=reply.context,
        deleted=reply.deleted_concurrently,
        expires_at=decode_expiry(min(filter(None, expiries), default=0)),
        data=decode_data(reply.typed),
        map=decode_map(reply.typed.map) if reply.typed.HasField("map") else None,
        fencing_token=reply.info.fencing_token,
        fallbacks_counted=reply.info.fallbacks_counted,
        _latest_expiry_ms=latest_expiry(reply),
    )


def decode_expiry(milliseconds: int) -> datetime | None:
    """Converts Unix milliseconds. Returns None for 0, which means never, and beyond the range of a datetime."""
    if not 0 < milliseconds < DATETIME_MS_MAX:
        return None
    return datetime.fromtimestamp(milliseconds / 1000, UTC)


def decode_data(typed: kv.TypedValue) -> Data | None:
    """Converts a CRDT value. Returns None if it is unset, or of a type that this release does not know."""
    kind = typed.WhichOneof("value")
    if kind == "counter":
        return typed.counter
    if kind == "flag":
        return typed.flag
    if kind == "register":
        return typed.register.value
    if kind == "set":
        return frozenset(map(decode_name, typed.set.members))
    if kind == "map":
        fields = ((decode_name(entry.name), decode_data(entry.value)) for entry in typed.map.fields)
        return {name: value for name, value in fields if value is not None}
    return None


def decode_map(value: kv.MapValue) -> MapValue:
    """Converts a map. Skips fields of a type that this release does not know."""
    result = MapValue()
    for entry in value.fields:
        name, data = decode_name(entry.name), decode_data(entry.value)
        if isinstance(data, bool):
            result.flags[name] = data
        elif isinstance(data, int):
            result.counters[name] = data
        elif isinstance(data, frozenset):
            result.sets[name] = data
        elif isinstance(data, bytes):
            result.registers[name] = data
    return result
