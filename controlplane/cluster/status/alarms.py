"""Derive the active alarms from observations and records. Pure functions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import permutations

from controlplane.base.units import time_text
from controlplane.cluster.etcd.connection import NO_QUORUM_REMEDY
from controlplane.cluster.membership.connectivity import blocked_message, is_blocked, is_rejected
from controlplane.cluster.membership.monitor import QuorumState
from controlplane.cluster.membership.view import MemberState, cluster_releases
from controlplane.etcd.pki_records import NameRecord
from controlplane.model.alarm_names import ClusterAlarm
from controlplane.model.alarms import Alarm
from controlplane.model.cards import ClusterSnapshot
from controlplane.model.generations import MAX_RECORDS_PER_CERTIFICATE
from controlplane.model.namespace_names import is_tenant
from controlplane.model.versions import refusal_alarm
from controlplane.security.pki import Role

# A certificate's renewal is overdue when only this fraction of its lifetime remains. Renewal normally starts
# when a third remains.
OVERDUE_SHARE = 1 / 6

_ETCD_ALARMS = {
    "NOSPACE": (
        "the database has reached its quota and rejects writes",
        "if this lasts for minutes, raise AWC_ETCD_QUOTA_BYTES on every host",
    ),
    "CORRUPT": (
        "one member's data differs from the others",
        "find the member with etcdctl alarm list, empty its AWC_DATA_DIR, and run etcdctl alarm disarm",
    ),
}
_HOST_REMEDY = (
    "start awide-cluster on that host and read its log, or run remove_node if the host is gone for good"
)


def quorum_alarms(state: QuorumState) -> Iterator[Alarm]:
    """Yield the alarms about etcd and its members, and those that hosts have reported."""
    if state.snapshot is None:
        text = f"this host reaches no quorum ({state.error})"
        yield Alarm("critical", ClusterAlarm.NO_QUORUM, "etcd", text, NO_QUORUM_REMEDY)
    elif not state.leader:
        remedy = "an election takes a few seconds; if it takes longer, read the hosts' logs"
        yield Alarm("warning", ClusterAlarm.NO_LEADER, "cluster", "no host is updating card health", remedy)
    for kind in state.etcd_alarms:
        yield Alarm("critical", ClusterAlarm(f"etcd-{kind.lower()}"), "etcd", *_ETCD_ALARMS[kind])
    yield from _member_alarms(state)
    yield from _reported_alarms(state)
    for host, refusal in cluster_releases(state.live_members, state.reports).refused.items():
        yield refusal_alarm(host, refusal)


def _member_alarms(state: QuorumState) -> Iterator[Alarm]:
    hosts = state.hosts_by_peer_url
    with_member = set()
    for member in state.members:
        url = member.peer_urls[0]
        result = state.probes[member.id].state
        host = hosts.get(url, member.name or url)
        with_member.add(host)
        if result is MemberState.FOREIGN:
            text = f"another etcd member responds at {member.client_urls[0]}"
            remedy = "stop the other etcd member, or run remove_node for this host"
            yield Alarm("critical", ClusterAlarm.IDENTITY_CONFLICT, host, text, remedy)
        elif result is MemberState.NO_LEADER:
            text = "the host's etcd member is running but has no Raft leader"
            remedy = "check the member's connections to the other members"
            yield Alarm("warning", ClusterAlarm.MEMBER_DOWN, host, text, remedy)
        elif result is MemberState.UNRESOLVED:
            text = f"the name in {url} does not resolve, so the etcd member is not replaced automatically"
            remedy = "start the host, repair DNS, or run remove_node"
            yield Alarm("warning", ClusterAlarm.MEMBER_DOWN, host, text, remedy)
        elif result is not MemberState.STARTED:
            text = f"the host's etcd member is {result}"
            yield Alarm("warning", ClusterAlarm.MEMBER_DOWN, host, text, _HOST_REMEDY)
    for record in state.snapshot.hosts if state.snapshot is not None else ():
        if record.enabled and record.host not in with_member:
            text = "the host has no etcd member"
            yield Alarm("warning", ClusterAlarm.MEMBER_MISSING, record.host, text, _HOST_REMEDY)


def _reported_alarms(state: QuorumState) -> Iterator[Alarm]:
    """Yield the alarms from the hosts' reports. Hosts that are down are skipped: their reports are stale."""
    for source, target in permutations(state.live_members, 2):
        if not is_blocked(state.reports, source.id, target.id):
            continue
        text = blocked_message(state.reports, source, target)
        if is_rejected(state.reports, source.id, target.id):
            remedy = "compare the clocks of both hosts, and their certificates with clustercli pki show"
            yield Alarm("warning", ClusterAlarm.PEER_TLS_FAILED, target.name, text, remedy)
        else:
            remedy = f"open that port to {source.name}"
            yield Alarm("warning", ClusterAlarm.PEER_UNREACHABLE, target.name, text, remedy)
    for report in state.reports.values():
        if any(member.id == report.member_id for member in state.live_members):
            yield from report.alarms
        if report.host == state.leader:
            yield from report.leader_alarms


def service_alarm(host: str, api: str) -> Alarm:
    """Return the alarm for a host whose etcd member responds while its service does not."""
    text = f"the host's etcd member is running, but awide-cluster does not respond at {api}"
    remedy = "restart awide-cluster on that host, compare the clocks, or open that port"
    return Alarm("warning", ClusterAlarm.SERVICE_UNREACHABLE, host, text, remedy)


def quota_alarms(names: Iterable[str]) -> Iterator[Alarm]:
    """Yield an alarm for each certificate name that has used up its quota of gateway reports."""
    for name in names:
        text = "some gateways with this certificate are missing from namespace, drain and card reports"
        remedy = "spread the gateways over more certificates, or run pki revoke if this certificate is abused"
        yield Alarm("warning", ClusterAlarm.REPORTS_REFUSED, name, text, remedy)


def namespace_alarms(snapshot: ClusterSnapshot) -> Iterator[Alarm]:
    """Yield an alarm for each certificate that has used up its quota of cleared namespaces or tenants."""
    counts = Counter(
        (record.owner, "tenants" if is_tenant(record.name) else "namespaces")
        for record in snapshot.namespaces
    )
    full: dict[str, list[str]] = {}
    for (owner, kind), count in sorted(counts.items()):
        if owner and count >= MAX_RECORDS_PER_CERTIFICATE:
            full.setdefault(owner, []).append(f"{count} {kind}")
    for owner, amounts in full.items():
        text = (
            f"gateways with this certificate have cleared {' and '.join(amounts)}; a clear of any further "
            "one takes effect only on the gateway that receives the clear"
        )
        yield Alarm("warning", ClusterAlarm.CLEAR_QUOTA, owner, text, "run clustercli namespace prune")


def certificate_alarms(names: Iterable[NameRecord], now: float) -> Iterator[Alarm]:
    """Yield an alarm for each certificate whose renewal is overdue at `now` (Unix seconds)."""
    for record in names:
        lifetime = 0.0 if record.issued is None else record.expires - record.issued
        if record.revoked or record.expires - now > lifetime * OVERDUE_SHARE:
            continue
        has_expired = record.expires < now
        name = ClusterAlarm.CERTIFICATE_EXPIRED if has_expired else ClusterAlarm.CERTIFICATE_EXPIRING
        expiry = time_text(record.expires)
        text = f"the {record.role} certificate is valid until {expiry} and was not renewed"
        renew = "read that host's log" if record.role == Role.HOST else "run clustercli pki renew --dir DIR"
        remedy = f"{renew}, or pki revoke if the certificate is no longer used"
        yield Alarm("warning", name, record.name, text, remedy)
