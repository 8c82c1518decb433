"""Reports breaking changes between two source trees of the Python client, for scripts/compat.

usage: compat_python.py OLD_SRC NEW_SRC

Calls griffe as a library, because `griffe check` adds a worktree and a branch to the repository and cannot
allow individual findings.
"""

import sys

import griffe

# False positives, as (object, kind of breakage, parameter).
ALLOWED = {
    # Only the client can construct a watch: the renamed parameter's type is in the private module `_watch`.
    ("dynamo_kv._client.Watch.__init__", "PARAMETER_REMOVED", "watching"),
    ("dynamo_kv._client.Watch.__init__", "PARAMETER_ADDED_REQUIRED", "state"),
    ("dynamo_kv._async_client.AsyncWatch.__init__", "PARAMETER_REMOVED", "watching"),
    ("dynamo_kv._async_client.AsyncWatch.__init__", "PARAMETER_ADDED_REQUIRED", "state"),
    # The default is now a constant with the same value.
    ("dynamo_kv._client.Client.watch", "PARAMETER_CHANGED_DEFAULT", "silence"),
    ("dynamo_kv._client.Client.watch_prefix", "PARAMETER_CHANGED_DEFAULT", "silence"),
    ("dynamo_kv._async_client.AsyncClient.watch", "PARAMETER_CHANGED_DEFAULT", "silence"),
    ("dynamo_kv._async_client.AsyncClient.watch_prefix", "PARAMETER_CHANGED_DEFAULT", "silence"),
}


def is_allowed(breakage: griffe.Breakage) -> bool:
    parameter = getattr(breakage.old_value or breakage.new_value, "name", None)
    return (breakage.obj.path, breakage.kind.name, parameter) in ALLOWED


def main() -> int:
    old, new = (
        griffe.load("dynamo_kv", search_paths=[source], resolve_aliases=True, allow_inspection=False)
        for source in sys.argv[1:]
    )
    breakages = [breakage for breakage in griffe.find_breaking_changes(old, new) if not is_allowed(breakage)]
    for breakage in breakages:
        print(breakage.explain())
    return 1 if breakages else 0


if __name__ == "__main__":
    sys.exit(main())
