"""Prints Markdown tables row by row, and saves them with the JSON of the measurements."""

import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from random import Random
from statistics import median

Cell = str | float | None


def format_cell(cell: Cell) -> str:
    """Formats a float with three significant digits or as an integer, and `None` as a dash."""
    if cell is None:
        return "-"
    if isinstance(cell, str):
        return cell
    if isinstance(cell, int) or abs(cell) >= 100:
        return f"{cell:,.0f}"
    return f"{cell:.1f}" if abs(cell) >= 10 else f"{cell:.2f}"


def median_and_range(values: Sequence[float]) -> str:
    """Formats values as `median (minimum to maximum)`."""
    return f"{format_cell(median(values))} ({format_cell(min(values))} to {format_cell(max(values))})"


def median_and_interval(values: Sequence[float]) -> str:
    """Formats the median with its 95% confidence interval, from a percentile bootstrap."""
    random = Random(0)
    medians = sorted(median(random.choices(values, k=len(values))) for _ in range(10_000))
    return f"{median(values):.3g} ({medians[250]:.3g} to {medians[-251]:.3g})"


class Report:
    """The output of one run. The files are complete after every row, so an interrupted run keeps its results."""

    def __init__(self, directory: Path, name: str, metadata: Mapping[str, object]) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._text_path, self._json_path = directory / f"{name}.txt", directory / f"{name}.json"
        self._text_path.write_text("")
        self._metadata = metadata
        self._records: dict[str, list[Mapping[str, object]]] = {}
        self.failed = 0
        self._save()

    def table(self, title: str, *columns: str) -> None:
        """Starts a table."""
        self._print(f"\n{title}\n")
        self.row(*columns)
        self._print("|" + "---|" * len(columns))

    def row(self, *cells: Cell) -> None:
        """Adds a row to the current table."""
        self._print(f"| {' | '.join(map(format_cell, cells))} |")

    def comparison(self, title: str, systems: Sequence[str], metrics: Mapping[str, Sequence[Sequence[float]]]) -> None:
        """Reports a table that compares two systems. Each metric has pairs of values."""
        self.table(f"{title}: median and range", "metric", *systems, "ratio (95% confidence interval)")
        for metric, pairs in metrics.items():
            ratio = median_and_interval([a / b for a, b in pairs]) if all(b for _, b in pairs) else None
            self.row(metric, *map(median_and_range, zip(*pairs, strict=True)), ratio)
            self.record("comparisons", title=title, metric=metric, systems=systems, pairs=pairs)

    def record(self, section: str, **fields: object) -> None:
        """Appends an object to a list in the JSON file."""
        self._records.setdefault(section, []).append(fields)
        self._save()

    def count_failures(self, client: str, failed: int, first_error: str) -> None:
        """Counts failed operations, and prints the first error."""
        self.failed += failed
        if failed:
            print(f"{failed} operations of {client} failed: {first_error}", file=sys.stderr)

    def _save(self) -> None:
        self._json_path.write_text(json.dumps({**self._metadata, **self._records}, indent=1, default=str) + "\n")

    def _print(self, line: str) -> None:
        print(line, flush=True)
        with self._text_path.open("a", encoding="utf-8") as file:
            print(line, file=file)
