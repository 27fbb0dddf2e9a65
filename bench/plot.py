"""The README's plot of the agents benchmark."""

from __future__ import annotations

import statistics
from pathlib import Path

import matplotlib as mpl
from matplotlib.figure import Figure

from bench.agents import setups
from bench.results import Result

_GREY, _ORANGE, _BLUE = "#8c959f", "#e69f00", "#0969da"
_BROWN = "#9a4a00"
# The label and the colour of each system in the overview.
_OVERVIEW_SYSTEMS = {
    setups.CPU_TIER: ("vLLM's CPU tier", _GREY),
    setups.FILESYSTEM_TIER: ("CPU tier + vLLM's filesystem tier", _ORANGE),
    setups.SHARED_FILESYSTEM: ("CPU tier + ideal shared file system", _BROWN),
    setups.AKV: ("CPU tier + akv", _BLUE),
}
_OVERVIEW_CASES = {
    "one-server": "1 server\n1 TiB CPU tier",
    "round-robin": "4 servers, round robin\n1 TiB CPU tier each\n100 Gbit/s",
    "small-pool": "4 servers, sticky routing\n160 GiB CPU tier each\n100 Gbit/s",
}


def draw_overview(agents: Result, path: Path) -> None:
    """Write a reproducible image of the request rates in three cases of the agents benchmark.

    The background is opaque, so that the image is legible on dark pages too.
    """
    cases = [agents.samples[setups.REQUESTS][name] for name in _OVERVIEW_CASES]
    width = 0.2
    with mpl.rc_context({"svg.hashsalt": "akv", "svg.fonttype": "none", "font.size": 11}):
        figure = Figure(figsize=(8, 4), layout="constrained")
        axes = figure.subplots()
        for index, (system, (label, colour)) in enumerate(_OVERVIEW_SYSTEMS.items()):
            offset = index - (len(_OVERVIEW_SYSTEMS) - 1) / 2
            positions = [number + offset * width for number in range(len(cases))]
            means = [statistics.fmean(case[setups.SYSTEMS[system]]) for case in cases]
            bars = axes.bar(positions, means, 0.92 * width, color=colour, label=label)
            axes.bar_label(bars, fmt="{:.1f}", padding=2)
        axes.set_title("Requests per second of coding agents on Llama-70B (simulated)", weight="bold")
        axes.set_xticks(range(len(cases)), list(_OVERVIEW_CASES.values()))
        axes.set_yticks([])
        axes.spines[["left", "top", "right"]].set_visible(False)
        axes.tick_params(length=0)
        axes.margins(y=0.12)
        figure.legend(loc="outside lower center", ncols=2, frameon=False)
        figure.savefig(path, metadata={"Date": None})
