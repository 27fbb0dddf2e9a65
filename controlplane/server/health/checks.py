"""Checks of one server for settings and conditions that cost performance."""

from __future__ import annotations

import grp
import stat
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from akv.v1 import dataplane_pb2
from controlplane.base.disk_errors import error_text, space_error
from controlplane.base.units import format_bytes
from controlplane.gateway.server_paths import Movable, ServerPaths
from controlplane.gateway.throughput import DRIVE_RATE
from controlplane.health.findings import Finding, failed, ok, warning
from controlplane.health.gateway_checks import check_gateway_speed
from controlplane.model.alarm_names import CardAlarm
from controlplane.model.namespace_names import is_tenant
from controlplane.server.components import Server
from controlplane.server.gateway import Gateway
from controlplane.server.health.alarms import LOG_REMEDY, list_alarms
from controlplane.server.health.encryption import check_encryption
from controlplane.server.health.local_io import check_local_reads, check_local_writes, worker_rate
from controlplane.server.health.snapshot import Snapshot
from controlplane.server.peers.clears import common_limit
from controlplane.server.peers.joining import PRUNE_ADVICE

# A check warns if a card's index has too few entries to fill the drives with blocks of this size. Engines
# rarely store smaller blocks.
_SMALL_BLOCK_BYTES = 256 << 10


def check_server(server: Server, gateway: Gateway, snapshot: Snapshot) -> list[Finding]:
    """Return the results of all checks. As on a cluster host, each alarm is a finding named `alarm-NAME`."""
    findings = []
    for alarm in list_alarms(snapshot):
        is_outage = alarm.severity == "critical" or alarm.name == CardAlarm.SICK
        report = failed if is_outage else warning
        findings.append(report(f"alarm-{alarm.name}", f"{alarm.subject}: {alarm.text}", alarm.remedy))
    cards = snapshot.connections
    if own := {card.serial for card in snapshot.cards}:  # The gateway rarely reads from the peers' cards.
        cards = [card for card in cards if card.serial in own]
    errors = {card.serial: card.metrics["errors_total"] for card in cards}
    serving = {card.serial: card.stats for card in snapshot.cards if card.stats and not card.problem}
    findings += (_check_card(serial, stats, errors.get(serial, 0)) for serial, stats in serving.items())
    findings += _check_directory(server.paths)
    findings += _check_clears(server)
    findings += _check_index(server, list(serving.values()))
    findings += check_local_reads(cards)
    findings += check_local_writes(cards)
    findings += check_encryption(server, snapshot)
    findings += _check_speed(server, gateway, cards)
    socket = check_socket(Path(gateway.config.client_socket))
    # A socket is missing while the gateway starts or is down. Otherwise it has the alarm socket-missing.
    return [*findings, socket] if socket.result == "ok" else findings


def check_socket(path: Path) -> Finding:
    """Report which users can connect to the gateway's socket. The check fails only if `stat` fails."""
    try:
        socket_status = path.stat()
    except OSError as error:
        return failed("socket", f"{path}: {error.strerror}", "restart akv serve")
    gid = socket_status.st_gid
    for directory in path.parents:
        status = directory.stat()
        if not status.st_mode & (stat.S_IXGRP if status.st_gid == gid else stat.S_IXOTH):
            return ok("socket", f"{path} (closed to other users by {directory}; see --dir)")
    if socket_status.st_mode & stat.S_IWOTH:
        return ok("socket", f"{path} (open to every user who can reach its directory)")
    try:
        group = f"{grp.getgrgid(gid).gr_name}, gid {gid}"
    except KeyError:
        group = str(gid)
    return ok("socket", f"{path} (open to the group {group})")


def _check_card(serial: str, stats: Mapping[str, Any], errors: int) -> Finding:
    name = f"card {serial}"
    if errors:
        text = f"{errors:,} of the card's commands have failed since the gateway started"
        return warning(name, text, LOG_REMEDY)
    reason = stats.get("started_empty")
    return ok(name, f"started empty, because {reason}" if reason else "started with its blocks")


def _check_directory(paths: ServerPaths) -> Iterator[Finding]:
    if error := space_error(paths.work):
        text = "the server's disk is full, so no namespace can be cleared"
        yield warning("directory-full", text, error_text(error))
    if paths.moved(Movable.CLIENT_SOCKET.value):
        text = f"{paths.runtime} was too full for a socket, so containers cannot reach the gateway"
        yield warning("socket-moved", text, "free space there, and restart the server")


def _check_clears(server: Server) -> Iterator[Finding]:
    if (given_up := server.clears.given_up) is not None:
        yield warning("clears-given-up", f"at its start, {given_up.text}", given_up.remedy)
    table = server.discovery.clears if server.discovery else None
    full = [
        f"{count:,} {'tenants' if tenants else 'namespaces'}"
        for tenants, count in Counter(map(is_tenant, table.clears if table else ())).items()
        if count >= common_limit(tenants=tenants)
    ]
    if full:
        text = f"{' and '.join(full)} are cleared, so further clears reach the peers more slowly"
        yield warning("clears-full", text, PRUNE_ADVICE)


def _check_speed(
    server: Server, gateway: Gateway, cards: Sequence[dataplane_pb2.CardStatus]
) -> list[Finding]:
    # Count only block devices, because the speed of the drive behind a file is unknown.
    devices = sum(drive.is_device for card in server.cards for drive in card.spec.drives)
    reports = gateway.reports.traffic(time.monotonic()).gateways
    drive_rate = devices * DRIVE_RATE if server.cards else None
    return check_gateway_speed(reports, drive_rate, "`akv serve --workers`", worker_rate(cards))


def _check_index(server: Server, cards: Sequence[Mapping[str, Any]]) -> list[Finding]:
    if not cards:
        return []
    memory = format_bytes(server.machine.memory)
    bytes_per_key = max(stats["capacity"] // stats["max_keys"] for stats in cards)
    text = f"with {memory} of memory, blocks of {format_bytes(bytes_per_key)} or more can fill the drives"
    if bytes_per_key > _SMALL_BLOCK_BYTES:
        return [warning("index-memory", text, "raise the memory limit, or smaller blocks are evicted early")]
    return [ok("index-memory", text)]
