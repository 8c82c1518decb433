"""Reduces the rustdoc JSON of a dependency to the types that the Rust client exposes, for scripts/compat.

usage: compat_rust.py CLIENT_JSON DEPENDENCY_JSON

cargo-semver-checks does not follow types into other crates, such as the `Ring` that `Client::ring` returns.
This script rewrites DEPENDENCY_JSON so that its root module contains only the types that are reachable
through public signatures and fields. The rest of the dependency is internal and may change.
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Json = dict[str, Any]


def referenced_ids(node: object) -> Iterator[int]:
    """Yields the ids of the types and re-exported items that a fragment of rustdoc JSON refers to."""
    if isinstance(node, dict):
        if isinstance(node.get("id"), int):
            yield node["id"]
        node = list(node.values())
    if isinstance(node, list):
        for child in node:
            yield from referenced_ids(child)


def child_ids(kind: str, inner: Json) -> list[int]:
    """Returns the ids of an item's members, fields, variants and impl blocks."""
    ids = [child for key in ("items", "variants", "impls") for child in inner.get(key, [])]
    if kind in ("struct", "variant") and isinstance(inner["kind"], dict):
        (fields,) = inner["kind"].values()
        ids += fields["fields"] if isinstance(fields, dict) else fields
    return [child for child in ids if child is not None]


def reachable_ids(crate: Json, roots: list[int]) -> set[int]:
    """Returns the ids that are reachable from `roots` through public items, including ids of other crates."""
    reachable: set[int] = set()
    pending = list(roots)
    while pending:
        item_id = pending.pop()
        if item_id in reachable:
            continue
        item = crate["index"].get(str(item_id))
        if item and item["crate_id"] == 0:
            # Variants, impl blocks and the items of traits have the visibility "default".
            if item["visibility"] not in ("public", "default") or "doc(hidden)" in str(item["attrs"]):
                continue
            ((kind, inner),) = item["inner"].items()
            if kind == "impl" and inner["trait"]:
                continue
            pending += [*referenced_ids(inner), *child_ids(kind, inner)]
        reachable.add(item_id)
    return reachable


def paths_of(crate: Json, ids: set[int]) -> set[tuple[str, ...]]:
    return {tuple(summary["path"]) for item_id, summary in crate["paths"].items() if int(item_id) in ids}


def main() -> None:
    client_file, dependency_file = map(Path, sys.argv[1:])
    client, dependency = (json.loads(file.read_bytes()) for file in (client_file, dependency_file))
    exposed_paths = paths_of(client, reachable_ids(client, [client["root"]]))
    types = {
        int(item_id): tuple(summary["path"])
        for item_id, summary in dependency["paths"].items()
        if summary["crate_id"] == 0 and summary["kind"] in ("struct", "enum", "trait", "type_alias")
    }
    roots = [item_id for item_id, path in types.items() if path in exposed_paths]
    exposed = sorted(reachable_ids(dependency, roots) & types.keys())
    if not exposed:
        sys.exit(f"{client_file} exposes no type of {dependency_file}; remove that crate from scripts/compat")
    dependency["index"][str(dependency["root"])]["inner"]["module"]["items"] = exposed
    dependency_file.write_text(json.dumps(dependency))
    print(f"{dependency_file}: comparing", ", ".join(sorted(types[item_id][-1] for item_id in exposed)))


if __name__ == "__main__":
    main()
