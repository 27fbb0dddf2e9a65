"""The leader's in-memory table of each gateway's latest report. All times are monotonic seconds."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Container, Iterable, Iterator
from dataclasses import asdict, replace
from itertools import islice
from typing import TypeVar

from google.protobuf.message import Message
from pydantic import TypeAdapter, ValidationError

from akv.v1 import cache_pb2 as pb
from controlplane.base.request_errors import InvalidRequest, ResourceExhausted
from controlplane.base.text import printable
from controlplane.health.gateway_alarms import size_alarm
from controlplane.health.tenant_reports import TenantReports, tenant_totals
from controlplane.health.traffic_history import TrafficHistory, parse_sample
from controlplane.model.alarms import Alarm
from controlplane.model.fingerprints import group_engines, latest_uses
from controlplane.model.namespaces import REPORT_TTL_SECONDS, REPORT_WARMUP_SECONDS, GatewayReport
from controlplane.model.nvme import is_uuid

# The next four limits apply to each certificate name, which all replicas of a deployment may share.
MAX_GATEWAYS = 5000
# Maximum namespace entries, summed over the reports. The limit bounds the leader's memory.
MAX_NAMESPACE_ENTRIES = 100_000
# Maximum distinct namespace generations and card serials. The limit bounds the size of the summary.
MAX_SUBJECTS = 4096
# Maximum engine announcements (each an engine's model and settings), summed over the reports. Their number
# depends on a gateway's clients, so excess announcements are dropped without refusing the gateway's report.
MAX_ANNOUNCEMENTS = 10_000
MAX_VERSION_ALARMS = 32
MAX_SIZE_ALARMS = 32
MAX_LISTED_GATEWAYS = 1000
MAX_LISTED_MODEL_USES = 1024

T = TypeVar("T")
_REPORT = TypeAdapter(GatewayReport)


class _CertificateReports:
    """The reports that were sent with one certificate name."""

    def __init__(self) -> None:
        # Expiry time and report by gateway ID, oldest first.
        self.reports: OrderedDict[str, tuple[float, GatewayReport]] = OrderedDict()
        # Number of gateways by namespace and generation.
        self.users: Counter[tuple[str, str]] = Counter()
        self.over_quota_until = float("-inf")
        self._serials: Counter[str] = Counter()
        self._announcements = 0
        self.tenants = TenantReports()

    def add(self, gateway_id: str, report: GatewayReport, now: float) -> None:
        self.expire(now)
        self._remove(gateway_id)
        report = replace(
            report, announcements=report.announcements[: MAX_ANNOUNCEMENTS - self._announcements]
        )
        self._announcements += len(report.announcements)
        self.reports[gateway_id] = now + REPORT_TTL_SECONDS, report
        self.users.update(report.namespaces.items())
        self._serials.update(report.serials)
        if (
            len(self.reports) > MAX_GATEWAYS
            or self.users.total() > MAX_NAMESPACE_ENTRIES
            or len(self.users) + len(self._serials) > MAX_SUBJECTS
        ):
            self._remove(gateway_id)
            self.over_quota_until = now + REPORT_WARMUP_SECONDS
            raise ResourceExhausted(
                f"one certificate may report for {MAX_GATEWAYS} gateways, which list {MAX_NAMESPACE_ENTRIES} "
                f"namespaces in all and {MAX_SUBJECTS} different ones: spread them over more certificates"
            )

    def expire(self, now: float) -> None:
        self.tenants.expire(now)
        while self.reports:
            gateway_id, (expiry, _) = next(iter(self.reports.items()))
            if expiry > now:
                return
            self._remove(gateway_id)

    def ages(self, now: float) -> list[tuple[float, str]]:
        """Return the age of each gateway's dataplane status with the gateway's ID, oldest first."""
        ages = (
            (now - expiry + REPORT_TTL_SECONDS + report.status_age_seconds, gateway_id)
            for gateway_id, (expiry, report) in self.reports.items()
        )
        return sorted(ages, reverse=True)

    def version_alarms(self) -> Iterator[Alarm]:
        for _, report in self.reports.values():
            yield from report.versions.alarms(report.hostname)

    def size_alarms(self) -> Iterator[Alarm]:
        for _, report in self.reports.values():
            if report.oversized_value is not None:
                yield size_alarm(printable(report.hostname), report.oversized_value)

    def _remove(self, gateway_id: str) -> None:
        if gateway_id in self.reports:
            _, report = self.reports.pop(gateway_id)
            _discard(self.users, report.namespaces.items())
            _discard(self._serials, report.serials)
            self._announcements -= len(report.announcements)


class ReportTable:
    """The reports received in one leadership term, which started at `started_at`. Not thread-safe.

    `is_live` is as in `TrafficHistory`.
    """

    def __init__(self, started_at: float, *, is_live: bool = False) -> None:
        self._certificates: defaultdict[str, _CertificateReports] = defaultdict(_CertificateReports)
        self._complete_at = started_at + REPORT_WARMUP_SECONDS
        self._is_live = is_live
        self._history = TrafficHistory(started_at, is_live=is_live)

    def add(self, certificate: str, request: pb.ReportGatewayRequest, now: float) -> None:
        """Replace a gateway's report. Gateway IDs are scoped to the certificate name `certificate`.

        Raises:
            InvalidRequest: The report is malformed or too large.
            ResourceExhausted: The certificate has used up its quota. The summary lists the certificate in
                `over_quota` until REPORT_WARMUP_SECONDS after the last refusal.
        """
        sent = self._certificates[certificate]
        report = _parse(request)
        sample = parse_sample(request.traffic) if request.HasField("traffic") else None
        _, previous = sent.reports.get(request.gateway_id, (0.0, None))
        sent.add(request.gateway_id, report, now)
        if sample is not None and (previous is None or previous.sample_id != report.sample_id):
            self._history.add(certificate, sample, now)

    def add_tenants(self, certificate: str, request: pb.ReportTenantsRequest, now: float) -> None:
        """Replace a gateway's report of its tenants. Raises InvalidRequest if the report is malformed."""
        sent = self._certificates[certificate]
        # Ignoring unknown gateways puts these reports under the limit of `MAX_GATEWAYS`.
        if request.gateway_id not in sent.reports:
            raise InvalidRequest("gateway_id: this gateway has sent no other report yet")
        sent.tenants.add(request, now)

    def traffic(
        self, now: float, revoked: Container[str] = (), *, with_tenants: bool = False
    ) -> pb.GetTrafficResponse:
        """Return the traffic, and the gateways and engines whose reports have not expired.

        Args:
            now: The current time.
            revoked: Certificate names whose reports are deleted first.
            with_tenants: Include the totals of the tenants.
        """
        self._expire(now, revoked)
        response = self._history.summary(now)
        if with_tenants:
            response.tenants.extend(tenant_totals(sent.tenants for sent in self._certificates.values()))
        response.over_quota.extend(self._over_quota(now))
        # Interleave the certificates, so that one certificate's gateways cannot fill the truncated list.
        gateways = sorted(
            (rank, name, gateway_id, age)
            for name, sent in self._certificates.items()
            for rank, (age, gateway_id) in enumerate(sent.ages(now))
        )
        response.gateway_count = len(gateways)
        response.late_gateway_count = sum(age > REPORT_WARMUP_SECONDS for *_, age in gateways)
        # One server always has a gateway, and raises an alarm while that gateway is down.
        if not self._is_live and now >= self._complete_at and not response.over_quota:
            response.lacks_gateway = response.late_gateway_count == response.gateway_count
        for _, name, gateway_id, age in gateways[:MAX_LISTED_GATEWAYS]:
            _, report = self._certificates[name].reports[gateway_id]
            response.gateways.add(
                gateway_id=gateway_id,
                hostname=report.hostname,
                certificate=name,
                clients=report.clients,
                age_seconds=age,
                late=age > REPORT_WARMUP_SECONDS,
                capacity=pb.GatewayCapacity(**asdict(report.capacity)),
                memory_tier=pb.MemoryTier(**asdict(report.memory_tier)) if report.memory_tier else None,
                unencrypted_paths=report.unencrypted_paths,
                control_version=pb.Version(**asdict(report.versions.control)),
                dataplane_version=pb.Version(**asdict(report.versions.dataplane)),
            )
        response.gateways.sort(key=lambda row: (not row.late, row.hostname, row.gateway_id))
        groups, response.unlisted_engine_groups = group_engines(
            (report.hostname, announcement)
            for sent in self._certificates.values()
            for _, report in sent.reports.values()
            for announcement in report.announcements
        )
        response.engine_groups.extend(pb.EngineGroup(**asdict(group)) for group in groups)
        return response

    def summary(
        self,
        now: float,
        revoked: Container[str] = (),
        *,
        cards_only: bool = False,
        with_tenants: bool = False,
    ) -> pb.ReportSummary:
        """Sum up the reports that have not expired.

        Args:
            now: The current time.
            revoked: Certificate names whose reports are deleted first.
            cards_only: Omit the namespaces, which take most of the time to summarize.
            with_tenants: Include the generations of the tenants in use.

        Returns:
            The summary, which is not `complete` until every gateway has had time to report in this term.
        """
        self._expire(now, revoked)
        reports: list[GatewayReport] = []
        users: Counter[tuple[str, str]] = Counter()
        for sent in self._certificates.values():
            reports += (report for _, report in sent.reports.values())
            users.update({} if cards_only else sent.users)
        summary = pb.ReportSummary(
            complete=now >= self._complete_at,
            over_quota=self._over_quota(now),
            gateways=len(reports),
            busy_gateways=sum(not report.idle for report in reports),
            gateways_with_clients=sum(bool(report.namespaces) for report in reports),
        )
        faults = Counter(entry for report in reports for entry in report.card_faults.items())
        for (serial, fault), count in faults.items():
            summary.card_faults[serial].gateways[fault] = count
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
        uses = [] if cards_only else latest_uses(use for report in reports for use in report.model_uses)
        summary.model_uses.extend(pb.ModelUse(**asdict(use)) for use in uses[:MAX_LISTED_MODEL_USES])
        for sent in self._certificates.values():
            for alarm in islice(sent.version_alarms(), MAX_VERSION_ALARMS):
                summary.version_alarms.add(**asdict(alarm))
            for alarm in islice(sent.size_alarms(), MAX_SIZE_ALARMS):
                summary.size_alarms.add(**asdict(alarm))
        if with_tenants:
            self._add_tenants(summary)
        return summary

    def _add_tenants(self, summary: pb.ReportSummary) -> None:
        summary.tenants_complete = summary.complete
        for sent in self._certificates.values():
            gateways = [gateway_id for gateway_id, (_, report) in sent.reports.items() if report.has_tenants]
            sent.tenants.summarize(gateways, summary)

    def _expire(self, now: float, revoked: Container[str]) -> None:
        for name in [name for name in self._certificates if name in revoked]:
            del self._certificates[name]
        for sent in self._certificates.values():
            sent.expire(now)

    def _over_quota(self, now: float) -> list[str]:
        return [name for name, sent in self._certificates.items() if now < sent.over_quota_until]


def _discard(counter: Counter[T], keys: Iterable[T]) -> None:
    for key in keys:
        counter[key] -= 1
        if not counter[key]:
            del counter[key]


def _version(version: pb.Version) -> dict[str, str]:
    return {"release": version.release, "commit": version.commit}


def _fields(message: Message) -> dict[str, object]:
    return {field.name: getattr(message, field.name) for field in message.DESCRIPTOR.fields}


def _memory_tier(tier: pb.MemoryTier) -> dict[str, object]:
    oldest = tier.oldest_block_seconds if tier.HasField("oldest_block_seconds") else None
    return _fields(tier) | {"oldest_block_seconds": oldest}


def _engine_state(state: pb.EngineState) -> dict[str, object]:
    return _fields(state) | {"changes": list(map(_fields, state.changes))}


def _parse(request: pb.ReportGatewayRequest) -> GatewayReport:
    if not is_uuid(request.gateway_id):
        raise InvalidRequest("gateway_id is not a UUID")
    fields = {
        "namespaces": dict(request.namespaces),
        "draining_serials": tuple(request.draining_serials),
        "blocks_moved": request.progress.blocks_moved,
        "copies_pending": request.progress.copies_pending,
        "copies_failed": request.progress.copies_failed,
        "idle": request.idle,
        "has_tenants": request.has_tenants,
        "card_faults": dict(request.card_faults),
        "unencrypted_paths": tuple(request.unencrypted_paths),
        "hostname": request.hostname,
        "clients": request.clients,
        "status_age_seconds": request.status_age_seconds,
        "sample_id": request.traffic.id,
        "capacity": _fields(request.capacity),
        "memory_tier": _memory_tier(request.memory_tier) if request.HasField("memory_tier") else None,
        "oversized_value": _fields(request.oversized_value) if request.HasField("oversized_value") else None,
        "versions": {
            "control": _version(request.control_version),
            "dataplane": _version(request.dataplane_version),
            "refusals": tuple(request.refusals),
        },
        "announcements": [
            _fields(row) | {"state": _engine_state(row.state)} for row in request.announcements
        ],
        "model_uses": list(map(_fields, request.model_uses)),
    }
    try:
        return _REPORT.validate_python(fields)
    except ValidationError as error:
        first = error.errors()[0]
        raise InvalidRequest(f"{first['loc'][0]}: {first['msg']:.200}") from None
