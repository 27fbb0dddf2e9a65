"""The invariant that clustercli agrees with reality: the processes' state and etcd's own health endpoint."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from akv.cli.local import WaitTimeoutError
from controlplane.model.alarms import DRIVE_FAILED
from controlplane.model.cards import Health
from tests.support.netns_cluster.console import alarms_of, cards_of, health_of
from tests.support.netns_cluster.faults import Fault
from tests.support.netns_cluster.fixture import ClusterFixture
from tests.support.netns_cluster.host import StorageHost, running


def assert_cli_agrees(cluster: ClusterFixture, fault: Fault) -> None:
    """Wait, with the fault in place, until clustercli reports the broken components and no others."""
    candidates = [host for host in cluster.members if host.responds(host.service)]
    viewer = min(candidates, key=lambda host: host.name in fault.members_down)
    # Without TLS there is no admin socket, and the console cannot reach an isolated host.
    if viewer.name in fault.members_down and not cluster.secure:
        return
    found: list[str] = []

    def agrees() -> bool:
        found[:] = _disagreements(cluster, viewer, fault)
        return not found

    try:
        cluster.wait(agrees, f"clustercli on {viewer.name} agrees with reality")
    except WaitTimeoutError as error:
        error.add_note("\n".join(found))
        raise


def _disagreements(cluster: ClusterFixture, viewer: StorageHost, fault: Fault) -> Iterator[str]:
    # Skip hosts with a skewed clock. A host whose clock is ahead signs a certificate that is not valid yet,
    # so the health check fails although the host's open connections still work.
    checkable = [host for host in cluster.members if not host.clock.is_skewed]
    down = {host.name for host in checkable if not cluster.console.etcd_healthy(host)}
    members = cluster.console.get_members(viewer)
    if members is None:
        yield "get_members fails"
        return
    status = members["status"]
    alarms = alarms_of(status)
    started = {member["host"] for member in members["members"] if member["state"] == "started"}
    for name in down:
        if name in started or not alarms & {
            ("member-down", name),
            ("member-missing", name),
            ("no-quorum", "etcd"),
        }:
            yield f"the member of {name} is down: {members}"
    if len(down) * 2 > len(cluster.members):
        if ("no-quorum", "etcd") not in alarms or not status["stale"] or members["leader"]:
            yield f"there is no quorum: {members}"
    elif viewer.name not in fault.members_down:
        if missing := {host.name for host in cluster.members} - down - fault.members_down - started:
            yield f"the members of {missing} are healthy: {members}"
        yield from _cluster_disagreements(cluster, cluster.console.get_cluster(viewer), fault, len(down))


def _cluster_disagreements(
    cluster: ClusterFixture, document: dict[str, Any] | None, fault: Fault, members_down: int
) -> Iterator[str]:
    if document is None:
        yield "get_cluster fails despite a quorum"
        return
    if document["etcd_quorum"]["tolerated_failures"] > (len(cluster.members) - 1) // 2 - members_down:
        yield f"{members_down} members are down: {document['etcd_quorum']}"
    health, status = health_of(document), document["status"]
    subjects = {subject for _, subject in alarms_of(status)}
    affected = {serial for serials in fault.may_lose.values() for serial in serials}
    # A gateway sends its reports through one host, which any control-path fault may affect. The reports are
    # therefore checked only without such a fault.
    if not (fault.members_down or fault.stale):
        for gateway in cluster.gateways:
            if gateway.name not in fault.restarted and (
                unused := cluster.serials - gateway.active_cards() - subjects
            ):
                yield f"{gateway.name} cannot use {unused}: {status}"
    for serial, card in (pair for host in cluster.members for pair in host.cards.items()):
        shown_working = health.get(serial) == Health.HEALTHY or serial not in subjects
        broken = not running(card) or serial in fault.failed_drives
        if broken and shown_working and not status["stale"]:
            yield f"card {serial} is dead or its drive has failed: {document}"
        if serial not in affected and health.get(serial) in {None, Health.SICK}:
            yield f"card {serial} works: {document}"
    yield from _drive_disagreements(document, fault)


def _drive_disagreements(document: dict[str, Any], fault: Fault) -> Iterator[str]:
    for serial, entry in cards_of(document).items():
        if entry["reason"].startswith(DRIVE_FAILED) and not (
            serial in fault.failed_drives and f"{serial}.card" in entry["reason"]
        ):
            yield f"the wrong drive is blamed: {document}"
