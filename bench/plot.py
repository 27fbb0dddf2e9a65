"""Plots of throughput by block size, of hit ratio by capacity, and of other benchmarks' results."""

from __future__ import annotations

import statistics
from pathlib import Path

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine

from bench.agents import setups
from bench.results import Result
from bench.suites import serving, striping

_Samples = dict[str, dict[str, list[float]]]

_SYSTEM_COLOURS = ("#8c959f", "#e69f00", "#0969da")
# The label and the colour of each system in the overview.
_OVERVIEW_SYSTEMS = {
    setups.NO_CACHE: ("GPU cache only", "#8c959f"),
    setups.CPU_TIER: ("vLLM's CPU tier", "#e69f00"),
    setups.FILESYSTEM_TIER: ("vLLM's CPU and filesystem tiers", "#009e73"),
    setups.AKV: ("akv", "#0969da"),
}
_OVERVIEW_CASES = {
    "small-blocks": "16-token blocks, real CPU time",
    "llm-d": "llm-d's routing",
    "round-robin": "round robin",
    "small-pool": "small host memory",
    "slow-cards": "slow cards",
}


def draw(result: Result, path: Path) -> None:
    """Write a reproducible image of a result whose cases have names like `GET 2 MiB x32`."""
    panels: dict[str, _Samples] = {}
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
    panels: dict[str, _Samples] = {}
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


def draw_serving(result: Result, path: Path) -> None:
    """Write a reproducible image of the serving benchmark. Its opaque background suits dark pages too."""
    style = {"axes.spines.top": False, "axes.spines.right": False, "axes.spines.left": False}
    with mpl.rc_context({"svg.hashsalt": "akv", "svg.fonttype": "none", "font.size": 9, **style}):
        figure = Figure(figsize=(9, 2.8), layout="constrained")
        latency, throughput, hits = figure.subplots(
            1, 3, width_ratios=(5, 2.4, 4.2), gridspec_kw={"wspace": 0.08}
        )
        ttft = {name: result.samples[serving.TTFT][name] for name in serving.PERCENTILES}
        _draw_bars(latency, "Time to first token, s (lower is better)", ttft, "{:.1f}", scale=1e-3)
        rate = {"whole run": result.samples[serving.THROUGHPUT][serving.REQUEST_RATE]}
        _draw_bars(throughput, "Throughput, requests/s", rate, "{:.2f}")
        by_source = result.samples[serving.HITS]
        external = by_source[serving.EXTERNAL]
        local = {name: [sum(by_source[row][name][0] for row in serving.LOCAL_SOURCES)] for name in external}
        ratios = {"replica's own caches": local, "external cache": external}
        _draw_bars(hits, "Hit ratio, % of prompt tokens", ratios, "{:.0f}")
        title = "SmolLM2-135M, a small model on CPU: {conversations} conversations of {turns} turns"
        figure.suptitle(
            f"{title.format(**result.conditions)}, round-robin over two vLLM replicas", size=10, weight="bold"
        )
        figure.legend(
            *latency.get_legend_handles_labels(), loc="outside lower center", ncols=3, frameon=False
        )
        path.parent.mkdir(exist_ok=True)
        figure.savefig(path, metadata={"Date": None})


def draw_striping(result: Result, path: Path) -> None:
    """Write a reproducible image of one card's restores, stores and restarts by its number of drives."""
    grey, orange, blue = _SYSTEM_COLOURS
    conditions = result.conditions["throttled"]
    drive_rate = conditions["drive_bytes_per_s"] / 1e6
    restarts = result.samples[striping.RESTART]
    counts = [int(column.split()[0]) for column in restarts[striping.UNTIL_READY]]
    with mpl.rc_context({"svg.hashsalt": "akv", "svg.fonttype": "none", "font.size": 8}):
        figure = Figure(figsize=(10.5, 3.6), layout="constrained")
        *transfers, restart = grid = figure.subplots(1, 3)
        for axes, (operation, target) in zip(transfers, striping.TARGETS.items(), strict=True):
            all_drives = [count * drive_rate for count in counts]
            axes.plot(counts, all_drives, color=grey, linewidth=4, alpha=0.4, label="all drives")
            axes.plot(
                counts, [target * rate for rate in all_drives], ":", color=grey, label=f"target: {target}"
            )
            for case, columns in result.samples[striping.RATE].items():
                name, _, label = case.partition(" ")
                if name == operation:
                    style = "o-" if "MiB" in label else "x--"
                    colour = orange if "full" in label else blue
                    medians = list(map(statistics.median, columns.values()))
                    axes.plot(counts, medians, style, color=colour, markersize=4, linewidth=1, label=label)
            axes.set(title=f"One {operation},\n{drive_rate:g} MB/s per drive", ylabel=striping.RATE)
        for (case, columns), colour in zip(restarts.items(), (blue, grey), strict=True):
            medians = list(map(statistics.median, columns.values()))
            restart.plot(counts, medians, "o-", color=colour, markersize=4, label=case)
        title = "Restart,\n{small_values_per_drive:,} values and {drive_iops} IOPS per drive"
        restart.set(title=title.format(**conditions), ylabel="seconds")
        for axes in grid:
            axes.set(xlabel="drives in the card", xticks=counts, ylim=(0, 1.1 * axes.get_ylim()[1]))
            axes.grid(alpha=0.3)
            axes.legend(frameon=False)
        path.parent.mkdir(exist_ok=True)
        figure.savefig(path, metadata={"Date": None})


def draw_overview(agents: Result, drive: Result, path: Path) -> None:
    """Write the README's image: every case of the agents benchmark, and restores by the number of drives.

    Its opaque background suits dark pages too.
    """
    style = {"axes.spines.top": False, "axes.spines.right": False, "axes.titlesize": 9.5}
    with mpl.rc_context({"svg.hashsalt": "akv", "svg.fonttype": "none", "font.size": 9, **style}):
        figure = Figure(figsize=(9, 6.4), layout=ConstrainedLayoutEngine(w_pad=0.1, h_pad=0.06))
        grid = figure.add_gridspec(1, 2, width_ratios=(7.4, 2.6))
        simulated = figure.add_subfigure(grid[0])
        emulated = figure.add_subfigure(grid[1])
        simulated.suptitle("Coding agents, SIMULATED\nGPUs and drives at assumed rates", weight="bold")
        requests, ttft = simulated.subplots(1, 2, sharey=True)
        _draw_cases(requests, "Requests/s\n(higher is better)", agents.samples[setups.REQUESTS])
        _draw_cases(ttft, "Time to first token, p99, s\n(lower is better)", agents.samples[setups.TTFT_P99])
        labels = [_describe_case(*case) for case in agents.conditions["cases"].items()]
        requests.set_yticks(range(len(labels)), labels)
        requests.set_ylim(len(labels) - 0.5, -0.5)
        simulated.legend(
            *requests.get_legend_handles_labels(), loc="outside lower center", ncols=4, frameon=False
        )
        rate = drive.conditions["throttled"]["drive_bytes_per_s"] / 1e6
        emulated.suptitle(f"One restore, EMULATED\ndrives of {rate:g} MB/s each", weight="bold")
        _draw_restores(emulated.subplots(), drive)
        path.parent.mkdir(exist_ok=True)
        figure.savefig(path, metadata={"Date": None})


def _describe_case(name: str, conditions: dict[str, str]) -> str:
    engines, _gpus = conditions["engines x GPUs"].split(" x ")
    drives, _gbps = conditions["drives x GB/s"].split(" x ")
    servers = "1 server" if engines == "1" else f"{engines} servers"
    lines = [conditions["model"], f"{servers}, {drives} drives"]
    if name in _OVERVIEW_CASES:
        lines.append(_OVERVIEW_CASES[name])
    return "\n".join(lines)


def _draw_cases(axes: Axes, title: str, cases: _Samples) -> None:
    """Draw the mean of the seeds as one labelled horizontal bar per system in each case."""
    height = 0.21
    middle = (len(_OVERVIEW_SYSTEMS) - 1) / 2
    for index, (system, (label, colour)) in enumerate(_OVERVIEW_SYSTEMS.items()):
        positions = [case + (index - middle) * height for case in range(len(cases))]
        means = [statistics.fmean(row[setups.SYSTEMS[system]]) for row in cases.values()]
        bars = axes.barh(positions, means, 0.92 * height, color=colour, label=label)
        axes.bar_label(bars, fmt=lambda mean: f"{mean:.{0 if mean >= 10 else 2}f}", padding=2, size=7.5)
    axes.set(title=title, xticks=[])
    axes.spines["bottom"].set_visible(False)
    axes.tick_params(length=0)
    axes.margins(x=0.15)


def _draw_restores(axes: Axes, result: Result) -> None:
    """Draw the median of all restores, whatever their value size and however full the card was."""
    cases = [row for case, row in result.samples[striping.RATE].items() if case.startswith("restore")]
    rates = {
        column.split()[0]: statistics.median(rate for row in cases for rate in row[column])
        for column in cases[0]
    }
    bars = axes.bar(list(rates), list(rates.values()), color=_SYSTEM_COLOURS[-1])
    axes.bar_label(bars, fmt="{:.0f}", padding=2)
    axes.set(title="MB/s from throttled loop devices\n(higher is better)", xlabel="drives", yticks=[])
    axes.spines["left"].set_visible(False)
    axes.tick_params(length=0)


def _draw_bars(axes: Axes, title: str, groups: _Samples, label: str, scale: float = 1.0) -> None:
    """Draw one labelled bar per system in each group."""
    width = 0.28
    for index, (system, colour) in enumerate(zip(next(iter(groups.values())), _SYSTEM_COLOURS, strict=True)):
        positions = [group + (index - 1) * width for group in range(len(groups))]
        heights = [scale * statistics.median(systems[system]) for systems in groups.values()]
        bars = axes.bar(positions, heights, 0.92 * width, color=colour, label=system)
        axes.bar_label(bars, fmt=label, padding=1)
    axes.set_title(title, size=9.5)
    axes.set_xticks(range(len(groups)), list(groups))
    axes.set_yticks([])
    axes.tick_params(length=0)
    axes.margins(y=0.12)


def _draw_panel(axes: Axes, title: str, samples: _Samples) -> None:
    """Draw medians with their range."""
    for index, system in enumerate(next(iter(samples.values()))):
        colour = f"C{index}"
        series = [systems[system] for systems in samples.values()]
        medians = list(map(statistics.median, series))
        axes.plot(list(samples), medians, "o-", color=colour, markersize=3, label=system)
        axes.vlines(list(samples), list(map(min, series)), list(map(max, series)), color=colour, alpha=0.4)
    axes.set(title=title, ylabel="GB/s")
    axes.grid(alpha=0.3)
