"""Summaries of latencies."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

SLOW_MS = 100


@dataclass(frozen=True)
class Latency:
    """The distribution of some latencies. The percentiles are `None` if there are no samples."""

    count: int
    p50_ms: float | None
    p99_ms: float | None
    p999_ms: float | None
    max_ms: float | None
    slow: int


def summarize(latencies_us: Iterable[float]) -> Latency:
    """Returns nearest-rank percentiles, and the number of latencies above SLOW_MS."""
    ordered = sorted(latency / 1000 for latency in latencies_us)
    p50, p99, p999, maximum = (_percentile(ordered, per_mille) for per_mille in (500, 990, 999, 1000))
    return Latency(len(ordered), p50, p99, p999, maximum, sum(latency > SLOW_MS for latency in ordered))


def _percentile(ordered: Sequence[float], per_mille: int) -> float | None:
    return ordered[(len(ordered) * per_mille - 1) // 1000] if ordered else None
