"""The alarms of a gateway that takes its cards from a cluster (docs/reference/alarms.md). No I/O."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from controlplane.base.units import duration_text, time_text
from controlplane.gateway.metrics import ClusterStatus, GatewayStatus
from controlplane.model.alarm_names import ServerAlarm
from controlplane.model.alarms import Alarm
from controlplane.model.namespaces import REPORT_WARMUP_SECONDS
from controlplane.server.health.snapshot import Snapshot

# Reads also fail while etcd elects a leader, which deserves no alarm.
_ELECTION_SECONDS = 5.0
_STALE_REMEDY = (
    "run clustercli alarms on a host of the cluster, and start the services that are down; if the cluster "
    "works, see docs/cluster/gateways.md#troubleshoot"
)


class _Silence(NamedTuple):
    """The text of the alarm about a silent cluster, and the origin and age of the cards' states."""

    text: str
    source: str


def cluster_alarms(snapshot: Snapshot) -> Iterator[Alarm]:
    """Yield an alarm if the cluster does not answer, and one for each card that it keeps out of service."""
    status = snapshot.gateway.metrics if snapshot.gateway else None
    if status is None or (cluster := status.cluster) is None:
        return
    silence = _silence_of_etcd(status, cluster) or _silence_of_leader(status, cluster)
    if silence is None:
        yield from cluster.outages.values()
        return
    yield Alarm("warning", ServerAlarm.CLUSTER_STALE, snapshot.host, silence.text, _STALE_REMEDY)
    for alarm in cluster.outages.values():
        remedy = (
            f"resolve {ServerAlarm.CLUSTER_STALE}, because only the cluster can return the card to service; "
            f"if this alarm then lasts, {alarm.remedy}"
        )
        yield replace(alarm, text=f"{alarm.text}, as of {silence.source}", remedy=remedy)


def _silence_of_etcd(status: GatewayStatus, cluster: ClusterStatus) -> _Silence | None:
    since = cluster.last_answer or status.started
    seconds = max(0.0, status.written - since)
    has_never_answered = cluster.last_answer is None and cluster.error is not None
    if not (cluster.stale and (seconds >= _ELECTION_SECONDS or has_never_answered)):
        return None
    age = duration_text(seconds)
    start = time_text(since)
    source = f"the cluster's last answer, {age} ago"
    if cluster.last_answer is None:
        start = f"the gateway started at {start}"
        source = f"the saved plan, which is more than {age} old"
    effect = "keeps its cards, but learns of no change" if status.plan else "has no cards yet"
    text = f"the cluster has not answered for {age}, since {start}, and the gateway {effect}"
    if cluster.error:
        # The error of the last etcd member changes with every read, and each change would be logged.
        text += f" ({cluster.error.partition('; last: ')[0]})"
    return _Silence(text, source)


def _silence_of_leader(status: GatewayStatus, cluster: ClusterStatus) -> _Silence | None:
    """etcd can outlive the cluster services, and then serves records that nobody updates."""
    failure = cluster.report_failure
    if failure is None or status.written - failure.since < REPORT_WARMUP_SECONDS:
        return None
    age = duration_text(status.written - failure.since)
    text = (
        f"no leader of the cluster has accepted a report for {age}, since {time_text(failure.since)}, and "
        f"the gateway keeps its cards, whose states may be outdated ({failure.error})"
    )
    return _Silence(text, f"the leader's last answer, more than {age} ago")
