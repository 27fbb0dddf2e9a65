"""The alarms of one server (docs/reference/alarms.md). No I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import replace

from controlplane.base.text import printable
from controlplane.gateway.reporter import lasting_fault
from controlplane.health.block_age import overdue_alarms
from controlplane.health.gateway_alarms import gateway_alarms
from controlplane.model.alarm_names import CardAlarm, ServerAlarm
from controlplane.model.alarms import SLOW, Alarm, drive_alarms
from controlplane.server.health.cluster import cluster_alarms
from controlplane.server.health.peers import sharing_alarms
from controlplane.server.health.snapshot import CardState, GatewayState, Snapshot
from controlplane.server.peers.messages import CardReport

NOT_CACHING = "no card is in service, so nothing is cached"
LOG_REMEDY = "see the log of akv serve"
UNEXPIRED_TEXT = "no running card uses this drive, so its blocks outlive the maximum age"
UNEXPIRED_REMEDY = "delete the file, or erase the device with `blkdiscard -z`, and then restart the server"
_DRIVE_REMEDY = (
    "check the drive and `dmesg`; to replace the drive, give akv serve or the installer the new list"
)
_DROPPED_REMEDY = (
    "repair or replace the drive, and then restart akv serve to use the drive again, which empties its card "
    "(docs/guide/storage.md#when-a-drive-fails)"
)


def list_alarms(snapshot: Snapshot) -> list[Alarm]:
    """Return the active alarms, with the critical alarms first."""
    alarms = list(snapshot.history_alarms)
    for card in snapshot.cards:
        alarms += _card_alarms(card)
    for path, reason in snapshot.unavailable_drives.items():
        remedy = "once it works, delete this pod"
        alarms.append(Alarm("warning", CardAlarm.DRIVE_UNUSED, str(path), reason, remedy))
    for name in snapshot.unexpired_drives:
        alarms.append(Alarm("warning", ServerAlarm.UNEXPIRED_DRIVE, name, UNEXPIRED_TEXT, UNEXPIRED_REMEDY))
    explained = {card.serial for card in snapshot.cards if card.problem}
    of_cluster = [alarm for alarm in cluster_alarms(snapshot) if alarm.subject not in explained]
    alarms += of_cluster
    explained |= {alarm.subject for alarm in of_cluster}
    if snapshot.sharing is not None:
        alarms += sharing_alarms(snapshot.host, snapshot.sharing, snapshot.connections)
        own = {card.serial for card in snapshot.cards}
        troubled = (card for card in snapshot.connections if not card.active or card.fault == SLOW)
        explained |= {card.serial for card in troubled} - own
    if snapshot.gateway is not None:
        alarms += _gateway_alarms(snapshot.gateway, explained)
    if _lacks_cards(snapshot):
        remedy = "resolve the other alarms; the engines recompute their prompts meanwhile"
        alarms.append(
            Alarm(
                "critical", ServerAlarm.NO_CARDS, snapshot.host, NOT_CACHING, remedy if alarms else LOG_REMEDY
            )
        )
    if expected := [alarm for alarm in alarms if _is_due_to_start(alarm, snapshot.starting)]:
        alarms = [alarm for alarm in alarms if alarm not in expected]
        alarms.append(Alarm("warning", ServerAlarm.STARTING, snapshot.host, "the server is starting", "wait"))
    return sorted(alarms)


def card_reports(snapshot: Snapshot) -> dict[str, CardReport]:
    """Return the alarms about each of the server's own cards, by serial, as the peers get them."""
    reports = {}
    for card in snapshot.cards:
        texts: defaultdict[str, list[str]] = defaultdict(list)
        problem = card.problem if card.problem_in == "card" else None
        for alarm in _card_alarms(replace(card, problem=problem)):
            texts[alarm.name].append(alarm.text)
        if card.problem and card.problem_in == "listing":
            texts[CardAlarm.UNKNOWN].append(card.problem)
        reports[card.serial] = CardReport(
            is_starting=problem is not None and card.serial in snapshot.starting,
            alarms={name: printable("; ".join(parts)) for name, parts in texts.items()},
        )
    return reports


def _lacks_cards(snapshot: Snapshot) -> bool:
    """Return True if the cards are the reason why nothing is cached."""
    if snapshot.are_connections_unknown:
        return bool(snapshot.cards) and all(card.problem for card in snapshot.cards)
    return not snapshot.is_serving


def _is_due_to_start(alarm: Alarm, starting: Collection[str]) -> bool:
    if alarm.name == ServerAlarm.NO_CARDS:
        return bool(starting)
    return alarm.name in (ServerAlarm.GATEWAY_DOWN, CardAlarm.SICK) and alarm.subject in starting


def _card_alarms(card: CardState) -> Iterator[Alarm]:
    if card.problem:
        remedy = _DRIVE_REMEDY if any(drive.failed for drive in card.drives) else LOG_REMEDY
        yield Alarm("warning", CardAlarm.SICK, card.serial, card.problem, remedy)
    if age := card.age:
        yield from overdue_alarms(card.serial, age)
    for drive in card.drives:
        if drive.warning:
            [alarm] = drive_alarms(card.serial, [drive.warning])
            # The drive is the subject, so that each drive has its own metric and its own log lines.
            remedy = _DROPPED_REMEDY if drive.warning.state == "unused" else alarm.remedy
            yield replace(alarm, subject=drive.path, remedy=remedy)


def _gateway_alarms(gateway: GatewayState, explained: Collection[str]) -> Iterator[Alarm]:
    """Yield the gateway's alarms, except for the cards in `explained`, which have a more specific alarm."""
    for process, reason in gateway.problems.items():
        yield Alarm("critical", ServerAlarm.GATEWAY_DOWN, process, reason, LOG_REMEDY)
    for card in gateway.cards:
        if card.serial not in explained and (fault := lasting_fault(card)):
            yield from gateway_alarms([card.serial], {card.serial: {fault: 1}})
