"""Generates the asynchronous client from the synchronous one, so that both have the same API. Run by `../generate`."""

import re
import sys
from pathlib import Path

PACKAGE = Path(__file__).parent.parent / "src/dynamo_kv"
SOURCE, TARGET = PACKAGE / "_client.py", PACKAGE / "_async_client.py"

CLASSES = "Client|Counter|Set|Flag|Register|Map|Watch|Handle"
REPLACEMENTS = [
    (r"  # noqa: UP028.*", ""),
    (r'\A""".*"""', '"""The asyncio client. Generated from _client.py by `clients/python/generate`."""'),
    (r"from \._driver import Driver", "from ._driver_async import AsyncDriver"),
    (r"from \._lock import Lock", "from ._lock_async import AsyncLock"),
    (r"AbstractContextManager\[Lock", "AbstractContextManager[AsyncLock"),
    (r"AbstractContextManager", "AbstractAsyncContextManager"),
    (r"\bDriver\(", "AsyncDriver("),
    (rf"(^class |return |-> |: |\()({CLASSES})\b", r"\1Async\2"),
    (r"(return|=) (self\._driver\.run)", r"\1 await \2"),
    (r"        self\.(_driver\.)?close\(\)", r"        await self.\1close()"),
    (r"-> Iterator\[", "-> AsyncIterator["),
    (r"Callable, Iterable, Iterator,", "AsyncIterator, Callable, Iterable,"),
    (r"def __(enter|exit|iter|next)__", r"def __a\1__"),
    (r"StopIteration", "StopAsyncIteration"),
    (r": it is thread-safe and survives a fork\.", "."),
]
# Methods without I/O stay synchronous.
SYNCHRONOUS = {
    "lock",
    "__init__",
    "__aiter__",
    "with_options",
    "status",
    "watch",
    "watch_prefix",
    "followed",
    "replicas",
}
HANDLE_FACTORY = re.compile(r"\(self, key: Key\) -> Async")


def to_async(source: str) -> str:
    """Returns the source of the asynchronous client."""
    for pattern, replacement in REPLACEMENTS:
        source = re.sub(pattern, replacement, source, flags=re.MULTILINE)

    def define(match: re.Match[str]) -> str:
        is_synchronous = match[1] in SYNCHRONOUS or HANDLE_FACTORY.match(source, match.end())
        return match[0] if is_synchronous else f"    async def {match[1]}"

    return re.sub(r"^    def (\w+)", define, source, flags=re.MULTILINE)


if __name__ == "__main__" and "--write" in sys.argv:
    TARGET.write_text(to_async(SOURCE.read_text()))
