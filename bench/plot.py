"""The README's plot of the size benchmark."""

from __future__ import annotations

from pathlib import Path

import matplotlib as mpl
from matplotlib.figure import Figure

from bench.results import Result
from bench.suites.size import READ_LOAD, SAVED

_COLOURS = ("#0969da", "#9cc7f5")
_BAR_HEIGHT = 0.38


def draw_saved_prefill(result: Result, path: Path) -> None:
    """Write a reproducible image of the prefill that the drives save, by model and request rate.

    The background is opaque, so that the image is legible on dark pages too.
    """
    saved = result.samples[SAVED]
    rates = next(iter(saved.values()))
    with mpl.rc_context({"svg.hashsalt": "akv", "svg.fonttype": "none", "font.size": 11}):
        figure = Figure(figsize=(8, 3.6), layout="constrained")
        axes = figure.subplots()
        for number, (rate, colour) in enumerate(zip(rates, _COLOURS, strict=True)):
            bars = axes.barh(
                [row + (number - 0.5) * _BAR_HEIGHT for row in range(len(saved))],
                [row[rate][0] for row in saved.values()],
                _BAR_HEIGHT,
                color=colour,
                label=f"{rate} request{'' if rate == '1' else 's'}/s",
            )
            axes.bar_label(bars, [_label(result, model, rate) for model in saved], padding=4)
        figure.suptitle("Prefill that 8 drives save over 1 TiB of host memory (predicted)", weight="bold")
        axes.set_yticks(range(len(saved)), list(saved))
        axes.invert_yaxis()
        axes.set_xlim(0, 108)
        axes.set_xticks([])
        axes.set_xlabel("* The hits need more read bandwidth than 8 drives have.", loc="left", fontsize=9.5)
        axes.spines[["top", "right", "bottom"]].set_visible(False)
        axes.legend(loc="lower right", title="Coding agents at", frameon=False)
        figure.savefig(path, metadata={"Date": None})


def _label(result: Result, model: str, rate: str) -> str:
    [saved] = result.samples[SAVED][model][rate]
    [read_load] = result.samples[READ_LOAD][model][rate]
    return f"{saved:.0f} %{' *' if read_load > 100 else ''}"
