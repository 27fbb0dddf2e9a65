"""Caches the list of a host's cards, and turns the list into the metrics of `akv-exporter card`.

If the card CLI fails, `xdp_service_status` is omitted, because a 0 would mark healthy cards sick.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from dataclasses import dataclass

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from controlplane.base.logging import get_logger
from controlplane.health.card_cli import CardCli, CardCliError, ListedCard

log = get_logger("card-exporter")


@dataclass(frozen=True, slots=True)
class Reading:
    """Result of one card CLI call. `read_at` is in monotonic seconds."""

    cards: tuple[ListedCard, ...]
    error: str | None
    read_at: float

    def card(self, serial: str) -> ListedCard | None:
        return next((card for card in self.cards if card.serial == serial), None)


class CardReader:
    """Caches the card CLI's result for `max_age` seconds."""

    def __init__(self, cli: CardCli, max_age: float) -> None:
        self._cli = cli
        self._max_age = max_age
        self._lock = asyncio.Lock()
        self._last: Reading | None = None
        self.failures = 0

    async def read(self, *, refresh: bool = False) -> Reading:
        """Return the cached reading or refresh it. Concurrent scrapes share one CLI call."""
        async with self._lock:
            if refresh or self._last is None or time.monotonic() - self._last.read_at >= self._max_age:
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
