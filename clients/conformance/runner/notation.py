"""The YAML tags of the vectors."""

import json
import math
from dataclasses import dataclass
from typing import Any

import yaml


@dataclass(frozen=True, repr=False)
class Exactly:
    """An expected mapping that allows no other fields."""

    value: dict[Any, Any]

    def __repr__(self) -> str:
        return repr(self.value)


@dataclass(frozen=True)
class Age:
    """An expected `retry_age_ms`, which is at most the call's duration so far, less `excluded_ms`."""

    minimum_ms: int
    excluded_ms: int = 0


@dataclass(frozen=True)
class Bounds:
    """The range of an expected number."""

    minimum: float = -math.inf
    maximum: float = math.inf


@dataclass(frozen=True)
class Contains:
    """A part of an expected string."""

    text: str


def expand_range(loader: Any, node: Any) -> Any:
    """Expands `!range`: a copy of `each` for every number, which replaces `###`. With `mapping`, merges the copies."""
    spec = loader.construct_mapping(node, deep=True)
    template = json.dumps(spec["each"])
    copies = [json.loads(template.replace("###", f"{number:03}")) for number in range(spec["from"], spec["to"] + 1)]
    return {key: value for copy in copies for key, value in copy.items()} if spec.get("mapping") else copies


def construct_exactly(loader: Any, node: Any) -> Exactly:
    return Exactly(loader.construct_mapping(node, deep=True))


def construct_age(loader: Any, node: Any) -> Age:
    return Age(**loader.construct_mapping(node))


class VectorLoader(yaml.CSafeLoader):
    """YAML with the tags that README.md describes."""


VectorLoader.add_constructor("!range", expand_range)
VectorLoader.add_constructor("!bytes", lambda _, node: "x" * int(node.value))
VectorLoader.add_constructor("!exactly", construct_exactly)
VectorLoader.add_constructor("!contains", lambda _, node: Contains(node.value))
VectorLoader.add_constructor("!age", construct_age)
VectorLoader.add_constructor("!at_most", lambda _, node: Bounds(maximum=int(node.value)))
VectorLoader.add_constructor("!at_least", lambda _, node: Bounds(minimum=int(node.value)))
