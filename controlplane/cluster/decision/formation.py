"""Decide whether a pod of a StatefulSet creates ("founds") a cluster or joins an existing cluster.

The pods share one `ClusterRecord` and change it by compare-and-swap. The record's `holders` are the hosts
that may have the cluster's data. A host adds itself to `holders` before it receives any data, and only the
host itself removes that entry. A cluster is created only when no holder is left, so neither a crash nor a
lost volume can result in a second cluster.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace


@dataclass(frozen=True, slots=True)
class ClusterRecord:
    """The contents of the cluster's Secret. The CA and the keys are empty until a cluster is founded."""

    holders: frozenset[str]
    ca_pem: str = ""
    ca_key_pem: str = field(default="", repr=False)
    card_key: str = field(default="", repr=False)


@dataclass(frozen=True, slots=True)
class Host:
    """The observed state of one pod.

    Attributes:
        replicas: The names of all pods of the StatefulSet. Needed only while the record has no CA.
        own: The record as rebuilt from the files on this host's volume, or None outside a cluster.
        via: Name of another host that responds and has a quorum, or None.
        removed: An administrator removed the host during the life of this pod.
    """

    name: str
    replicas: frozenset[str] = frozenset()
    own: ClusterRecord | None = None
    via: str | None = None
    removed: bool = False


@dataclass(frozen=True, slots=True)
class Save:
    """Replace the record, unless it has changed since it was read."""

    record: ClusterRecord
    reason: str


@dataclass(frozen=True, slots=True)
class Found:
    """Save a record with a new CA and this host as the only holder. If that succeeds, create the cluster."""


@dataclass(frozen=True, slots=True)
class Join:
    """Join the cluster through the host `via`."""

    via: str


@dataclass(frozen=True, slots=True)
class Wait:
    """Nothing can be done now."""

    reason: str


def next_step(record: ClusterRecord | None, host: Host) -> Save | Found | Join | Wait | None:
    """Return the host's next step, or None if the host is a member and the record is up to date.

    Args:
        record: The contents of the cluster's Secret, or None if the Secret is empty.
        host: The state of this pod.
    """
    if host.own is not None:
        return _as_member(record, host, host.own)
    if record is None:
        return Save(ClusterRecord(host.replicas - {host.name}), "the cluster's Secret is empty")
    if host.via is not None and not host.removed:
        if host.name in record.holders:
            return Join(host.via)
        return Save(replace(record, holders=record.holders | {host.name}), "this host is about to join")
    if host.name in record.holders:
        return Save(replace(record, holders=record.holders - {host.name}), "this host has no cluster data")
    return _as_empty_host(record, host)


def _as_member(record: ClusterRecord | None, host: Host, own: ClusterRecord) -> Save | Wait | None:
    if record is None or not record.ca_pem:
        # Count every replica as a holder, because member.json may be too old to list every host.
        return Save(replace(own, holders=own.holders | host.replicas), "the cluster's Secret was lost")
    if record.ca_pem != own.ca_pem:
        return Wait(
            "this pod's volume and the cluster's Secret belong to different clusters: delete the pod with "
            "its volume claims, or delete the Secret and run `helm upgrade` to keep the volume's cluster"
        )
    if host.name not in record.holders:
        return Save(replace(record, holders=record.holders | {host.name}), "this host is a member")
    return None


def _as_empty_host(record: ClusterRecord, host: Host) -> Found | Wait:
    if host.removed:
        return Wait("this host was removed: scale the StatefulSet down, or delete the pod to join again")
    # In a record without a CA, `holders` was filled with the pods that existed when the record was created.
    # Ignore the pods that a later scale-down has removed.
    holders = record.holders if record.ca_pem else record.holders & host.replicas
    if not holders:
        return Found()
    names = ", ".join(sorted(holders))
    if not record.ca_pem:
        return Wait(f"a new cluster needs every pod to report an empty volume: waiting for {names} to start")
    return Wait(
        f"waiting for a quorum of {names}, which may have the cluster's data. If a majority is lost for "
        "good, run clustercli recover on a survivor; if all volumes are lost, delete the cluster's Secret "
        "and run `helm upgrade`"
    )
