"""The generated protocol code, and conversions between its messages and the notation of the vectors."""

import importlib.util
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from google.protobuf.message import Message

# Importing the generated code must not leave a __pycache__ in the Python client.
sys.dont_write_bytecode = True


def import_file(path: Path) -> Any:
    """Imports a module without importing its package."""
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec
    assert spec.loader
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


kv = import_file(Path(__file__).resolve().parents[2] / "python/src/dynamo_kv/_kv_pb2.py")
METHODS = {method.name: method for method in kv.DESCRIPTOR.services_by_name["KeyValue"].methods}
# The kinds of request whose response has another name.
RESPONSE_FIELDS = {"get_linearizable": "get", "get_and_touch": "get", "overwrite": "put"}


def method_name(kind: str) -> str:
    """Returns the unary method for a kind of `Request`."""
    return kind.title().replace("_", "")


def to_dict(message: Message) -> dict[str, Any]:
    """Converts a message to the notation of the vectors. Bytes become text, except for `op_id`."""

    def convert(field: Any, value: Any) -> Any:
        if isinstance(value, Message):
            return to_dict(value)
        if isinstance(value, bytes):
            return value if field.name == "op_id" else value.decode("utf-8", "replace")
        if isinstance(value, str):
            return value
        if isinstance(value, Iterable):
            return [convert(field, item) for item in value]
        return field.enum_type.values_by_number[value].name if field.enum_type else value

    # An unset member of a oneof must not match an expected `false` or 0.
    unset = {field.name: None for oneof in message.DESCRIPTOR.oneofs for field in oneof.fields}
    return unset | {field.name: convert(field, value) for field, value in message.ListFields()}


def to_message(descriptor: Any, content: dict[str, Any]) -> Any:
    """Builds a message from the notation of the vectors."""

    def convert(field: Any, value: Any) -> Any:
        if isinstance(value, list):
            return [convert(field, item) for item in value]
        if field.message_type:
            return to_message(field.message_type, value)
        return value.encode() if isinstance(value, str) and field.type == field.TYPE_BYTES else value

    fields = descriptor.fields_by_name
    return getattr(kv, descriptor.name)(**{name: convert(fields[name], value) for name, value in content.items()})
