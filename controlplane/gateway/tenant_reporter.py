"""Builds the reports of a gateway's tenants: which are in use, and how their counters have grown."""

from __future__ import annotations

import asyncio
import random
import secrets
import time
from collections.abc import Mapping

from akv.v1 import cache_pb2 as pb
from akv.v1 import dataplane_pb2
from controlplane.base.backoff import Clock
from controlplane.gateway.traffic import MAX_AGE_SECONDS, increase_between
from controlplane.model.namespace_names import full_name, split_name

# A cluster host refuses requests of more than 256 KiB.
MAX_REPORT_BYTES = 240 << 10
# The most that protobuf adds to the size of an embedded message.
_FIELD_BYTES = 4


class TenantReporter:
    """Divides the tenants' counts into consecutive reports. The first status is only a baseline.

    `changed` is set when the tenants in use or their generations have changed.
    """

    def __init__(self, clock: Clock = time.monotonic) -> None:
        self._clock = clock
        self._status: dataplane_pb2.GetStatusResponse | None = None
        self._generations: dict[str, str] = {}
        # The counts that earlier reports cover, by full name.
        self._reported: dict[str, list[int]] = {}
        self._pending: pb.ReportTenantsRequest | None = None
        self._pending_until = 0.0
        self.changed = asyncio.Event()

    @property
    def has_tenants(self) -> bool:
        return bool(self._status and self._status.tenants)

    def update(self, status: dataplane_pb2.GetStatusResponse) -> None:
        if self._status is None:
            self._reported = {row.name: list(row.counts) for row in status.tenants}
        elif status.start_time_seconds != self._status.start_time_seconds:
            self._reported = {}
        self._status = status
        generations = dict(status.tenant_generations)
        if generations != self._generations:
            self._generations = generations
            self.changed.set()

    def next_report(self) -> pb.ReportTenantsRequest | None:
        """Return the report to send, or None if there is nothing to report.

        The counts repeat until `acknowledge` is called or they exceed `MAX_AGE_SECONDS`, as a traffic
        sample's do. The generations are always current.
        """
        if self._status is None:
            return None
        pending = self._pending
        if pending is not None and self._clock() < self._pending_until:
            return self._build(self._status.host_uuid, pending.id, _counts_in(pending))
        counts = {row.name: list(row.counts) for row in self._status.tenants}
        increases = {
            name: list(increase_between(self._reported.get(name), values))
            for name, values in counts.items()
            if values != self._reported.get(name) and any(values)
        }
        report = self._build(self._status.host_uuid, secrets.randbits(64), increases)
        self._reported = {name: values for name, values in self._reported.items() if name in counts}
        self._reported |= {name: counts[name] for name in _counts_in(report)}
        self._pending = report if report.groups else None
        self._pending_until = self._clock() + MAX_AGE_SECONDS
        return self._pending

    def acknowledge(self) -> None:
        self._pending = None

    def _build(
        self, gateway_id: str, report_id: int, increases: Mapping[str, list[int]]
    ) -> pb.ReportTenantsRequest:
        report = pb.ReportTenantsRequest(gateway_id=gateway_id, id=report_id)
        groups: dict[tuple[str, str | None], pb.TenantGroup] = {}
        room = MAX_REPORT_BYTES
        # A random order keeps the same tenants from being left out of every report.
        for name in [*random.sample(list(increases), len(increases)), *self._generations.keys() - increases]:
            if room < 0:
                report.partial = True
                break
            namespace, tenant = split_name(name)
            generation = self._generations.get(name)
            group = groups.get((namespace, generation))
            if group is None:
                group = report.groups.add(namespace=namespace, generation=generation)
                groups[namespace, generation] = group
                room -= group.ByteSize() + _FIELD_BYTES
            room -= group.tenants.add(name=tenant, counts=increases.get(name)).ByteSize() + _FIELD_BYTES
        return report


def _counts_in(report: pb.ReportTenantsRequest) -> dict[str, list[int]]:
    return {
        full_name(group.namespace, row.name): list(row.counts)
        for group in report.groups
        for row in group.tenants
        if row.counts
    }
