"""The gateway's status file in Prometheus text format."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from akv.v1 import dataplane_pb2
from prometheus_client import generate_latest
from prometheus_client.core import Metric

from controlplane.base.files import write_atomically
from controlplane.base.logging import get_logger
from controlplane.gateway.dataplane import DataplaneClient, DataplaneError
from controlplane.model.plan import GatewayPlan

log = get_logger("status")

ACTIVE_SECONDS = 2.0
# Status calls dominate the CPU use of an idle dataplane, so polling slows down after IDLE_POLLS unchanged
# responses.
IDLE_POLLS = 5
IDLE_SECONDS = 5.0
MIN_INTERVAL_SECONDS = 0.1

Sample = tuple[dict[str, str], float]

_CARD_COUNTERS = {
    "reconnects": "Reconnections to the card.",
    "timeouts": "Commands that timed out.",
    "gets": "Blocks requested from the card.",
    "hits": "Blocks found on the card.",
    "puts": "Blocks written to the card.",
}


@dataclass(frozen=True, slots=True)
class GatewayStatus:
    """Contents of the status file.

    Attributes:
        last_answer: Unix time of the last successful cluster read, or None if there was none.
        dataplane: None while the dataplane is unreachable.
        written: Unix time at which this status was collected.
    """

    plan: GatewayPlan | None
    cluster_mode: bool
    stale: bool
    last_answer: float | None
    slots_moved: int
    cards_without_slot: int
    problems: int
    plan_in_sync: bool
    dataplane: dataplane_pb2.GetStatusResponse | None
    written: float

    def collect(self) -> Iterator[Metric]:
        """Yield the metric families, as a prometheus-client collector."""
        if self.cluster_mode:
            yield from _cluster_metrics(self)
        if self.plan is not None:
            labels = {"fingerprint": self.plan.fingerprint}
            yield _family("cluster_slot_plan_info", "Fingerprint of the slot plan.", [(labels, 1)])
            yield _gauge("plan_in_sync", "1 if the dataplane serves this plan.", self.plan_in_sync)
        yield _gauge("dataplane_up", "1 if the dataplane responds.", self.dataplane is not None)
        if self.dataplane is not None:
            yield from _dataplane_metrics(self.dataplane, self.plan)
        yield _gauge("status_timestamp_seconds", "Time this file was written.", self.written)


def render(status: GatewayStatus) -> str:
    """Format the status file. Unknown values are omitted, so that they cannot pass for current ones."""
    return generate_latest(status).decode()


def _cluster_metrics(status: GatewayStatus) -> Iterator[Metric]:
    yield _gauge("cluster_answered", "1 if the last cluster read succeeded, 0 if stale.", not status.stale)
    if status.last_answer is not None:
        yield _gauge("cluster_last_answer_timestamp_seconds", "Time of the last read.", status.last_answer)
    # Operators rely on this exact name. As a counter, it would get the suffix `_total`.
    yield _gauge("cluster_slots_moved", "Cards moved to another slot since startup.", status.slots_moved)
    yield _gauge("cluster_problems", "Current problems in the cluster's records.", status.problems)
    yield _gauge("cluster_cards_without_slot", "Unused cards beyond the eighth.", status.cards_without_slot)


def _dataplane_metrics(status: dataplane_pb2.GetStatusResponse, plan: GatewayPlan | None) -> Iterator[Metric]:
    active = {card.serial: card.active for card in status.cards}
    serials = [card.serial for card in plan.cards] if plan else sorted(active)
    yield _gauge("storage_groups_active", "Cards in use.", sum(active.values()))
    in_use = [({"group": serial}, active.get(serial, False)) for serial in serials]
    yield _family("storage_group_active", "1 if the card is in use.", in_use)
    states = [({"group": card.serial, "state": card.state}, 1) for card in status.cards]
    yield _family("storage_group_state", "State of the connection to the card.", states)
    faults = [({"group": card.serial, "fault": card.fault}, 1) for card in status.cards if card.fault]
    yield _family("storage_group_fault", "Current fault of the card, if any.", faults)
    for name, description in _CARD_COUNTERS.items():
        samples = [({"group": card.serial}, getattr(card, name)) for card in status.cards]
        yield _family(f"storage_group_{name}_total", description, samples)
    counters = [({"name": name}, value) for name, value in sorted(status.counters.items())]
    yield _family("dataplane_counter_total", "Data path counters by name.", counters)


def _gauge(name: str, description: str, value: float) -> Metric:
    return _family(name, description, [({}, value)])


def _family(name: str, description: str, samples: Iterable[Sample]) -> Metric:
    """Build a metric family: a counter if the name ends in `_total`, otherwise a gauge."""
    name = f"xkv_gateway_{name}"
    family = Metric(
        name.removesuffix("_total"), description, "counter" if name.endswith("_total") else "gauge"
    )
    for labels, value in samples:
        family.add_sample(name, labels, value)
    return family


StatusBuilder = Callable[[dataplane_pb2.GetStatusResponse | None], GatewayStatus]
StatusListener = Callable[[dataplane_pb2.GetStatusResponse | DataplaneError], None]


class MetricsAddressError(Exception):
    """The `metrics` address cannot be bound."""


class PollInterval:
    """Adaptive interval between status calls to the dataplane."""

    def __init__(self) -> None:
        self._last: tuple[object, ...] | None = None
        self._unchanged_polls = 0

    def after(self, response: dataplane_pb2.GetStatusResponse | None) -> float:
        """Return the seconds until the next call, given the last response (None if the call failed)."""
        content = None if response is None else _content(response)
        self._unchanged_polls = (
            self._unchanged_polls + 1 if content is not None and content == self._last else 0
        )
        self._last = content
        return IDLE_SECONDS if self._unchanged_polls >= IDLE_POLLS else ACTIVE_SECONDS


def _content(response: dataplane_pb2.GetStatusResponse) -> tuple[object, ...]:
    """Return the fields that indicate activity. `busy_ns` is excluded because polling itself raises it."""
    counters = {name: value for name, value in response.counters.items() if name != "busy_ns"}
    return counters, list(response.cards), response.plan_sequence


class StatusWriter:
    """Polls the dataplane and rewrites the status file, periodically and after changes.

    Args:
        path: The status file.
        dataplane: Client to poll.
        build_status: Builds the status from the dataplane's response, or from None if the call failed.
        on_status: Receives each response or error before `build_status` runs.
    """

    def __init__(
        self, path: Path, dataplane: DataplaneClient, build_status: StatusBuilder, on_status: StatusListener
    ) -> None:
        self._path = path
        self._dataplane = dataplane
        self._build_status = build_status
        self._on_status = on_status
        self._interval = PollInterval()
        self._changed = asyncio.Event()
        self._write_error: str | None = None
        self.text = ""

    def touch(self) -> None:
        """Request an early rewrite."""
        self._changed.set()

    async def run(self) -> None:
        """Update the file until cancelled. Write errors are logged once and retried."""
        while True:
            self._changed.clear()
            response = await self._fetch_status()
            await self._write(response)
            await asyncio.sleep(MIN_INTERVAL_SECONDS)
            try:
                async with asyncio.timeout(self._interval.after(response)):
                    await self._changed.wait()
                self._interval = PollInterval()
            except TimeoutError:
                pass

    async def _write(self, response: dataplane_pb2.GetStatusResponse | None) -> None:
        self.text = render(self._build_status(response))
        try:
            await asyncio.to_thread(write_atomically, self._path, self.text, 0o644)
        except OSError as error:
            self._report(f"{self._path}: {error.strerror}")
        else:
            self._report(None)

    async def _fetch_status(self) -> dataplane_pb2.GetStatusResponse | None:
        try:
            response = await self._dataplane.get_status()
        except DataplaneError as error:
            self._on_status(error)
            return None
        self._on_status(response)
        return response

    def _report(self, error: str | None) -> None:
        if error == self._write_error:
            return
        self._write_error = error
        if error is None:
            log.info("Status file writes recovered", path=str(self._path))
        else:
            log.error("Status file can't be written", error=error)
