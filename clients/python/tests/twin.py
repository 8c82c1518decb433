"""Makes the asynchronous client from the other one, so that both have the same methods. `../generate` calls it."""

from __future__ import annotations

import re
import sys
from pathlib import Path

PACKAGE = Path(__file__).parent.parent / "src/dynamo_kv"
SOURCE, TWIN = PACKAGE / "_client.py", PACKAGE / "_async_client.py"

CHANGES = [
    (r"  # noqa: UP028.*", ""),
    (
        r'^"""The client whose calls wait\..*?"""',
        '"""The client for asyncio. Made from _client.py by `clients/python/generate`."""',
    ),
    (r"from \._driver import Driver", "from ._driver_async import AsyncDriver"),
    (r"\bDriver\(", "AsyncDriver("),
    (r"^(class |    return |.*?-> |.*?: )(Client|Counter|Set|Watch)\b", r"\1Async\2"),
    (r"\b(Counter|Set|Watch)\(self", r"Async\1(self"),
    (r"return (self\.(_client\.)?_driver\.run)", r"return await \1"),
    (r"= (self\._driver\.run)", r"= await \1"),
    (r"        self\.(_driver\.)?close\(\)", r"        await self.\1close()"),
    (r"-> Iterator\[", "-> AsyncIterator["),
    (r"Callable, Iterable, Iterator$", "AsyncIterator, Callable, Iterable"),
    (r"def __(enter|exit|iter|next)__", r"def __a\1__"),
    (r"StopIteration", "StopAsyncIteration"),
    (
        r"Make one for the whole program: threads can share it, and it survives a fork\.",
        "Make one for the whole program.",
    ),
]
# What does no I/O stays as it is.
WAITS = {"__init__", "__aiter__", "with_options", "counter", "set", "watch", "watch_prefix", "followed", "replicas"}


def twin(source: str) -> str:
    """The text of the asynchronous client."""
    for pattern, replacement in CHANGES:
        source = re.sub(
            pattern, replacement, source, flags=re.MULTILINE | re.DOTALL if '^"' in pattern else re.MULTILINE
        )

    def define(match: re.Match[str]) -> str:
        return match[0] if match[1] in WAITS else f"    async def {match[1]}("

    return re.sub(r"^    def (\w+)\(", define, source, flags=re.MULTILINE)


if __name__ == "__main__" and "--write" in sys.argv:
    TWIN.write_text(twin(SOURCE.read_text()))
