"""Queries the server's processes for a `Snapshot`."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from controlplane.base.threads import THREAD_LIMIT_REMEDY, thread_shortage
from controlplane.gateway.server_paths import link_of_socket
from controlplane.health.card_cli import ListedCard
from controlplane.health.card_metrics import Reading
from controlplane.health.gateway_alarms import gateway_refusal_alarms
from controlplane.model.alarm_names import ServerAlarm
from controlplane.model.alarms import DRIVE_FAILED, NO_MAX_AGE, Alarm, change_alarm
from controlplane.server.card import Card
from controlplane.server.child import Child
from controlplane.server.components import Server
from controlplane.server.gateway import Gateway
from controlplane.server.health.snapshot import CardState, GatewayState, SharingState, Snapshot

_NO_ANSWER = "the process does not answer"


async def observe(server: Server) -> Snapshot:
    """Return the server's state. The queries run concurrently, so that their timeouts do not add up."""
    was_starting = not server.start_grace.expired
    listing = await server.card_host.listing()
    gateway, cards = await asyncio.gather(
        _observe_gateway(server.gateway),
        asyncio.gather(*(_observe_card(card, listing.reading) for card in server.cards)),
    )
    if gateway is not None and not gateway.problems and server.mode.is_self_contained:
        cards = [card if card.problem else _with_connection(card, gateway) for card in cards]
    alarms = list(server.wear.alarms((card.serial for card in cards), time.time()))
    if server.gateway is not None:
        alarms += gateway_refusal_alarms(server.gateway.reports.summary(time.monotonic(), cards_only=True))
    if server.reload_error is not None:
        remedy = "correct the settings and reload again; the previous settings remain in effect"
        alarms.append(
            Alarm("warning", ServerAlarm.RELOAD_FAILED, socket.gethostname(), server.reload_error, remedy)
        )
    if shortage := thread_shortage():
        alarms.append(
            Alarm("warning", ServerAlarm.THREAD_LIMIT, socket.gethostname(), shortage, THREAD_LIMIT_REMEDY)
        )
    if change := server.options.unconfirmed:
        alarms.append(change_alarm(socket.gethostname(), change.token, change.loss))
    starting = _not_failed(server, cards) if was_starting or not server.start_grace.expired else []
    if server.gateway and gateway and not gateway.problems and not starting:
        alarms += _socket_alarms(Path(server.gateway.config.client_socket))
    sharing = None
    if discovery := server.discovery:
        sharing = SharingState(
            discovery.peers,
            discovery.names.members,
            dict(discovery.names.errors),
            unlisted=discovery.unlisted.hosts(time.monotonic()),
            has_lost_clears=discovery.clears is not None and discovery.clears.lost,
            cards=discovery.card_health(),
        )
    return Snapshot(
        socket.gethostname(),
        cards,
        gateway,
        listing,
        alarms,
        server.options.unavailable_drives,
        sharing,
        server.peer_reads.by_host(),
        starting,
        _unexpired_drives(server, cards),
        tenant_bytes=server.tenant_space.used,
    )


def _unexpired_drives(server: Server, cards: Sequence[CardState]) -> list[str]:
    names = list(map(str, server.options.unexpired_drives))
    if server.options.max_age:
        drives = (drive for card in cards for drive in card.drives)
        names += (drive.path for drive in drives if drive.state in ("failed", "unused"))
    return names


def _not_failed(server: Server, states: Sequence[CardState]) -> list[str]:
    names = [part.name for part in server.gateway.parts if not part.last_failure] if server.gateway else []
    for card, state in zip(server.cards, states, strict=True):
        if not card.last_failure and not any(drive.failed for drive in state.drives):
            names.append(card.serial)
    return names


def _socket_alarms(bound: Path) -> list[Alarm]:
    """Return an alarm if the gateway's socket, or the link that engines on this host use, is gone."""
    path = link_of_socket(bound) or bound
    if path.is_socket():
        return []
    remedy = "restart akv serve"
    return [Alarm("warning", ServerAlarm.SOCKET_MISSING, str(path), "no new engine can connect", remedy)]


async def _observe_gateway(gateway: Gateway | None) -> GatewayState | None:
    if gateway is None:
        return None
    status, dataplane_is_live, control_is_live = await asyncio.gather(
        gateway.status(), gateway.dataplane.is_live(), gateway.control.is_live()
    )
    # The status file may be seconds older than `status`, and would then contradict the server's own metrics.
    metrics = gateway.control.loop.build_status(status) if gateway.control.loop else None
    answers = {
        gateway.dataplane: dataplane_is_live and status is not None,
        gateway.control: control_is_live,
    }
    problems = {
        process.name: _stop_reason(process) or _NO_ANSWER
        for process, has_answered in answers.items()
        if not has_answered
    }
    if status is None:
        return GatewayState(problems, metrics=metrics)
    return GatewayState(problems, status.cards, metrics, status.memory_tier)


async def _observe_card(card: Card, reading: Reading) -> CardState:
    listed = reading.card(card.serial)
    stats = await card.stats()
    drives = card.drive_states(listed, stats)
    if reading.error:
        return CardState(card.serial, f"its state is unknown: {reading.error}", stats, drives, "listing")
    problem = _stop_reason(card) or _listed_problem(listed) or (None if stats else _NO_ANSWER)
    return CardState(card.serial, problem, stats, drives)


def _with_connection(card: CardState, gateway: GatewayState) -> CardState:
    connection = next((entry for entry in gateway.cards if entry.serial == card.serial), None)
    # A card without the gateway's maximum age works, and the gateway's alarm about it has the fix.
    if connection is not None and (connection.active or connection.fault == NO_MAX_AGE):
        return card
    fault = connection.fault if connection is not None and connection.fault else "not connected"
    return replace(card, problem=f"the gateway cannot use the card ({fault})", problem_in="gateway")


def _stop_reason(child: Child) -> str | None:
    return None if child.running else child.last_failure or "it is starting"


def _listed_problem(listed: ListedCard | None) -> str | None:
    if listed is not None and listed.drive_error:
        return f"{DRIVE_FAILED}: {listed.drive_error}"
    return "it is reading its index" if listed is None or listed.state != "running" else None
