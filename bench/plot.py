"""Plots of throughput by block size and of hit ratio by capacity."""

from __future__ import annotations

import statistics
from pathlib import Path

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from bench.results import Result

_SamplesBySize = dict[str, dict[str, list[float]]]


def draw(result: Result, path: Path) -> None:
    """Write a reproducible image of a result whose cases have names like `GET 2 MiB x32`."""
    panels: dict[str, _SamplesBySize] = {}
    for case, systems in result.samples["GB/s"].items():
        operation, *size, batch = case.split()
        panels.setdefault(f"{operation}, {batch[1:]} per call", {})[" ".join(size)] = systems
    rows = len(panels) // 2
    with mpl.rc_context({"svg.hashsalt": "akv", "svg.fonttype": "none", "font.size": 9}):
        figure = Figure(figsize=(9, 2.8 * rows + 0.6), layout="constrained")
        grid = figure.subplots(rows, 2, sharey=True, squeeze=False).flatten()
        for axes, (title, samples) in zip(grid, panels.items(), strict=True):
            _draw_panel(axes, title, samples)
        grid[0].set_ylim(bottom=0)
        figure.legend(
            *grid[0].get_legend_handles_labels(), loc="outside lower center", ncols=5, frameon=False
        )
        path.parent.mkdir(exist_ok=True)
        figure.savefig(path, metadata={"Date": None})


def draw_hit_ratios(result: Result, path: Path) -> None:
    """Write a reproducible image of a result whose cases have names like `chats, 5 %`."""
    panels: dict[str, _SamplesBySize] = {}
    for case, systems in result.samples["% hits"].items():
        workload, size = case.rsplit(", ", 1)
        panels.setdefault(workload, {})[size] = {name: systems[name] for name in ("akv", "LRU", "optimum")}
    with mpl.rc_context({"svg.hashsalt": "akv", "svg.fonttype": "none", "font.size": 7}):
        figure = Figure(figsize=(10, 3.2), layout="constrained")
        grid = figure.subplots(1, len(panels), squeeze=False).flatten()
        for axes, (title, samples) in zip(grid, panels.items(), strict=True):
            _draw_panel(axes, title, samples)
            axes.set(xlabel="capacity / working set", ylabel="")
        grid[0].set_ylabel("prefix hits, %")
        figure.legend(
            *grid[0].get_legend_handles_labels(), loc="outside lower center", ncols=3, frameon=False
        )
        path.parent.mkdir(exist_ok=True)
        figure.savefig(path, metadata={"Date": None})


def _draw_panel(axes: Axes, title: str, samples: _SamplesBySize) -> None:
    """Draw medians with their range."""
    for index, system in enumerate(next(iter(samples.values()))):
        colour = f"C{index}"
        series = [systems[system] for systems in samples.values()]
        medians = list(map(statistics.median, series))
        axes.plot(list(samples), medians, "o-", color=colour, markersize=3, label=system)
        axes.vlines(list(samples), list(map(min, series)), list(map(max, series)), color=colour, alpha=0.4)
    axes.set(title=title, ylabel="GB/s")
    axes.grid(alpha=0.3)
