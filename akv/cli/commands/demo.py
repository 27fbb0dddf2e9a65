"""`akv demo`: injects faults into a local cluster, and reports the results."""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import Annotated, Literal

import typer
from akv_client import ClientError
from pydantic import BaseModel, Field
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from akv.cli.commands.demo_checks import FAULT_CHECKS, POLL_MS, FaultChecks, Verdict
from akv.cli.commands.errors import exit_on_error
from akv.cli.commands.options import JsonFlag, integer_option
from akv.cli.commands.trace_options import (
    DEFAULT_BLOCK_BYTES,
    DEFAULT_REQUESTS,
    MAX_REQUESTS,
    BlockBytes,
    Trace,
)
from akv.cli.local import LocalCluster, LocalClusterError, WaitTimeoutError
from akv.cli.replay.replayer import Prompt, Replayer, unlimited_cache_hits
from akv.cli.replay.synthetic import load_prompts
from akv.cli.replay.trace import TraceError
from akv.cli.replay.traffic import Traffic
from controlplane.base.config.errors import ConfigError
from controlplane.base.programs import ProgramNotFoundError

# A shorter trace may leave cards without dialogs.
MIN_REQUESTS = 50
CHECK_NAMES = ("three cards hit like one unlimited cache", *FAULT_CHECKS)
# The checks count hits exactly. The long lookup timeout keeps a lookup from skipping a card just because the
# machine is busy.
_GATEWAY_SETTINGS = {"cluster_poll_ms": POLL_MS, "lookup_timeout_ms": 2000}
_BLOCK_OVERHEAD_BYTES = 8192
_SPARE_CARD_BYTES = 64 << 20
_CALL_TIMEOUT = 30.0
_REQUEST_PAUSE = 0.0005


class CheckResult(BaseModel):
    name: str
    passed: bool = False
    detail: str = "not run"


class Report(BaseModel):
    """The result that `--json` prints."""

    trace: str
    requests: int
    block_bytes: int
    checks: list[CheckResult] = Field(
        default_factory=lambda: [CheckResult(name=name) for name in CHECK_NAMES]
    )
    expected_hit_ratio: float | None = None
    measured_hit_ratio: float | None = None
    wrong_blocks: int = 0
    client_errors: int = 0
    dialogs_by_card: dict[str, int] = {}
    totals: dict[str, int | float] = {}
    seconds: float = 0.0
    failure: str | None = None

    @property
    def passed(self) -> bool:
        return all(check.passed for check in self.checks) and not self.wrong_blocks and self.failure is None


@exit_on_error(LocalClusterError, ProgramNotFoundError, ConfigError, ClientError)
def demo(
    *,
    backend: Annotated[
        Literal["kv-nvme", "kv-spdk"], typer.Option(help="The gateway's storage_backend.")
    ] = "kv-nvme",
    trace: Trace = None,
    requests: Annotated[
        int, integer_option(MIN_REQUESTS, MAX_REQUESTS, "Number of requests.")
    ] = DEFAULT_REQUESTS,
    block_bytes: BlockBytes = DEFAULT_BLOCK_BYTES,
    keep: Annotated[bool, typer.Option("--keep", help="Keep the directory with logs and data.")] = False,
    as_json: JsonFlag = False,
) -> None:
    """Replay a chat trace through a local three-host cluster while cards, etcd and processes fail.

    Exit codes: 0 all checks passed, 1 a check failed, 2 could not run, 130 interrupted.
    """
    with redirect_stdout(sys.stderr if as_json else sys.stdout):
        report = _run_demo(backend, trace, requests, block_bytes, keep=keep)
        _print_report(report)
    if as_json:
        print(report.model_dump_json(indent=2))
    sys.exit(0 if report.passed else 1)


def _run_demo(backend: str, trace: Path | None, requests: int, block_bytes: int, *, keep: bool) -> Report:
    started = time.monotonic()

    def log(message: str) -> None:
        print(f"[{time.monotonic() - started:6.1f} s] {message}", flush=True)

    prompts = load_prompts(trace, requests)
    if len(prompts) < MIN_REQUESTS:
        raise TraceError(f"the demo needs at least {MIN_REQUESTS} requests, but {trace} has {len(prompts)}")
    report = Report(trace=str(trace or "synthetic"), requests=len(prompts), block_bytes=block_bytes)

    directory = Path(tempfile.mkdtemp(prefix="akv-")) if keep else None
    # Any one card can hold the whole trace, so nothing is evicted.
    distinct_blocks = len({key for keys in prompts for key in keys})
    capacity = distinct_blocks * (block_bytes + _BLOCK_OVERHEAD_BYTES) + _SPARE_CARD_BYTES
    log(f"starting three storage hosts with one card each, and a {backend} gateway")
    with (
        LocalCluster(
            directory,
            cards=3,
            capacity=capacity,
            persistent=True,
            hosts=3,
            settings={**_GATEWAY_SETTINGS, "storage_backend": backend},
        ) as cluster,
        cluster.gateway.connect(timeout=_CALL_TIMEOUT) as client,
    ):
        log(f"replaying {len(prompts)} requests (trace: {report.trace}); logs are in {cluster.log_dir}")
        replayer = Replayer(client, block_bytes)
        try:
            _run_checks(cluster, replayer, prompts, report, log)
        except LocalClusterError as error:
            report.failure = str(error)
    report.wrong_blocks, report.client_errors = replayer.totals.wrong_blocks, replayer.totals.client_errors
    report.totals = replayer.totals.summary(block_bytes)
    report.seconds = round(time.monotonic() - started, 1)
    return report


def _run_checks(
    cluster: LocalCluster,
    replayer: Replayer,
    prompts: Sequence[Prompt],
    report: Report,
    log: Callable[[str], None],
) -> None:
    totals = replayer.totals

    def record(index: int, verdict: Verdict) -> None:
        for process in cluster.processes:
            process.check()
        check = report.checks[index]
        check.passed, check.detail = verdict
        if totals.wrong_blocks or totals.client_errors:
            check.passed = False
            check.detail += (
                f"; {totals.wrong_blocks} wrong blocks and {totals.client_errors} client errors so far"
            )
        log(f"check {index + 1} {'passed' if check.passed else 'FAILED'}: {check.name}")

    traffic = Traffic(replayer, prompts, _REQUEST_PAUSE)
    hits, expected = traffic.populate(cluster.gateway), unlimited_cache_hits(prompts)
    report.measured_hit_ratio, report.expected_hit_ratio = totals.hit_ratio, sum(expected) / totals.blocks
    report.dialogs_by_card = {
        serial: len(dialogs) for serial, dialogs in sorted(traffic.dialogs_by_card.items())
    }
    differing = sum(actual != ideal for actual, ideal in zip(hits, expected, strict=True))
    ratios = f"hit ratio {report.measured_hit_ratio:.3%}, expected {report.expected_hit_ratio:.3%}"
    record(0, Verdict(differing == 0, f"{ratios}; {differing} of {len(prompts)} requests differ"))

    with traffic:
        checks = FaultChecks(cluster, traffic, log)
        for index, check in enumerate(FAULT_CHECKS.values(), start=1):
            try:
                record(index, check(checks))
            except WaitTimeoutError as error:
                record(index, Verdict(False, str(error)))


def _print_report(report: Report) -> None:
    table = Table("#", "check", "result", "measured")
    for number, check in enumerate(report.checks, start=1):
        table.add_row(
            str(number), check.name, "[green]passed" if check.passed else "[red]FAILED", escape(check.detail)
        )
    Console(highlight=False, width=None if sys.stdout.isatty() else 120).print(table)
    print(
        "dialogs per card:",
        ", ".join(f"{serial} {count}" for serial, count in report.dialogs_by_card.items()),
    )
    print(f"verified blocks: {report.totals['hit_blocks']} in {report.totals['requests']} requests")
    print(f"client errors: {report.client_errors}")
    print(f"wrong blocks: {report.wrong_blocks}")
    if report.failure is not None:
        print(f"aborted: {report.failure}")
