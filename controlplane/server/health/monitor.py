"""Observes the server at intervals, publishes its metrics, and logs the start and the end of each alarm."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Iterable

from controlplane.base.backoff import Deadline
from controlplane.base.logging import get_logger
from controlplane.base.supervision import POLL_SECONDS
from controlplane.health.assessment import assess
from controlplane.model.alarms import STARTING, Alarm
from controlplane.server.components import Server
from controlplane.server.health.alarms import NOT_CACHING, card_reports, list_alarms
from controlplane.server.health.cards import list_cards
from controlplane.server.health.metrics import render_metrics
from controlplane.server.health.observer import observe
from controlplane.server.health.snapshot import Snapshot

log = get_logger("alarms")

_NUMBER = re.compile(r"(?<!\S)\d[\d.,]*")


async def publish_state(server: Server) -> Snapshot:
    """Observe the server once, and update the HTTP endpoint and the health that peers receive."""
    snapshot = await observe(server)
    not_ready = None if snapshot.is_ready else f"{_unready_cause(snapshot)}; run akv status"
    alarms = list_alarms(snapshot)
    health, cards = assess(alarms, list_cards(server, snapshot))
    server.endpoint.publish(render_metrics(snapshot, alarms, health, cards), not_ready)
    if server.discovery:
        server.discovery.report_health(card_reports(snapshot))
    return snapshot


def _unready_cause(snapshot: Snapshot) -> str:
    if snapshot.gateway is not None and snapshot.gateway.problems:
        return "the gateway is starting or down"
    return "none of this server's cards is in service" if snapshot.is_serving else NOT_CACHING


async def monitor(server: Server) -> None:
    """Keep the HTTP endpoint and the log up to date until cancelled."""
    alarm_log = AlarmLog()
    while True:
        grace = server.start_grace
        alarms = list_alarms(await publish_state(server))
        if not any(alarm.name == STARTING for alarm in alarms):
            alarm_log.update(alarms, time.monotonic())
            if server.start_grace is grace:  # Otherwise, a reload has restarted the gateway meanwhile.
                server.start_grace = Deadline(0)
        await asyncio.sleep(POLL_SECONDS)


class AlarmLog:
    """Logs an alarm when it starts, when its cause changes, and when it ends."""

    def __init__(self) -> None:
        self._active: dict[tuple[str, str], Alarm] = {}
        self._started: dict[tuple[str, str], float] = {}

    def update(self, alarms: Iterable[Alarm], now: float) -> None:
        """Log the differences from the previous call. `now` is in monotonic seconds."""
        previous = self._active
        self._active = {(alarm.name, alarm.subject): alarm for alarm in alarms}
        for key, alarm in self._active.items():
            if key not in previous:
                self._started[key] = now
                _log_alarm("Alarm started", alarm)
            elif _cause(alarm) != _cause(previous[key]):
                _log_alarm("Alarm changed", alarm)
        for name, subject in sorted(previous.keys() - self._active.keys()):
            seconds = now - self._started.pop((name, subject))
            log.info("Alarm ended", alarm=name, subject=subject, duration_s=round(seconds))


def _cause(alarm: Alarm) -> str:
    """Return the alarm's text without its measurements, which change at every observation."""
    return _NUMBER.sub("", alarm.text)


def _log_alarm(event: str, alarm: Alarm) -> None:
    write = log.error if alarm.severity == "critical" else log.warning
    write(event, alarm=alarm.name, subject=alarm.subject, reason=alarm.text, fix=alarm.remedy)
