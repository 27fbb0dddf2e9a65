"""The README's plot of the host-memory benchmark."""

from __future__ import annotations

from pathlib import Path
from statistics import fmean

import matplotlib as mpl
from akv_client.connector_options import VLLM_STAGING_BYTES
from matplotlib.figure import Figure

from bench.agents.models import model_of
from bench.agents.setups import REQUESTS
from bench.results import Result
from bench.suites import host_memory

_GREY, _ORANGE, _BLUE = "#6e7781", "#d68a00", "#0969da"
_STAGING_GIB = model_of(host_memory.SERVER).gpus * VLLM_STAGING_BYTES / 2**30
# Each column's label, its colour, and the host memory in GiB that the system needs beside the CPU tier.
_LINES = {
    host_memory.AKV_8: (f"akv (above {_STAGING_GIB:g} GiB, with the CPU tier)", _BLUE, _STAGING_GIB),
    host_memory.FILESYSTEM_TIER_8: ("vLLM's CPU and filesystem tiers", _ORANGE, 0),
    host_memory.NO_DRIVES: ("vLLM's CPU tier", _GREY, 0),
}


def draw_host_memory(result: Result, path: Path) -> None:
    """Write a reproducible image of the request rates with eight drives, against host memory.

    The background is opaque, so that the image is legible on dark pages too.
    """
    rows = result.samples[REQUESTS]
    with mpl.rc_context({"svg.hashsalt": "akv", "svg.fonttype": "none", "font.size": 11}):
        figure = Figure(figsize=(8, 3.8), layout="constrained")
        axes = figure.subplots()
        for column, (label, colour, extra_gib) in _LINES.items():
            points = {int(tier) + extra_gib: row[column] for tier, row in rows.items() if column in row}
            memory = list(points)
            samples = list(points.values())
            means = [fmean(values) for values in samples]
            axes.plot(memory, means, marker="o", color=colour, label=label)
            axes.fill_between(
                memory,
                list(map(min, samples)),
                list(map(max, samples)),
                color=colour,
                alpha=0.12,
                linewidth=0,
            )
            axes.annotate(
                f"{means[0]:.2f}", (memory[0], means[0]), (0, 7), textcoords="offset points", ha="center"
            )
        axes.set_title("Coding agents on Llama-70B with 8 GPUs and 8 drives (simulated)", weight="bold")
        seeds = result.conditions["seeds"]
        axes.set_xlabel(
            f"Host memory for KV, GiB. Lines show the mean of {seeds} seeds, and bands their range."
        )
        axes.set_ylabel("Requests per second")
        axes.set_xticks([int(tier) for tier in rows])
        axes.set_ylim(bottom=0)
        axes.spines[["top", "right"]].set_visible(False)
        figure.legend(loc="outside lower center", ncols=3, frameon=False, fontsize=9.5)
        figure.savefig(path, metadata={"Date": None})
