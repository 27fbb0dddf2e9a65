"""Show the prefill that a cache saves at each capacity, with the bandwidth and drive writes that it needs."""

from __future__ import annotations

import argparse
import io
import json
import re
from collections.abc import Iterator
from dataclasses import asdict
from functools import partial

from rich.console import Console, Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table

from akvcli.commands.progress import with_progress
from akvcli.replay.synthetic import load_workload
from akvcli.replay.synthetic_agents import generate_agents
from akvcli.replay.workload import Workload, read_workload
from akvcli.sizing.config_file import read_files
from akvcli.sizing.drives import Drive
from akvcli.sizing.footprint import Footprint, derive_footprint, given_footprint
from akvcli.sizing.layout import Engine
from akvcli.sizing.report import (
    MIN_CONVERSATIONS_PER_CARD,
    SUGGESTED_SHARE,
    Deployment,
    Limit,
    Report,
    build_report,
)
from controlplane.base.units import format_bytes

_CHAT_REQUESTS = 12_000  # About an hour.
_MAX_WIDTH = 100


def run(options: argparse.Namespace) -> int:
    footprint = _footprint(options)
    drive = Drive(options.dwpd, round(options.drive_size * 1e12), options.drive_bandwidth * 1e9)
    deployment = Deployment(options.request_rate, options.prefill_rate, options.cards, drive)
    progress = partial(with_progress, description="Computing the curve")
    report = build_report(footprint, _workload(options), deployment, progress)

    page = Group(*_render(options, footprint, report))
    if options.json:
        print(json.dumps(asdict(report), indent=2))
    else:
        console = Console(markup=False, highlight=False)
        console.print(page, width=min(console.width, _MAX_WIDTH))
    if options.svg:
        options.svg.write_text(_svg(page), encoding="utf-8")
    return 0


def _footprint(options: argparse.Namespace) -> Footprint:
    files = read_files(options.model) if options.model else None
    if options.bytes_per_token:
        return given_footprint(options.bytes_per_token, options.block_size, files)
    if files is None:
        raise ValueError("name a MODEL, or pass the size of its KV cache as --bytes-per-token N")
    engine = Engine(
        options.kv_cache_dtype,
        options.tensor_parallel_size,
        options.block_size,
        options.checkpoint_interval,
        options.max_num_batched_tokens,
    )
    return derive_footprint(files, engine)


def _svg(page: RenderableType) -> str:
    canvas = Console(file=io.StringIO(), width=_MAX_WIDTH, record=True, markup=False, highlight=False)
    canvas.print(page)
    # Rich's template would make each viewer download a font from a third party.
    return re.sub(r"@font-face \{.*?\}", "", canvas.export_svg(title="akv size"), flags=re.DOTALL)


def _workload(options: argparse.Namespace) -> Workload:
    if options.trace:
        return read_workload(options.trace, options.concurrency)
    if options.workload == "chat":
        return load_workload(None, _CHAT_REQUESTS)
    return Workload.from_conversations(generate_agents(), options.concurrency)


def _render(options: argparse.Namespace, footprint: Footprint, report: Report) -> Iterator[RenderableType]:
    stored = f"{format_bytes(report.bytes_per_token)} per token"
    if report.checkpoint_bytes:
        stored += (
            f", and up to {format_bytes(report.checkpoint_bytes)} per request for its last window or state"
        )
    source = options.trace.name if options.trace else f"built-in {options.workload}"
    yield _labelled(
        ("Model", f"{options.model}: {footprint.description}" if options.model else footprint.description),
        ("Stores", stored),
        (
            "Workload",
            f"{source}: {report.requests:,} requests at {report.requests_per_s:,.2f}/s, "
            f"mean prompt {report.mean_prompt_tokens:,.0f} tokens",
        ),
    )
    yield ""
    yield _plot(report, options.cards)
    yield ""
    break_even = report.break_even_bytes_per_s / 1e9
    yield _labelled(
        ("Unlimited", f"saves {100 * report.unlimited_prefill_saved:.1f} % of the prompt tokens"),
        *_suggestion(options, report),
        (
            "Break-even",
            f"{break_even:,.2f} GB/s ({8 * break_even:,.1f} Gbit/s) from one card to one engine; "
            "above it, loading beats computing",
        ),
        ("", ""),
        *(("Warning", warning) for warning in report.warnings),
        *(("Assumes", assumption) for assumption in report.assumptions),
    )


def _suggestion(options: argparse.Namespace, report: Report) -> Iterator[tuple[str, str]]:
    needed = {limit: format_bytes(size) for limit, size in report.needed_bytes.items()}
    yield "Space", f"needs {needed[Limit.SPACE]} for {100 * SUGGESTED_SHARE:.0f} % of that"
    yield "Endurance", f"needs {needed[Limit.ENDURANCE]} at {options.dwpd:g} DWPD"
    speed = f"{options.drive_bandwidth:g} GB/s"
    if report.needed_bytes[Limit.BANDWIDTH]:
        yield "Bandwidth", f"needs {needed[Limit.BANDWIDTH]} at {speed} per {options.drive_size:g} TB drive"
    else:
        yield "Bandwidth", f"needs no more than {_drives(options.cards)} at {speed}"
    capacity = format_bytes(report.suggested_bytes)
    yield "Suggested", f"{capacity} on {_drives(report.suggested_cards)}, decided by {report.decided_by}"


def _drives(count: int) -> str:
    return "1 drive" if count == 1 else f"{count:,} drives"


def _plot(report: Report, cards: int) -> Table:
    table = Table(box=None, pad_edge=False, expand=True)
    table.add_column("\ncapacity", justify="right", no_wrap=True)
    table.add_column("\nprefill saved", ratio=1)
    for heading in ("\n%", "read\nGB/s", "write\nGB/s", "\nDWPD", "conversations\nper card"):
        table.add_column(heading, justify="right", no_wrap=True)
    for point in report.curve:
        few = cards > 1 and point.conversations_per_card < MIN_CONVERSATIONS_PER_CARD
        table.add_row(
            format_bytes(point.capacity_bytes),
            ProgressBar(1, point.prefill_saved, complete_style="cyan"),
            f"{100 * point.prefill_saved:.1f}",
            f"{point.read_bytes_per_s / 1e9:,.2f}",
            f"{point.write_bytes_per_s / 1e9:,.2f}",
            f"{point.drive_writes_per_day:,.1f}",
            f"{'few: ' if few else ''}{point.conversations_per_card:,.1f}",
            style="bold" if point.capacity_bytes == report.suggested_bytes else None,
        )
    return table


def _labelled(*rows: tuple[str, str]) -> Table:
    table = Table.grid(padding=(0, 2))
    table.add_column(style="bold", min_width=10)
    table.add_column(overflow="fold")
    for row in rows:
        table.add_row(*row)
    return table
