"""Builds the report of a gateway's namespaces, traffic, drain progress and card faults."""

from __future__ import annotations

import asyncio
import copy
import socket
import time
from collections.abc import Iterable

from akv.v1 import cache_pb2, dataplane_pb2
from controlplane.base.version import package_commit, package_version
from controlplane.gateway.tenant_reporter import TenantReporter
from controlplane.gateway.traffic import IdleDetector, Reading, SaturationDetector, TrafficSampler
from controlplane.model.alarms import CONNECTION_LIMIT, INCOMPATIBLE_VERSION, SATURATED, SLOW
from controlplane.model.compatibility import refusal_between
from controlplane.model.namespaces import MAX_MODEL_USES, MAX_UNENCRYPTED_PATHS
from controlplane.model.plan import GatewayPlan
from controlplane.model.versions import MAX_REFUSAL_CHARS, MAX_REFUSALS


def _dataplane_refusal(status: dataplane_pb2.GetStatusResponse) -> str | None:
    return refusal_between(("akv-control", package_version()), ("akv-dataplane", status.version))


def _refusals(status: dataplane_pb2.GetStatusResponse) -> list[str]:
    """List the release incompatibilities with the dataplane, the cards and the clients.

    The list is cut to `MAX_REFUSALS` - 1 entries, so that the cluster's refusal can be appended. Refused
    clients come last, because any client could otherwise push the other entries out of the list.
    """
    cards = (
        f"card {card.serial}: {card.last_error}"
        for card in status.cards
        if card.fault == INCOMPATIBLE_VERSION
    )
    refusals = filter(None, (_dataplane_refusal(status), *cards, *sorted(status.refusals)))
    return [refusal[:MAX_REFUSAL_CHARS] for refusal in refusals][: MAX_REFUSALS - 1]


def lasting_fault(card: dataplane_pb2.CardStatus) -> str | None:
    """Return the card's fault if the fault deserves an alarm. A single failed command does not."""
    is_lasting = not card.active or card.fault in {SATURATED, SLOW, CONNECTION_LIMIT}
    return card.fault if card.fault and is_lasting else None


def unencrypted_paths(cards: Iterable[dataplane_pb2.CardStatus]) -> list[str]:
    """Return the addresses of the connected paths on which blocks leave the host without encryption."""
    return sorted({path.address for card in cards for path in card.paths if path.protection == "none"})


def _without_figures(report: cache_pb2.ReportGatewayRequest) -> cache_pb2.ReportGatewayRequest:
    """Return a copy without the fields that change with the traffic, and can wait for a periodic report."""
    steady = copy.deepcopy(report)
    steady.ClearField("model_uses")
    for announcement in steady.announcements:
        announcement.ClearField("state")
    return steady


class ReportBuilder:
    """Turns dataplane status into reports. Moved blocks and failed copies count from a drain's start."""

    def __init__(self) -> None:
        self._moved_before = self._failed_before = 0

    def build(
        self, status: dataplane_pb2.GetStatusResponse, plan: GatewayPlan | None
    ) -> cache_pb2.ReportGatewayRequest:
        report = cache_pb2.ReportGatewayRequest(
            gateway_id=status.host_uuid,
            draining_serials=status.draining_serials,
            announcements=status.announcements,
            model_uses=status.model_uses[:MAX_MODEL_USES],
            control_version=cache_pb2.Version(release=package_version(), commit=package_commit()),
            dataplane_version=cache_pb2.Version(release=status.version, commit=status.commit),
            refusals=_refusals(status),
            capacity=status.capacity,
            oversized_value=status.oversized_value if status.HasField("oversized_value") else None,
            has_tenants=bool(status.tenant_generations),
            unencrypted_paths=unencrypted_paths(status.cards)[:MAX_UNENCRYPTED_PATHS],
        )
        routable = {card.serial for card in plan.cards if card.reason is None} if plan else set()
        for card in status.cards:
            if card.serial in routable and (fault := lasting_fault(card)):
                report.card_faults[card.serial] = fault
        report.namespaces.update({state.name: state.generation for state in status.namespace_states})
        moved = status.counters["drained_blocks"]
        failed = status.counters["drain_failures"]
        if not status.draining_serials:
            self._moved_before = moved
            self._failed_before = failed
            return report
        if moved < self._moved_before or failed < self._failed_before:  # The dataplane restarted.
            self._moved_before = self._failed_before = 0
        report.progress.blocks_moved = moved - self._moved_before
        report.progress.copies_failed = failed - self._failed_before
        # The backlog does not belong to the drain, and is never empty under load.
        pending = status.counters["prefix_copies_pending"]
        report.progress.copies_pending = max(0, pending - status.counters["backlog_blocks"])
        return report


class GatewayReporter:
    """Keeps the gateway's next report. `changed` is set when the report should be sent early.

    `tenants` keeps the separate report of the gateway's tenants.
    """

    def __init__(self) -> None:
        self._builder = ReportBuilder()
        self._report = cache_pb2.ReportGatewayRequest()
        self._reading: Reading | None = None
        # The tier is not part of `_report`, because its figures change constantly.
        self._memory_tier: cache_pb2.MemoryTier | None = None
        self._sampler = TrafficSampler()
        self._idle = IdleDetector()
        self._saturation = SaturationDetector()
        self.changed = asyncio.Event()
        self.tenants = TenantReporter()

    @property
    def has_status(self) -> bool:
        return self._reading is not None

    def update(self, status: dataplane_pb2.GetStatusResponse, plan: GatewayPlan | None) -> None:
        """Build the next report from a status that the dataplane has just returned.

        Args:
            status: The dataplane's status. If `plan` is set, the status of a compatible dataplane is ignored
                until that dataplane has finished applying a plan.
            plan: The plan that should be in effect. Only faults of its routable cards are reported.
        """
        # A compatible dataplane without a plan will soon have one, so wait for a later status. An
        # incompatible dataplane may never accept a plan, so its status must be reported now.
        compatible = _dataplane_refusal(status) is None
        if plan is not None and not status.plan_sequence and compatible:
            return
        self.tenants.update(status)
        previous = self._report
        self._report = self._builder.build(status, plan)
        self._reading = Reading(status, time.monotonic())
        self._memory_tier = status.memory_tier if status.HasField("memory_tier") else None
        self._report.idle = self._idle.is_idle(self._reading)
        self._report.capacity.saturated = self._saturation.was_saturated(self._reading)
        if _without_figures(self._report) != _without_figures(previous) or self._idle.has_first_traffic:
            self.changed.set()

    def next_report(self) -> cache_pb2.ReportGatewayRequest:
        """Return the report to send. `update` must already have accepted at least one status.

        Successive reports repeat the same traffic sample until `acknowledge` is called.
        """
        reading = self._reading
        now = time.monotonic()
        assert reading is not None, "the first report waits for the first status"
        report = cache_pb2.ReportGatewayRequest(
            hostname=socket.gethostname(),
            clients=sum(reading.clients.values()),
            status_age_seconds=now - reading.time,
            traffic=self._sampler.sample(reading, now),
            memory_tier=self._memory_tier,
        )
        report.MergeFrom(self._report)
        return report

    def acknowledge(self) -> None:
        """Record that the last report was delivered, so that `next_report` takes a new traffic sample."""
        self._sampler.acknowledge()
