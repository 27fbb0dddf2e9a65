"""The gateways' latest reports, as one leader holds them in memory. All times are monotonic seconds."""

from __future__ import annotations

from collections import Counter, OrderedDict

from akv.v1 import cache_pb2 as pb
from pydantic import TypeAdapter, ValidationError

from controlplane.base.nvme import is_uuid
from controlplane.base.request_errors import InvalidRequest, ResourceExhausted
from controlplane.model.namespaces import REPORT_TTL_SECONDS, REPORT_WARMUP_SECONDS, GatewayReport

MAX_GATEWAYS = 20_000
# Summed over all reports. Namespace names are most of a report's size.
MAX_NAMESPACE_ENTRIES = 200_000

_REPORT = TypeAdapter(GatewayReport)


class ReportTable:
    """The reports of one term, which started at `started_at`."""

    def __init__(self, started_at: float) -> None:
        # Expiry time and report by gateway ID, oldest first.
        self._reports: OrderedDict[str, tuple[float, GatewayReport]] = OrderedDict()
        self._namespace_entries = 0
        self._complete_at = started_at + REPORT_WARMUP_SECONDS

    def add(self, request: pb.ReportGatewayRequest, now: float) -> None:
        """Replace a gateway's report.

        Raises:
            InvalidRequest: The report is malformed or too large.
            ResourceExhausted: The table is full. The summary is incomplete until that stops.
        """
        report = _parse(request)
        self._expire(now)
        self._remove(request.gateway_id)
        entries = self._namespace_entries + len(report.namespaces)
        if len(self._reports) >= MAX_GATEWAYS or entries > MAX_NAMESPACE_ENTRIES:
            self._complete_at = now + REPORT_WARMUP_SECONDS
            raise ResourceExhausted(
                f"the leader holds the reports of at most {MAX_GATEWAYS} gateways, which list at most "
                f"{MAX_NAMESPACE_ENTRIES} namespaces in all; use fewer of them in this cluster"
            )
        self._reports[request.gateway_id] = now + REPORT_TTL_SECONDS, report
        self._namespace_entries = entries

    def summary(self, now: float) -> pb.ReportSummary:
        """Sum up the reports that have not expired."""
        self._expire(now)
        reports = [report for _, report in self._reports.values()]
        summary = pb.ReportSummary(
            complete=now >= self._complete_at,
            gateways_with_clients=sum(bool(report.namespaces) for report in reports),
            unreachable_serials=Counter(
                serial for report in reports for serial in report.unreachable_serials
            ),
        )
        users = Counter(entry for report in reports for entry in report.namespaces.items())
        for (name, generation), count in users.items():
            summary.namespaces[name].gateways[generation] = count
        for report in reports:
            for serial in set(report.draining_serials):
                drain = summary.drains[serial]
                drain.gateways += 1
                drain.gateways_with_clients += bool(report.namespaces)
                drain.progress.blocks_moved += report.blocks_moved
                drain.progress.copies_pending += report.copies_pending
                drain.progress.copies_failed += report.copies_failed
        return summary

    def _expire(self, now: float) -> None:
        while self._reports:
            gateway_id, (expiry, _) = next(iter(self._reports.items()))
            if expiry > now:
                return
            self._remove(gateway_id)

    def _remove(self, gateway_id: str) -> None:
        if gateway_id in self._reports:
            _, report = self._reports.pop(gateway_id)
            self._namespace_entries -= len(report.namespaces)


def _parse(request: pb.ReportGatewayRequest) -> GatewayReport:
    if not is_uuid(request.gateway_id):
        raise InvalidRequest("gateway_id is not a UUID")
    fields = {
        "namespaces": dict(request.namespaces),
        "draining_serials": tuple(request.draining_serials),
        "blocks_moved": request.progress.blocks_moved,
        "copies_pending": request.progress.copies_pending,
        "copies_failed": request.progress.copies_failed,
        "unreachable_serials": tuple(request.unreachable_serials),
    }
    try:
        return _REPORT.validate_python(fields)
    except ValidationError as error:
        first = error.errors()[0]
        raise InvalidRequest(f"{first['loc'][0]}: {first['msg']:.200}") from None
