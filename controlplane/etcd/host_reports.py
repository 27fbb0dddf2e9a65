"""Each host's local observations, stored at `/akv/host_reports/<host>`, which gateways do not read.

Functions raise `StoreError` if etcd fails.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from urllib.parse import quote

from controlplane.etcd import codec, kv, schema
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.writes import put_if_changed
from controlplane.model.alarms import Alarm
from controlplane.model.versions import Version

REPORTS_PREFIX = schema.PRIVATE_PREFIX + b"host_reports/"


@dataclass(frozen=True, slots=True)
class HostReport:
    """One host's report, rewritten only when it changes.

    Attributes:
        member_id: The host's etcd member.
        reachable: IDs of the members whose peer URL responds to this host.
        unreachable: IDs of the members whose peer URL does not respond. A member is in neither list if it is
            down, was not probed, or has a name that does not resolve.
        rejected: The members in `unreachable` whose port is open, but whose TLS handshake fails.
        alarms: Alarms about the host itself.
        leader_alarms: Alarms that count only while the host is the leader.
        version: The host's release and commit. Every release must keep this record readable, so that the
            cluster can identify a host with an incompatible release.
    """

    host: str
    member_id: int
    reachable: tuple[int, ...] = ()
    unreachable: tuple[int, ...] = ()
    rejected: tuple[int, ...] = ()
    alarms: tuple[Alarm, ...] = ()
    leader_alarms: tuple[Alarm, ...] = ()
    version: Version | None = None


_REPORT = codec.Codec(HostReport)


async def write_report(client: EtcdClient, report: HostReport) -> None:
    """Store a host's report, unless it is unchanged."""
    await put_if_changed(
        client, REPORTS_PREFIX + quote(report.host, safe="").encode(), _REPORT.encode(report)
    )


async def read_reports(client: EtcdClient, *, seconds: float | None = None) -> dict[int, HostReport]:
    """Return the reports by member ID. Skips invalid reports, which their hosts will overwrite."""
    response = await client.range(REPORTS_PREFIX, kv.prefix_end(REPORTS_PREFIX), seconds=seconds)
    reports = {}
    for pair in response.kvs:
        with suppress(codec.RecordError):
            report = _REPORT.decode(pair.value)
            reports[report.member_id] = report
    return reports
