"""`akv size`: its options, and its report as text or JSON."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal

import typer
from rich.console import Console, Group
from rich.progress_bar import ProgressBar
from rich.table import Table

from akv.cli.commands.errors import exit_on_error
from akv.cli.commands.options import (
    MAX_SIZE,
    JsonFlag,
    file_option,
    integer_option,
    parse_decimal,
    size_option,
)
from akv.cli.commands.progress import with_progress
from akv.cli.commands.trace_options import Concurrency
from akv.cli.replay.synthetic import load_workload
from akv.cli.replay.synthetic_agents import generate_agents
from akv.cli.replay.workload import DEFAULT_CONCURRENCY, Workload, read_workload
from akv.cli.sizing.config_file import read_files
from akv.cli.sizing.footprint import AUTO, Footprint, derive_footprint, given_footprint
from akv.cli.sizing.layout import DTYPE_BYTES, Engine
from akv.cli.sizing.report import SUFFICIENT_SHARE, Hardware, Report, build_report
from controlplane.base.units import format_bytes
from controlplane.gateway.throughput import MEMORY_TIER_SHARE

_CHAT_REQUESTS = 12_000  # About an hour of the synthetic chat trace.
_MAX_WIDTH = 100
_MAX_ROWS = 7
_DTYPES = (AUTO, *DTYPE_BYTES)


def _rate_option(description: str, metavar: str = "N") -> Any:
    def parse(text: str | float) -> float:
        rate = parse_decimal(text)
        if not 0.001 <= rate <= 10**9:
            raise typer.BadParameter(f"expected a positive number without a unit, got {text!r}")
        return rate

    return typer.Option(parser=parse, metavar=metavar, help=description)


def _parse_dtype(text: str) -> str:
    if text not in _DTYPES:
        raise typer.BadParameter(f"expected one of {', '.join(_DTYPES)}, got {text!r}")
    return text


@exit_on_error()
def size(  # noqa: PLR0913
    model: Annotated[
        str | None, typer.Argument(metavar="MODEL", help="Hugging Face name, model folder or config.json.")
    ] = None,
    *,
    tensor_parallel_size: Annotated[
        int, integer_option(1, 1024, "vLLM's setting. Some models store a copy per GPU.")
    ] = Engine.tensor_parallel_size,
    kv_cache_dtype: Annotated[
        str,
        typer.Option(
            parser=_parse_dtype,
            metavar="DTYPE",
            help=f"vLLM's setting: {', '.join(_DTYPES)}. The default follows the checkpoint as vLLM does.",
        ),
    ] = AUTO,
    checkpoint_interval: Annotated[
        int, integer_option(0, 1 << 24, "The connector's option, or 0 for no periodic checkpoints.", "TOKENS")
    ] = Engine.checkpoint_interval,
    bytes_per_token: Annotated[
        int | None, size_option(1, 1 << 30, "One token's KV over all layers and GPUs. Default: as in MODEL.")
    ] = None,
    trace: Annotated[Path | None, file_option("Mooncake or agentic trace.")] = None,
    workload: Annotated[
        Literal["agent", "chat"] | None,
        typer.Option(help="Built-in trace, instead of --trace. Default: agent."),
    ] = None,
    concurrency: Concurrency = DEFAULT_CONCURRENCY,
    request_rate: Annotated[
        float | None,
        _rate_option("Requests per second of all engines together. Default: the workload's rate."),
    ] = None,
    host_memory: Annotated[
        int,
        size_option(
            0,
            MAX_SIZE,
            f"Memory that is available while the engines run. The memory tier takes {MEMORY_TIER_SHARE:.0%} "
            "of it. Pass 0 for no tier. Default: 1T.",
        ),
    ] = Hardware.host_memory_bytes,
    drives: Annotated[int, integer_option(1, 4096, "Number of drives.")] = Hardware.drives,
    drive_size: Annotated[
        int, size_option(16 << 20, MAX_SIZE, "One drive's capacity. Default: 3.84TB, which is 3.5T.")
    ] = Hardware.drive_bytes,
    drive_bandwidth: Annotated[float, _rate_option("One drive's read throughput.", "GB/s")] = (
        Hardware.drive_bytes_per_s / 1e9
    ),
    dwpd: Annotated[float, _rate_option("One drive's rated writes per day.")] = Hardware.dwpd,
    as_json: JsonFlag = False,
) -> None:
    """Predict the hit ratio by capacity, the share of hits from memory, and what the drives need."""
    if trace and workload:
        raise typer.BadParameter("conflicts with --trace: drop one of them", param_hint="--workload")
    workload = workload or "agent"
    engine = Engine(kv_cache_dtype, tensor_parallel_size, checkpoint_interval=checkpoint_interval)
    footprint = _footprint(model, bytes_per_token, engine)
    hardware = Hardware(host_memory, drives, drive_size, drive_bandwidth * 1e9, dwpd)
    requests = _workload(trace, workload, concurrency)
    progress = partial(with_progress, description="Computing the curve")
    report = build_report(footprint, requests, request_rate, hardware, progress)
    if as_json:
        print(json.dumps(asdict(report), indent=2))
    else:
        _print(footprint.description, trace.name if trace else f"built-in {workload}", report)


def _footprint(model: str | None, bytes_per_token: int | None, engine: Engine) -> Footprint:
    files = read_files(model) if model else None
    if bytes_per_token:
        return given_footprint(bytes_per_token, engine, files)
    if files is None:
        raise ValueError("name a MODEL, or pass the size of its KV cache as --bytes-per-token N")
    return derive_footprint(files, engine)


def _workload(trace: Path | None, built_in: str, concurrency: int) -> Workload:
    if trace:
        return read_workload(trace, concurrency)
    if built_in == "chat":
        return load_workload(None, _CHAT_REQUESTS)
    return Workload.from_conversations(generate_agents(), concurrency)


def _print(model: str, source: str, report: Report) -> None:
    stored = f"{format_bytes(report.bytes_per_token)} per token"
    if report.checkpoint_bytes:
        stored += f", and up to {format_bytes(report.checkpoint_bytes)} per request"
    load = f"{report.requests_per_s:,.2f} requests/s, mean prompt {report.mean_prompt_tokens:,.0f} tokens"
    page = Group(
        _labelled(("Model", model), ("Stores", stored), ("Workload", f"{source}: {load}")),
        "",
        _plot(report),
        "",
        _labelled(*_findings(report), *(("Warning", warning) for warning in report.warnings)),
        "",
        "Describe your server with --request-rate, --drives and --host-memory (see -h).",
        "`akv verify` measures whether a restore is faster than prefill.",
    )
    console = Console(markup=False, highlight=False)
    console.print(page, width=min(console.width, _MAX_WIDTH))


def _findings(report: Report) -> Iterator[tuple[str, str]]:
    hardware = report.hardware
    tiered = report.tiered
    yield "Unlimited", f"hits {report.unlimited_hit_ratio:.1%} of the prompt tokens"

    capacity = format_bytes(tiered.needed_drive_bytes)
    reads = f"{tiered.needed_read_bytes_per_s / 1e9:,.2f} GB/s"
    needed = (
        f"drives of {capacity} that read {reads}" if tiered.needed_drive_bytes else "only the memory tier"
    )
    yield "Needed", f"{needed}, for {SUFFICIENT_SHARE:.0%} of those hits"

    tier = format_bytes(tiered.memory_tier_bytes)
    origin = f"{MEMORY_TIER_SHARE:.0%} of {format_bytes(hardware.host_memory_bytes)} available"
    memory = f"a tier of {tier} ({origin}) serves {tiered.memory_share:.1%} of the hits"
    yield "Memory", memory if tiered.memory_tier_bytes else "no memory tier"

    drives = f"{hardware.drives} x {format_bytes(hardware.drive_bytes)}"
    yield "Drives", f"{drives} serve {tiered.drive_share:.1%} of the hits"

    if tiered.memory_tier_bytes:
        gain = round(100 * tiered.gain_over_memory_tier)
        comparison = f"{gain}% less prefill than with" if gain else "no gain over"
        yield "Together", f"they hit {tiered.hit_ratio:.1%}: {comparison} the tier alone"
    else:
        yield "Together", f"the drives hit {tiered.hit_ratio:.1%}"

    wear = report.on_drives.drive_writes_per_day
    if wear > hardware.dwpd:
        rating = f"a rating of {hardware.dwpd:g} needs {format_bytes(report.endurance_bytes)}"
    else:
        rating = f"within the rating of {hardware.dwpd:g}"
    # The wear is that of the drives alone, which would miss and rewrite blocks that a larger tier keeps.
    bound = "at most " if tiered.hit_ratio > report.on_drives.hit_ratio else ""
    yield "Wear", f"{bound}{wear:,.1f} drive writes per day (DWPD); {rating}"

    speed = f"{hardware.drives} x {hardware.drive_bytes_per_s / 1e9:g} GB/s"
    demand = f"the drives' hits need {tiered.drive_tokens_per_s:,.0f}"
    yield "Restores", f"up to {report.restore_tokens_per_s:,.0f} tokens/s at {speed}; {demand}"


def _plot(report: Report) -> Table:
    table = Table(box=None, pad_edge=False, expand=True)
    table.add_column("capacity", justify="right", no_wrap=True)
    table.add_column("hit ratio", ratio=1)
    for heading in ("", "read GB/s", "write GB/s", "DWPD"):
        table.add_column(heading, justify="right", no_wrap=True)
    # The curve is flat above the sufficient capacity, so show every second point from there down.
    rising = [point for point in report.curve if point.capacity_bytes <= report.sufficient_bytes]
    for point in reversed(rising[::-2][:_MAX_ROWS]):
        table.add_row(
            format_bytes(point.capacity_bytes),
            ProgressBar(1, point.hit_ratio, complete_style="cyan"),
            f"{point.hit_ratio:.1%}",
            f"{point.read_bytes_per_s / 1e9:,.2f}",
            f"{point.write_bytes_per_s / 1e9:,.2f}",
            f"{point.drive_writes_per_day:,.1f}",
        )
    return table


def _labelled(*rows: tuple[str, str]) -> Table:
    table = Table.grid(padding=(0, 2))
    table.add_column(style="bold", min_width=9)
    table.add_column(overflow="fold")
    for row in rows:
        table.add_row(*row)
    return table
