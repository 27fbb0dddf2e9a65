"""`akv size`: its options, and its report as text, JSON or an image."""

from __future__ import annotations

import io
import json
import re
from collections.abc import Iterator
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal

import typer
from akv_client.vllm.transfer_config import CPU_TIER_SINCE
from rich.console import Console, Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table

from akvcli.commands.errors import exit_on_error
from akvcli.commands.options import file_option, integer_option, parse_decimal
from akvcli.commands.progress import with_progress
from akvcli.commands.trace_options import (
    Concurrency,
)
from akvcli.replay.synthetic import load_workload
from akvcli.replay.synthetic_agents import generate_agents
from akvcli.replay.workload import DEFAULT_CONCURRENCY, Workload, read_workload
from akvcli.sizing.config_file import read_files
from akvcli.sizing.drives import Drive
from akvcli.sizing.footprint import AUTO, Footprint, derive_footprint, given_footprint
from akvcli.sizing.layout import DTYPE_BYTES, Engine
from akvcli.sizing.report import (
    SUGGESTED_SHARE,
    CpuTier,
    Deployment,
    Limit,
    Report,
    build_report,
)
from akvcli.sizing.restore import EngineHost, Restore, Stage
from controlplane.base.nvme import DEFAULT_DRIVES_PER_CARD, MAX_CARD_LIMIT, MAX_DRIVES_PER_CARD
from controlplane.base.units import format_bytes

_CHAT_REQUESTS = 12_000  # About an hour of the synthetic chat trace.
_MAX_WIDTH = 100
_GIB = 1 << 30
_DEFAULT_LINK_GBITS = 8 * EngineHost.link_bytes_per_s / 1e9
_DTYPES = (AUTO, *DTYPE_BYTES)


def _rate_option(description: str, metavar: str = "N") -> Any:
    def parse(text: str | float) -> float:
        rate = parse_decimal(text)
        if not 0.001 <= rate <= 10**9:
            raise typer.BadParameter(f"expected a positive number such as 0.5 or 8000, got {text!r}")
        return rate

    return typer.Option(parser=parse, metavar=metavar, help=description)


def _parse_dtype(text: str) -> str:
    if text not in _DTYPES:
        raise typer.BadParameter(f"expected one of {', '.join(_DTYPES)}, got {text!r}")
    return text


def _parse_output_file(text: str) -> Path:
    """Validate an output path early, so that a mistake is reported before the slow computation."""
    path = Path(text)
    if path.is_dir() or not path.parent.is_dir():
        raise typer.BadParameter(f"expected a file in an existing folder, got {text!r}")
    return path


@exit_on_error()
def size(  # noqa: PLR0913
    model: Annotated[
        str | None, typer.Argument(metavar="MODEL", help="Hugging Face name, model folder or config.json.")
    ] = None,
    *,
    bytes_per_token: Annotated[
        int | None,
        integer_option(
            1,
            1 << 30,
            "Size of the KV cache over all layers and GPUs, for any model; MODEL is then optional.",
        ),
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
    prefill_rate: Annotated[
        float, _rate_option("Tokens per second that one engine prefills.")
    ] = Deployment.prefill_rate,
    prompt_tokens: Annotated[
        int | None,
        integer_option(
            1, 1 << 30, "Length of the prompt whose restore is timed. Default: the workload's mean.", "TOKENS"
        ),
    ] = None,
    cards: Annotated[
        int | None,
        integer_option(
            1, MAX_CARD_LIMIT, "Minimum number of cards. Default: as few as `akv serve` would form."
        ),
    ] = None,
    drives_per_card: Annotated[
        int | None,
        integer_option(
            1,
            MAX_DRIVES_PER_CARD,
            f"Drives of each card. Default: as few as needed, and at most {DEFAULT_DRIVES_PER_CARD}.",
        ),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON instead of text.")] = False,
    svg: Annotated[
        Path | None,
        typer.Option(parser=_parse_output_file, metavar="FILE", help="Also save the report as an image."),
    ] = None,
    dwpd: Annotated[float, _rate_option("One drive's rated writes per day.")] = Drive.dwpd,
    drive_size: Annotated[float, _rate_option("One drive's capacity in terabytes.", "TB")] = Drive.size_bytes
    / 1e12,
    drive_bandwidth: Annotated[
        float | None,
        _rate_option(
            f"One drive's sustained reads plus writes. Default: {Drive.bytes_per_s / 1e9:g}, or "
            "--drive-read-bandwidth if lower.",
            "GB/s",
        ),
    ] = None,
    drive_read_bandwidth: Annotated[
        float | None,
        _rate_option(
            f"One drive's read-only throughput. Default: --drive-bandwidth if given, "
            f"or {Drive.read_bytes_per_s / 1e9:g}.",
            "GB/s",
        ),
    ] = None,
    links: Annotated[
        int | None,
        integer_option(
            0,
            64,
            "Links between a card and an engine's host, or 0 if the drives are in that host. Default: 0, but "
            "1 with --link-speed or several --cards.",
        ),
    ] = None,
    link_speed: Annotated[
        float | None, _rate_option(f"One link's speed. Default: {_DEFAULT_LINK_GBITS:g}.", "Gbit/s")
    ] = None,
    cores: Annotated[
        int, integer_option(1, 4096, "Cores of an engine's host, where its gateway runs.")
    ] = EngineHost.cores,
    workers: Annotated[
        int | None,
        integer_option(1, 256, "The gateway's thread_pool_size. Default: as `auto` or `akv serve`."),
    ] = None,
    engines: Annotated[
        int | None,
        integer_option(1, 1 << 20, "Number of engines. Default: just enough to prefill the misses."),
    ] = None,
    memory_per_gpu: Annotated[
        float, _rate_option("An engine's share of host memory, divided by its GPUs.", "GiB")
    ] = Deployment.memory_per_gpu / _GIB,
    kv_cache_dtype: Annotated[
        str,
        typer.Option(
            parser=_parse_dtype,
            metavar="DTYPE",
            help=f"vLLM's setting: {', '.join(_DTYPES)}. The default follows the checkpoint as vLLM does.",
        ),
    ] = AUTO,
    tensor_parallel_size: Annotated[
        int, integer_option(1, 1024, "vLLM's setting. Some models store a copy per GPU.")
    ] = Engine.tensor_parallel_size,
    block_size: Annotated[
        int, integer_option(1, 1 << 16, "vLLM's setting, raised as in vLLM if the model needs it.", "TOKENS")
    ] = Engine.block_size,
    max_num_batched_tokens: Annotated[
        int, integer_option(1, 1 << 24, "vLLM's setting. It matters only with recurrent layers.", "TOKENS")
    ] = Engine.max_num_batched_tokens,
    checkpoint_interval: Annotated[
        int, integer_option(0, 1 << 24, "The connector's option, or 0 for no periodic checkpoints.", "TOKENS")
    ] = Engine.checkpoint_interval,
    chunk_tokens: Annotated[
        int, integer_option(1, 1 << 16, "The connector's option. Hits are whole chunks.", "TOKENS")
    ] = Engine.chunk_tokens,
) -> None:
    """Show the prefill that a cache saves at each capacity, the drives it needs, and a restore's time."""
    if trace and workload:
        raise typer.BadParameter("conflicts with --trace: drop one of them", param_hint="--workload")
    workload = workload or "agent"
    engine = Engine(
        kv_cache_dtype,
        tensor_parallel_size,
        block_size,
        checkpoint_interval,
        max_num_batched_tokens,
        chunk_tokens,
    )
    footprint = _footprint(model, bytes_per_token, engine)
    read_speed = drive_read_bandwidth or drive_bandwidth or Drive.read_bytes_per_s / 1e9
    sustained_speed = drive_bandwidth or min(Drive.bytes_per_s / 1e9, read_speed)
    drive = Drive(dwpd, round(drive_size * 1e12), sustained_speed * 1e9, read_speed * 1e9)
    if links is None:
        describes_cluster = link_speed is not None or (cards or 1) > 1
        links = 1 if describes_cluster else 0
    link_rate = (link_speed or _DEFAULT_LINK_GBITS) * 1e9 / 8
    host = EngineHost(links, link_rate, cores, workers, gpus=tensor_parallel_size)
    deployment = Deployment(
        request_rate,
        prefill_rate,
        prompt_tokens,
        cards,
        drives_per_card,
        drive,
        host,
        engines,
        round(memory_per_gpu * _GIB),
    )
    progress = partial(with_progress, description="Computing the curve")
    report = build_report(footprint, _workload(trace, workload, concurrency), deployment, progress)

    description = f"{model}: {footprint.description}" if model else footprint.description
    source = trace.name if trace else f"built-in {workload}"
    page = Group(*_render(description, source, deployment, report))
    if as_json:
        print(json.dumps(asdict(report), indent=2))
    else:
        console = Console(markup=False, highlight=False)
        console.print(page, width=min(console.width, _MAX_WIDTH))
    if svg:
        svg.write_text(_svg(page), encoding="utf-8")


def _footprint(model: str | None, bytes_per_token: int | None, engine: Engine) -> Footprint:
    files = read_files(model) if model else None
    if bytes_per_token:
        return given_footprint(bytes_per_token, engine, files)
    if files is None:
        raise ValueError("name a MODEL, or pass the size of its KV cache as --bytes-per-token N")
    return derive_footprint(files, engine)


def _svg(page: RenderableType) -> str:
    canvas = Console(file=io.StringIO(), width=_MAX_WIDTH, record=True, markup=False, highlight=False)
    canvas.print(page)
    # Remove Rich's @font-face rules, which would make each viewer download a font from a third party.
    return re.sub(r"@font-face \{.*?\}", "", canvas.export_svg(title="akv size"), flags=re.DOTALL)


def _workload(trace: Path | None, built_in: str, concurrency: int) -> Workload:
    if trace:
        return read_workload(trace, concurrency)
    if built_in == "chat":
        return load_workload(None, _CHAT_REQUESTS)
    return Workload.from_conversations(generate_agents(), concurrency)


def _render(model: str, source: str, deployment: Deployment, report: Report) -> Iterator[RenderableType]:
    stored = f"{format_bytes(report.bytes_per_token)} per token"
    if report.checkpoint_bytes:
        stored += (
            f", and up to {format_bytes(report.checkpoint_bytes)} per request for its last window or state"
        )
    yield _labelled(
        ("Model", model),
        ("Stores", stored),
        (
            "Workload",
            f"{source}: {report.requests:,} requests at {report.requests_per_s:,.2f}/s, "
            f"mean prompt {report.mean_prompt_tokens:,.0f} tokens",
        ),
    )
    yield ""
    yield _plot(report)
    yield ""
    break_even = report.break_even_bytes_per_s / 1e9
    yield _labelled(
        ("Unlimited", f"saves {100 * report.unlimited_prefill_saved:.1f} % of the prompt tokens"),
        *_suggestion(deployment, report),
        (
            "Break-even",
            f"{break_even:,.2f} GB/s ({8 * break_even:,.1f} Gbit/s) from one card to one engine; "
            "above it, loading beats computing",
        ),
        ("", ""),
        *_restore(report.restore, deployment.host),
        ("", ""),
        ("CPU tier", _cpu_tier(report.cpu_tier)),
    )
    yield ""
    yield _labelled(
        *(("Warning", warning) for warning in report.warnings),
        *(("Assumes", assumption) for assumption in report.assumptions),
    )


def _suggestion(deployment: Deployment, report: Report) -> Iterator[tuple[str, str]]:
    drive = deployment.drive
    needed = {limit: format_bytes(size) for limit, size in report.needed_bytes.items()}
    yield "Space", f"needs {needed[Limit.SPACE]} for {100 * SUGGESTED_SHARE:.0f} % of that"
    yield "Endurance", f"needs {needed[Limit.ENDURANCE]} at {drive.dwpd:g} DWPD"
    speed = f"{drive.bytes_per_s / 1e9:g} GB/s"
    if report.needed_bytes[Limit.BANDWIDTH]:
        terabytes = drive.size_bytes / 1e12
        yield "Bandwidth", f"needs {needed[Limit.BANDWIDTH]} at {speed} per {terabytes:g} TB drive"
    else:
        yield "Bandwidth", f"needs no more than {_count(deployment.least_drives, 'drive')} at {speed}"
    capacity = format_bytes(report.suggested_bytes)
    drives = _count(report.suggested_drives, "drive")
    cards = _count(report.suggested_cards, "card")
    yield "Suggested", f"{capacity} on {drives}, decided by {report.decided_by}; they form {cards}"


def _restore(restore: Restore, host: EngineHost) -> Iterator[tuple[str, str]]:
    prompt = f"{restore.prompt_tokens:,} tokens ({format_bytes(restore.size_bytes)})"
    yield (
        "Restore",
        f"{prompt} take {restore.seconds:,.2f} s, and {restore.prefill_seconds:,.2f} s to compute",
    )
    yield "Speedup", f"{restore.speedup:,.2f}: {'it pays' if restore.pays else 'too low to pay'}"
    parts = {
        Stage.DRIVES: _count(restore.drives, "drive"),
        Stage.LINKS: _count(host.links, "link"),
        Stage.GATEWAY: _count(restore.workers, "worker"),
    }
    rates = (f"{parts[stage]} {rate / 1e9:,.1f} GB/s" for stage, rate in restore.stage_bytes_per_s.items())
    yield "Bottleneck", f"the {restore.bottleneck} ({', '.join(rates)})"
    copy_seconds = restore.seconds - restore.size_bytes / restore.stage_bytes_per_s[restore.bottleneck]
    yield "GPU copy", f"{copy_seconds:,.2f} s of the restore, to {_count(host.gpus, 'GPU')}"


def _count(number: int, noun: str) -> str:
    return f"1 {noun}" if number == 1 else f"{number:,} {noun}s"


def _plot(report: Report) -> Table:
    table = Table(box=None, pad_edge=False, expand=True)
    table.add_column("\ncapacity", justify="right", no_wrap=True)
    table.add_column("\nprefill saved", ratio=1)
    for heading in ("\n%", "read\nGB/s", "write\nGB/s", "\nDWPD", "conversations\nper card"):
        table.add_column(heading, justify="right", no_wrap=True)
    for point in report.curve:
        table.add_row(
            format_bytes(point.capacity_bytes),
            ProgressBar(1, point.prefill_saved, complete_style="cyan"),
            f"{100 * point.prefill_saved:.1f}",
            f"{point.read_bytes_per_s / 1e9:,.2f}",
            f"{point.write_bytes_per_s / 1e9:,.2f}",
            f"{point.drive_writes_per_day:,.1f}",
            f"{'few: ' if point.has_few_conversations else ''}{point.conversations_per_card:,.1f}",
            style="bold" if point.capacity_bytes == report.suggested_bytes else None,
        )
    return table


def _cpu_tier(tier: CpuTier) -> str:
    rates = (
        f"the workload restores {tier.demand_bytes_per_s / 1e9:,.1f} GB/s, and {_count(tier.cards, 'card')} "
        f"(--cards) can deliver {tier.supply_bytes_per_s / 1e9:,.1f} GB/s"
    )
    if tier.pays:
        flag = f"--kv-offloading-size {tier.size_gib}"
        since = ".".join(map(str, CPU_TIER_SINCE))
        share = f"{100 * tier.hit_share:.0f} %"
        return f"it pays: {rates}. Give vLLM {since} or newer {flag} to serve {share} of that from memory"
    if tier.demand_bytes_per_s > tier.supply_bytes_per_s:
        return f"{tier.size_gib} GiB per engine would be too small to help: {rates}"
    return f"not needed: {rates}"


def _labelled(*rows: tuple[str, str]) -> Table:
    table = Table.grid(padding=(0, 2))
    table.add_column(style="bold", min_width=10)
    table.add_column(overflow="fold")
    for row in rows:
        table.add_row(*row)
    return table
