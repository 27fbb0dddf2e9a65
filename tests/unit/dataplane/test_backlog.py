"""The wait for the backlog at a stop, and the deadlines around that wait."""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import chain, repeat

import pytest
import yaml
from akv_client import connector_options
from structlog.testing import capture_logs

from akv.v1 import dataplane_pb2
from controlplane.base import supervision
from controlplane.gateway.config.schema import GatewayConfig
from controlplane.gateway.reporter import ReportBuilder
from controlplane.gateway.stop import LOSS_EVENT, stop_seconds
from controlplane.server.automatic import protocol
from dataplane import backlog
from tests.support.paths import REPO_ROOT

LOST_BEFORE = 100


async def logged_losses(readings: Iterable[tuple[int, int]]) -> list[int]:
    """Run the wait on pairs of waiting and failed blocks, the last of which repeats."""
    counters = [{"backlog_blocks": n, "backlog_bytes": n, "lost_puts": LOST_BEFORE + m} for n, m in readings]
    with capture_logs() as events:
        await backlog.write_backlog(chain(counters, repeat(counters[-1])).__next__, LOST_BEFORE)
    return [event["blocks"] for event in events if event["event"] == LOSS_EVENT]


async def test_only_blocks_that_fail_during_the_stop_are_reported() -> None:
    assert await logged_losses([(9, 0), (0, 0)]) == []
    assert await logged_losses([(9, 0), (0, 2)]) == [2]


async def test_deadline_reports_the_waiting_and_the_failed_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backlog, "BACKLOG_SECONDS", 0)
    assert await logged_losses([(9, 0), (5, 2)]) == [7]


def test_drain_of_a_card_does_not_wait_for_the_backlog() -> None:
    counters = {"prefix_copies_pending": 12, "backlog_blocks": 10}
    status = dataplane_pb2.GetStatusResponse(draining_serials=["L0P0"], counters=counters)
    assert ReportBuilder().build(status, None).progress.copies_pending == 2


def number_in(file: str, pattern: str) -> int:
    """Return the first match's number."""
    return int(re.findall(pattern, (REPO_ROOT / "deploy" / file).read_text(), re.MULTILINE)[0])


def test_each_deadline_fits_into_the_next() -> None:
    dataplane = stop_seconds(GatewayConfig.model_fields["drain_timeout_ms"].default)
    # A kill of the dataplane, and a stop and a kill of the cards.
    server = dataplane + 3 * supervision.STOP_SECONDS
    assert server <= protocol.STOP_SECONDS
    assert server < number_in("systemd/akv-serve.service", r"^TimeoutStopSec=(\d+)s$")
    assert server < number_in("helm/akv/templates/server.yaml", r"^  terminationGracePeriodSeconds: (\d+)")
    assert server < 60 * number_in("compose/compose.yaml", r"stop_grace_period: (\d+)m")
    assert "\nKillMode=mixed\n" in (REPO_ROOT / "deploy/systemd/akv-serve.service").read_text()

    # The sidecars stop after the engine, which waits for its requests and then for its stores.
    values = yaml.safe_load((REPO_ROOT / "deploy/helm/akv/values.yaml").read_text())
    assert 2 * connector_options.STOP_SECONDS + dataplane < values["podSpec"]["terminationGracePeriodSeconds"]
