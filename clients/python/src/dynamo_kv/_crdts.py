"""Operations on CRDTs: counters, sets, flags, registers and maps."""

import operator
import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal, NamedTuple

from . import _kv_pb2 as kv
from ._attempts import Operation
from ._errors import Error, Invalid
from ._found import Key, MapValue, Ttl, Value, decode_map, decode_name, encode_name, encode_ttls, encode_value
from ._operations import Operations
from ._quorum import with_quorum
from ._steps import UPDATE, Steps

Kind = Literal["counter", "set", "flag", "register", "map"]


class WindowCount(NamedTuple):
    """The result of ``Counter.add_in_window``."""

    number: int
    """The counter's value after the increment."""
    remaining: float
    """The seconds until the counter expires. It is the whole window if the node does not report an expiry."""


@dataclass(frozen=True)
class MapChange:
    """One field operation for ``Map.update``. Create it with one of the static methods."""

    _update: kv.FieldUpdate

    @staticmethod
    def increment(field: Key, by: int = 1) -> MapChange:
        """Adds to a counter field."""
        return MapChange(kv.FieldUpdate(name=encode_name(field), increment=encode_amount(by)))

    @staticmethod
    def add(field: Key, *members: Key) -> MapChange:
        """Adds members to a set field."""
        return MapChange(kv.FieldUpdate(name=encode_name(field), set=kv.SetUpdate(add=encode_members(members))))

    @staticmethod
    def discard(field: Key, *members: Key) -> MapChange:
        """Removes members from a set field. A concurrent addition wins."""
        return MapChange(kv.FieldUpdate(name=encode_name(field), set=kv.SetUpdate(remove=encode_members(members))))

    @staticmethod
    def flag(field: Key, enabled: bool) -> MapChange:
        """Enables or disables a flag field. Enabling wins over a concurrent disabling."""
        if not isinstance(enabled, bool):
            raise TypeError(f"a flag must be True or False, not {type(enabled).__name__}")
        return MapChange(kv.FieldUpdate(name=encode_name(field), flag=enabled))

    @staticmethod
    def register(field: Key, value: Value) -> MapChange:
        """Assigns a register field. The last write wins."""
        return MapChange(kv.FieldUpdate(name=encode_name(field), register=encode_value(value)))

    @staticmethod
    def remove(field: Key) -> MapChange:
        """Removes the fields of every type with this name. Concurrent changes to them survive."""
        return MapChange(kv.FieldUpdate(name=encode_name(field), remove=True))


@dataclass(frozen=True)
class Crdt:
    """The operations on the CRDT at one key. See the handles in ``_client`` for their contracts."""

    client: Operations
    key: bytes

    def counter_add(self, by: int, ttl: Ttl, initial_ttl: Ttl, again: Error | None) -> Steps[int]:
        """Increments a counter and returns the coordinator's value."""
        return (yield from self._increment(by, ttl, initial_ttl, again)).number

    def counter_add_in_window(self, by: int, window: float | timedelta, again: Error | None) -> Steps[WindowCount]:
        """Increments a counter that expires at the end of a window."""
        if window is None:
            raise TypeError("add_in_window() needs a window")
        return self._increment(by, None, window, again, must_expire=True)

    def _increment(
        self, by: int, ttl: Ttl, initial_ttl: Ttl, again: Error | None, *, must_expire: bool = False
    ) -> Steps[WindowCount]:
        update = kv.UpdateRequest(increment=encode_amount(by), return_value=True, must_expire=must_expire)
        request = self._prepare(update, again)
        with self.client.start("counter_add", self.key).as_write(request.op_id) as operation:
            operation.resume(again)
            request.ttl_ms, request.initial_ttl_ms = encode_ttls(ttl, initial_ttl)
            reply = yield from operation.send(UPDATE, request)
            # The node omits the value if its own read after the update fails.
            source = reply if reply.HasField("typed") else (yield from self.client.read(operation, self.key))
            return WindowCount(source.typed.counter, (reply.expires_in_ms or request.initial_ttl_ms) / 1000)

    def counter_get(self) -> Steps[int]:
        """Reads a counter."""
        return (yield from self._get("counter_get", "counter")).counter

    def set_add(self, members: Sequence[Key], ttl: Ttl, initial_ttl: Ttl) -> Steps[None]:
        """Adds members to a set."""
        request = kv.UpdateRequest(set=kv.SetUpdate(add=encode_members(members)))
        if members:
            yield from self._update("set_add", request, ttl, initial_ttl)
        else:
            encode_ttls(ttl, initial_ttl)

    def set_remove(self, members: Sequence[Key]) -> Steps[None]:
        """Removes members from a set."""
        request = kv.UpdateRequest(set=kv.SetUpdate(remove=encode_members(members)))
        if members:
            yield from self._remove("set_remove", "set", request)

    def set_members(self) -> Steps[set[str]]:
        """Reads a set."""
        return set(map(decode_name, (yield from self._get("set_members", "set")).set.members))

    def flag_enable(self, ttl: Ttl, initial_ttl: Ttl) -> Steps[None]:
        """Enables a flag."""
        return self._update("flag_enable", kv.UpdateRequest(flag=True), ttl, initial_ttl)

    def flag_disable(self) -> Steps[None]:
        """Disables a flag."""
        return self._remove("flag_disable", "flag", kv.UpdateRequest(flag=False))

    def flag_get(self) -> Steps[bool]:
        """Reads a flag."""
        return (yield from self._get("flag_get", "flag")).flag

    def register_set(self, value: Value, ttl: Ttl, initial_ttl: Ttl) -> Steps[None]:
        """Assigns a register."""
        return self._update("register_set", kv.UpdateRequest(register=encode_value(value)), ttl, initial_ttl)

    def register_get(self) -> Steps[bytes | None]:
        """Reads a register."""
        typed = yield from self._get("register_get", "register")
        return typed.register.value if typed.HasField("register") else None

    def map_update(self, changes: Iterable[MapChange], ttl: Ttl, initial_ttl: Ttl, again: Error | None) -> Steps[None]:
        """Applies field operations atomically."""
        fields = []
        for change in changes:
            if not isinstance(change, MapChange):
                raise TypeError(f"a map's update() takes a list of MapChange, not of {type(change).__name__}")
            field = change._update
            # A node rejects a set operation without members.
            if not field.HasField("set") or field.set.add or field.set.remove:
                fields.append(field)
        request = self._prepare(kv.UpdateRequest(), again)
        with self.client.start("map_update", self.key).as_write(request.op_id) as operation:
            operation.resume(again)
            request.ttl_ms, request.initial_ttl_ms = encode_ttls(ttl, initial_ttl)
            if any(map(is_removal, fields)) and not (yield from self._read_context(operation, "map", request)):
                fields = [field for field in fields if not is_removal(field)]
            if fields:
                request.map.fields.extend(fields)
                yield from operation.send(UPDATE, request)

    def map_get(self) -> Steps[MapValue]:
        """Reads a map."""
        return decode_map((yield from self._get("map_get", "map")).map)

    def _prepare(self, request: kv.UpdateRequest, again: Error | None = None) -> kv.UpdateRequest:
        """Sets the fields that all updates share. Reuses the op_id of the failed call ``again``."""
        request.bucket, request.key, request.keep_expiry = self.client.bucket, self.key, True
        request.op_id = again.op_id if again and again.op_id else os.urandom(16)
        return with_quorum(request, self.client.quorum)

    def _get(self, name: str, kind: Kind) -> Steps[kv.TypedValue]:
        with self.client.start(name, self.key) as operation:
            return typed_value(operation, (yield from self.client.read(operation, self.key)), kind)

    def _update(self, name: str, request: kv.UpdateRequest, ttl: Ttl, initial_ttl: Ttl) -> Steps[None]:
        with self.client.start(name, self.key).as_write() as operation:
            request.ttl_ms, request.initial_ttl_ms = encode_ttls(ttl, initial_ttl)
            yield from operation.send(UPDATE, self._prepare(request))

    def _remove(self, name: str, kind: Kind, request: kv.UpdateRequest) -> Steps[None]:
        with self.client.start(name, self.key).as_write() as operation:
            if (yield from self._read_context(operation, kind, request)):
                yield from operation.send(UPDATE, self._prepare(request))

    def _read_context(self, operation: Operation, kind: Kind, request: kv.UpdateRequest) -> Steps[bool]:
        """Sets the context that a removal needs. Returns false if the key is absent."""
        current = yield from self.client.read(operation, self.key)
        exists = typed_value(operation, current, kind).HasField(kind)
        if exists:
            request.context = current.context
        return exists


def encode_amount(by: int) -> int:
    """Checks that an increment is a signed 64-bit integer."""
    amount = operator.index(by)
    if not -(2**63) <= amount < 2**63:
        raise Invalid("an increment must fit into a signed 64-bit integer")
    return amount


def encode_members(members: Sequence[Key]) -> list[bytes]:
    """Encodes the members of a set."""
    return [encode_name(member) for member in members]


def is_removal(field: kv.FieldUpdate) -> bool:
    """Returns true if the operation needs a context."""
    return field.remove or bool(field.set.remove) or (field.HasField("flag") and not field.flag)


def typed_value(operation: Operation, reply: kv.GetResponse, kind: Kind) -> kv.TypedValue:
    """Returns the key's CRDT value, which is empty for an absent key. Raises ``Invalid`` for any other kind."""
    if not reply.typed.HasField(kind) and (reply.versions or reply.HasField("typed")):
        raise operation.error(Invalid, f"the key holds a value that is not a {kind}; check the bucket's policy")
    return reply.typed
