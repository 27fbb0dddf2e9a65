"""The alarms and the `doctor` checks of one server."""

from __future__ import annotations

import asyncio
import grp
import stat
import time
from collections.abc import Sequence
from pathlib import Path

from akv.v1 import dataplane_pb2

from controlplane.base.throughput import DRIVE_RATE
from controlplane.base.units import format_bytes
from controlplane.cluster.doctor.findings import Finding, failed, ok, warning
from controlplane.cluster.doctor.gateway_checks import check_gateway_speed
from controlplane.cluster.status.alarms import gateway_alarms, gateway_version_alarms
from controlplane.model.alarms import Alarm, drive_alarms
from server.card import Card, DriveState
from server.child import Child
from server.gateway import Gateway
from server.local_reads import check_local_reads, worker_rate
from server.server import Server

# `doctor` warns if a card's index has too few entries to fill the drives with blocks of this size. Engines
# rarely store smaller blocks.
_SMALL_BLOCK_BYTES = 256 << 10


async def list_alarms(server: Server, gateway: Gateway) -> list[Alarm]:
    """Return the active alarms."""
    problems, drives = await asyncio.gather(server.problems(), server.drive_states())
    alarms: list[Alarm] = []
    for card, states in drives.items():
        warnings = (state.warning for state in states if state.warning)
        alarms += drive_alarms(card.serial, warnings)
    for child, reason in problems.items():
        if isinstance(child, Card):
            alarms.append(Alarm("warning", "card-sick", child.serial, reason, _card_remedy(server)))
        else:
            alarms.append(Alarm("critical", "gateway-down", child.name, reason, _log_remedy(server)))
    if gateway.dataplane not in problems:
        # Refresh the report, because the previous report may show a fault of a card that has since started.
        await gateway.report()
    summary = gateway.reports.summary(time.monotonic(), cards_only=True)
    faults = {serial: dict(entry.gateways) for serial, entry in summary.card_faults.items()}
    alarms += gateway_alarms((card.serial for card in server.cards if card not in problems), faults)
    alarms += gateway_version_alarms(summary)
    alarms += server.wear.alarms((card.serial for card in server.cards), time.time())
    return sorted(alarms)


async def check_server(server: Server, gateway: Gateway) -> list[Finding]:
    problems, drives = await asyncio.gather(server.problems(), server.drive_states())
    findings = []
    for process in gateway.processes:
        if process in problems:
            findings.append(failed(process.name, problems[process], _log_remedy(server)))
        else:
            findings.append(ok(process.name, f"running{_restart_note(process)}"))
    status = None if gateway.dataplane in problems else await gateway.status()
    cards = list(status.cards) if status else []
    errors = {card.serial: card.metrics["errors_total"] for card in cards}
    findings += await asyncio.gather(
        *(_check_card(server, card, problems.get(card), errors.get(card.serial, 0)) for card in server.cards)
    )
    for card, states in drives.items():
        findings += _check_drives(server, card, states)
    for alarm in server.wear.alarms((card.serial for card in server.cards), time.time()):
        findings.append(warning(alarm.name, f"{alarm.subject}: {alarm.text}", alarm.remedy))
    findings.extend(await _check_index(server))
    findings += check_local_reads(cards)
    findings += _check_speed(server, gateway, cards)
    findings.append(check_socket(Path(gateway.config.client_socket)))
    return findings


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


async def _check_card(server: Server, card: Card, problem: str | None, errors: int) -> Finding:
    if problem is not None:
        return failed(card.name, problem, _card_remedy(server))
    stats = await card.stats()
    if stats is None:
        return failed(card.name, "the card does not answer", _card_remedy(server))
    text = f"{format_bytes(stats['capacity'])}{_restart_note(card)}"
    if reason := stats.get("started_empty"):
        text += f"; started empty, because {reason}"
    if errors:
        failures = f"{errors:,} of the card's commands have failed since the gateway started"
        return warning(card.name, f"{text}; {failures}", _log_remedy(server))
    if stats["io_engine"] != "io_uring":
        remedy = "allow io_uring for the drive's full speed (docs/deploy/storage-server.md)"
        return warning(card.name, f"{text}; the card uses blocking I/O", remedy)
    return ok(card.name, text)


def _check_drives(server: Server, card: Card, states: Sequence[DriveState]) -> list[Finding]:
    findings = []
    for state in states:
        name = f"drive {state.name}"
        text = f"of {card.name}: {state.text}"
        if state.bytes_written is not None:
            text += f"; {format_bytes(state.bytes_written)} written since the card started"
        if state.failed:
            findings.append(failed(name, text, _card_remedy(server)))
        elif state.warning:
            findings.append(warning(name, text, _card_remedy(server)))
        else:
            findings.append(ok(name, text))
    return findings


def _check_speed(
    server: Server, gateway: Gateway, cards: Sequence[dataplane_pb2.CardStatus]
) -> list[Finding]:
    # Count only block devices, because the speed of the drive behind a file is unknown.
    devices = sum(drive.is_device for card in server.cards for drive in card.spec.drives)
    reports = gateway.reports.traffic(time.monotonic()).gateways
    return check_gateway_speed(reports, devices * DRIVE_RATE, "`akv serve --workers`", worker_rate(cards))


async def _check_index(server: Server) -> list[Finding]:
    cards = [stats for stats in await asyncio.gather(*(card.stats() for card in server.cards)) if stats]
    if not cards:
        return []
    memory = format_bytes(server.machine.memory)
    bytes_per_key = max(stats["capacity"] // stats["max_keys"] for stats in cards)
    text = f"with {memory} of memory, blocks of {format_bytes(bytes_per_key)} or more can fill the drives"
    if bytes_per_key > _SMALL_BLOCK_BYTES:
        return [warning("index-memory", text, "raise the memory limit, or smaller blocks are evicted early")]
    return [ok("index-memory", text)]


def _restart_note(child: Child) -> str:
    return f"; restarted after: {child.last_failure}" if child.last_failure else ""


def _log_remedy(server: Server) -> str:
    return "see the log of akv serve"


def _card_remedy(server: Server) -> str:
    return f"{_log_remedy(server)}; to replace the drive, give akv serve or the installer the new list"
