"""The leader's record of the tenants that one certificate's gateways report. Times are monotonic seconds.

Tenants have limits of their own, and exceeding them refuses no report, so they never displace a namespace.
"""

from __future__ import annotations

import re
import sys
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from operator import add

from akv.v1 import cache_pb2 as pb
from controlplane.base.request_errors import InvalidRequest
from controlplane.health.traffic_history import MAX_COUNT
from controlplane.model.namespace_names import full_name, is_namespace_name, split_name
from controlplane.model.namespaces import REPORT_TTL_SECONDS
from controlplane.model.token_sources import RESTORED_SOURCES, TENANT_COUNTERS, TOKEN_SOURCES

# Maximum tenants with totals, and maximum tenants in a summary.
MAX_TENANTS = 8192
# Maximum tenants in use, summed over the gateways. The limit bounds the leader's memory.
MAX_TENANT_ENTRIES = 250_000
_MAX_TOTAL = 2**64 - 1
_NO_COUNTS = (0,) * len(TENANT_COUNTERS)
_is_generation = re.compile("([0-9a-f]{32})?").fullmatch


@dataclass(frozen=True, slots=True)
class _Report:
    """A gateway's latest report. `in_use` has the tenants' full names by generation."""

    expiry: float
    id: int
    in_use: dict[str, list[str]]
    entries: int
    is_partial: bool


class TenantReports:
    """The tenants in use on each gateway, and their totals.

    Attributes:
        totals: The counts by full name, ordered from least to most recently reported.
    """

    def __init__(self) -> None:
        self.totals: OrderedDict[str, Sequence[int]] = OrderedDict()
        self._reports: OrderedDict[str, _Report] = OrderedDict()
        self._entries = 0

    def add(self, request: pb.ReportTenantsRequest, now: float) -> None:
        """Replace a gateway's report. Raises InvalidRequest if the report is malformed."""
        in_use, increases = _parse(request)
        self.expire(now)
        previous = self._remove(request.gateway_id)
        entries = sum(map(len, in_use.values()))
        if self._entries + entries <= MAX_TENANT_ENTRIES:
            report = _Report(now + REPORT_TTL_SECONDS, request.id, in_use, entries, request.partial)
        else:
            report = _Report(now + REPORT_TTL_SECONDS, request.id, {}, 0, is_partial=True)
        self._reports[request.gateway_id] = report
        self._entries += report.entries
        if previous is None or previous.id != request.id:
            for name, counts in increases.items():
                self.totals[name] = _sum(self.totals.pop(name, _NO_COUNTS), counts)
            while len(self.totals) > MAX_TENANTS:
                self.totals.popitem(last=False)

    def expire(self, now: float) -> None:
        while self._reports and next(iter(self._reports.values())).expiry <= now:
            self._remove(next(iter(self._reports)))

    def summarize(self, gateway_ids: Iterable[str], summary: pb.ReportSummary) -> None:
        """Add the tenants of the gateways that have some in use to `summary`."""
        users: defaultdict[str, Counter[str]] = defaultdict(Counter)
        for gateway_id in gateway_ids:
            report = self._reports.get(gateway_id)
            if report is None or report.is_partial:
                summary.tenants_complete = False
            for generation, names in report.in_use.items() if report else ():
                users[generation].update(names)
        # A listed tenant has all of its generations, because a prune must see every disagreement.
        listed = set(sorted(set().union(*users.values()))[:MAX_TENANTS])
        for generation, counts in users.items():
            for name, count in counts.items():
                if name in listed:
                    summary.tenants[name].gateways[generation] += count
                else:
                    summary.tenants_complete = False

    def _remove(self, gateway_id: str) -> _Report | None:
        report = self._reports.pop(gateway_id, None)
        self._entries -= report.entries if report else 0
        return report


def tenant_totals(certificates: Iterable[TenantReports]) -> Iterator[pb.TenantTotals]:
    """Yield each tenant's sum over the certificates, in the order of the names."""
    totals: dict[str, Sequence[int]] = {}
    for reports in certificates:
        for name, counts in reports.totals.items():
            totals[name] = _sum(totals[name], counts) if name in totals else counts
    for name, (*counts, saved_ms) in sorted(totals.items()):
        namespace, tenant = split_name(name)
        tokens = dict(zip(TOKEN_SOURCES, counts, strict=True))
        is_saving_known = saved_ms or not any(tokens[source] for source in RESTORED_SOURCES)
        yield pb.TenantTotals(
            namespace=namespace,
            tenant=tenant,
            prompt_tokens=tokens,
            saved_prefill_seconds=saved_ms / 1000 if is_saving_known else None,
        )


def _sum(first: Sequence[int], second: Sequence[int]) -> Sequence[int]:
    return [min(total, _MAX_TOTAL) for total in map(add, first, second)]


def _parse(request: pb.ReportTenantsRequest) -> tuple[dict[str, list[str]], dict[str, list[int]]]:
    """Return the full names in use by generation, and the increases by full name."""
    in_use: dict[str, list[str]] = {}
    increases = {}
    for group in request.groups:
        # Many gateways report the same names, which then take their memory only once.
        names = [sys.intern(full_name(group.namespace, row.name)) for row in group.tenants]
        if not group.namespace or not _is_generation(group.generation):
            raise InvalidRequest("groups: invalid namespace or generation")
        for name, row in zip(names, group.tenants, strict=True):
            counts = list(row.counts)
            are_counts = not counts or (len(counts) == len(_NO_COUNTS) and max(counts) < MAX_COUNT)
            if not (row.name and is_namespace_name(name) and are_counts):
                raise InvalidRequest(f"groups: invalid name or counts of {name[:40]!r}")
            if counts:
                increases[name] = counts
        if names and group.HasField("generation"):
            in_use.setdefault(group.generation, []).extend(names)
    return in_use, increases
