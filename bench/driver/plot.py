"""Plots CPU time and latency against load, from the JSON of the case `load`."""

import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from matplotlib import rcParams
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import LogLocator

Cells = Sequence[Mapping[str, Any]]

STYLES: dict[str, dict[str, Any]] = {
    "dynamo": {"label": "Dynamo", "color": "#0072b2", "marker": "o", "linewidth": 2.5},
    "floor": {"label": "floor (I/O only)", "color": "#666666", "marker": "v", "linestyle": "--"},
    "etcd": {"label": "etcd", "color": "#009e73", "marker": "s"},
    "cassandra": {"label": "Cassandra", "color": "#d55e00", "marker": "D"},
}
UNSUSTAINED = {"label": "rate not sustained", "markerfacecolor": "white", "linestyle": ""}
METRICS = {"server_us": "server CPU per operation, µs", "p50_ms": "p50 latency, ms", "p99_ms": "p99 latency, ms"}


def _draw_panel(axes: Axes, cells: Cells, metric: str) -> None:
    cells = sorted(cells, key=lambda cell: (not cell["is_rate"], cell["amount"]))
    loads = list(dict.fromkeys(cell["load"] for cell in cells))

    def points(series: Cells, statistic: str = "median") -> tuple[list[int], list[float]]:
        return [loads.index(cell["load"]) for cell in series], [cell[metric][statistic] for cell in series]

    for system, style in STYLES.items():
        # Open and closed loops have no common order, so no line connects them.
        for is_rate in (True, False):
            series = [cell for cell in cells if (cell["system"], cell["is_rate"]) == (system, is_rate)]
            axes.vlines(*points(series, "min"), points(series, "max")[1], color=style["color"], linewidth=1)
            axes.plot(*points(series), **style)
            axes.plot(*points([cell for cell in series if not cell["is_sustained"]]), **{**style, **UNSUSTAINED})
    axes.set_xticks(range(len(loads)), [load.replace(" ", "\n", 1) for load in loads])


def _format_scale(axes: Axes, values: Sequence[float]) -> None:
    low, high = min(values) / 1.5, max(values) * 1.5
    axes.set_ylim(low, high)
    axes.yaxis.set_major_locator(LogLocator(subs=(1, 3) if high / low < 3000 else (1,)))
    axes.yaxis.set_major_formatter("{x:,g}")
    axes.minorticks_off()
    axes.grid(axis="y", color="#e4e4e4")
    axes.tick_params(length=0, labelleft=True)
    axes.spines[["top", "right", "left"]].set_visible(False)


def main(source: str, image: str) -> None:
    """Writes the image. Its background is opaque, so that it is readable on a dark page."""
    cells = [cell for cell in json.loads(Path(source).read_text()).get("summary", []) if cell["system"] in STYLES]
    if not cells:
        sys.exit(f"bench: error: {source} is not the result of a complete `bench/run load`")
    rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "load", "font.sans-serif": ["DejaVu Sans"]})
    operations = list(dict.fromkeys(cell["operation"] for cell in cells))
    figure = Figure(figsize=(8.5, 8), layout="constrained", facecolor="white")
    grid = figure.subplots(
        len(METRICS), len(operations), sharex=True, sharey="row", squeeze=False, subplot_kw={"yscale": "log"}
    )
    for row, (metric, title) in zip(grid, METRICS.items(), strict=True):
        for axes, operation in zip(row, operations, strict=True):
            _draw_panel(axes, [cell for cell in cells if cell["operation"] == operation], metric)
            _format_scale(axes, [value for cell in cells for value in cell[metric].values()])
            axes.set_title(f"{operation}: {title}", loc="left", fontsize=11)
    legend = [Line2D([], [], **STYLES[system]) for system in dict.fromkeys(cell["system"] for cell in cells)]
    if not all(cell["is_sustained"] for cell in cells):
        legend.append(Line2D([], [], color="black", marker="o", **UNSUSTAINED))
    figure.legend(handles=legend, loc="outside upper center", ncols=len(legend), frameon=False)
    figure.supxlabel("Median and range of the rounds, on logarithmic scales. Lower is better.", fontsize=9)
    figure.savefig(image, metadata={"Date": None})


if __name__ == "__main__":
    main(*sys.argv[1:])
