"""`akv-exporter card`: exports the state of each card's storage service and drive on port 7891.

If the card CLI fails, `xdp_service_status` is omitted, because a 0 would mark healthy cards sick.
"""

from __future__ import annotations

import asyncio
import shlex
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated

import typer
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import generate_latest

from controlplane.base.logging import configure_logging, get_logger, log_start
from controlplane.exporters.serving import InsecureOption, TlsOption, listen_address, run_exporter
from controlplane.health.card_cli import CardCli, CardCliError, ListedCard

SERVICE = "akv-card-exporter"
DEFAULT_PORT = 7891

log = get_logger("card-exporter")


@dataclass(frozen=True, slots=True)
class Reading:
    """Result of one card CLI call. `read_at` is in monotonic seconds."""

    cards: tuple[ListedCard, ...]
    error: str | None
    read_at: float


class CardReader:
    """Caches the card CLI's result for `max_age` seconds."""

    def __init__(self, cli: CardCli, max_age: float) -> None:
        self._cli = cli
        self._max_age = max_age
        self._lock = asyncio.Lock()
        self._last: Reading | None = None
        self.failures = 0

    async def read(self) -> Reading:
        """Return the cached reading or refresh it. Concurrent scrapes share one CLI call."""
        async with self._lock:
            if self._last is None or time.monotonic() - self._last.read_at >= self._max_age:
                self._last = await self._run_cli(self._last)
            return self._last

    async def _run_cli(self, previous: Reading | None) -> Reading:
        error: str | None = None
        try:
            cards = await self._cli.list_cards()
        except CardCliError as failure:
            cards, error = (), str(failure)
            self.failures += 1
        if error != (previous.error if previous is not None else None):
            if error:
                log.warning("card CLI failed", reason=error)
            else:
                log.info("card CLI recovered")
        return Reading(cards, error, time.monotonic())


@dataclass(frozen=True, slots=True)
class CardCollector:
    """Turns one reading into metric families."""

    reading: Reading
    failures: int

    def collect(self) -> Iterator[Metric]:
        labels = ("xdp", "serial")
        status = GaugeMetricFamily(
            "xdp_service_status", "1 while the card's storage service runs, else 0", labels=labels
        )
        drives = GaugeMetricFamily(
            "xdp_drive_failed", "1 while the card's drive fails, else absent", labels=(*labels, "error")
        )
        unused = GaugeMetricFamily(
            "xdp_drive_unused",
            "1 while a drive of a card is slow, full, dropped, absent or unused, else absent",
            labels=(*labels, "drive"),
        )
        for card in self.reading.cards:
            status.add_metric((card.device, card.serial), float(card.state == "running"))
            if card.drive_error:
                drives.add_metric((card.device, card.serial, card.drive_error), 1)
            for warning in card.drive_warnings:
                unused.add_metric((card.device, card.serial, warning.drive), 1)
        yield from (status, drives, unused)
        yield GaugeMetricFamily(
            "card_cli_up",
            "1 when the last call of the card CLI succeeded",
            float(not self.reading.error),
        )
        yield CounterMetricFamily("card_cli_failures", "Failed calls of the card CLI", self.failures)


def _split_command(text: str) -> list[str]:
    try:
        argv = shlex.split(text)
    except ValueError as error:
        raise typer.BadParameter(
            f"{text!r} is not a command line ({error}): balance its quotes", param_hint="--card-cli"
        ) from None
    if not argv or not argv[0]:
        raise typer.BadParameter("is empty: give the command that lists the cards", param_hint="--card-cli")
    return argv


def command(
    listen: Annotated[str, typer.Option(help="Address to serve on, ADDR[:PORT].")] = "127.0.0.1:7891",
    card_cli: Annotated[str, typer.Option(help="Command that lists the cards.")] = "akv-softcard list --json",
    timeout: Annotated[
        float,
        typer.Option(help="Deadline of one card CLI call, seconds.", min=0.1, max=600),
    ] = 5.0,
    max_age: Annotated[
        float,
        typer.Option(help="Seconds for which the card list is cached.", min=0, max=600),
    ] = 1.0,
    tls_dir: TlsOption = None,
    insecure: InsecureOption = False,
) -> None:
    """Serve the state of this host's cards to Prometheus."""
    argv = _split_command(card_cli)
    configure_logging(SERVICE)
    log_start()
    address = listen_address(listen, DEFAULT_PORT, insecure, tls_dir)
    reader = CardReader(CardCli(argv, timeout), max_age)

    async def render() -> bytes:
        reading = await reader.read()
        return generate_latest(CardCollector(reading, reader.failures))

    run_exporter(address, render, tls_dir)
