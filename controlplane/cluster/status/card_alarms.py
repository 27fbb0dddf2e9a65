"""The alarms that follow from the cards' records, for the cluster service and for gateways. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from controlplane.model.alarm_names import CardAlarm, ClusterAlarm
from controlplane.model.alarms import DRIVE_FAILED, LOSS, NOT_REACHED_SINCE, Alarm
from controlplane.model.card_check import CardCheck
from controlplane.model.cards import CardRecord, ClusterSnapshot, Health
from controlplane.model.nvme import MAX_CARD_LIMIT
from controlplane.model.observations import ActiveRecord, SnapshotIndex
from controlplane.model.slots import plan_slots


def card_alarms(snapshot: ClusterSnapshot, checks: Iterable[CardCheck]) -> Iterator[Alarm]:
    """Yield the alarms about cards, choosing among conflicting records exactly as a gateway does."""
    enabled = {record.host for record in snapshot.hosts if record.enabled}
    for check in checks:
        if check.host in enabled and check.state in {"mismatch", "duplicate"}:
            text = f"{check.host} {check.device}: {check.text}"
            remedy = "see clustercli cards"
            yield Alarm("critical", ClusterAlarm.IDENTITY_CONFLICT, check.xdp_serial, text, remedy)
    for problem in snapshot.problems:
        remedy = (
            "for the record of a namespace or of the generations, run clustercli namespace prune, because "
            "deleting such a record undoes clears; correct or delete any other record with etcdctl"
        )
        yield Alarm("warning", ClusterAlarm.INVALID_RECORD, "etcd", problem, remedy)
    index = SnapshotIndex(snapshot)
    health = {(record.host, record.device, record.xdp_serial): record for record in snapshot.health}
    surplus = plan_slots(snapshot.registry, snapshot.card_limit).surplus
    for entry in snapshot.registry:
        lookup = index.find(entry, ActiveRecord())
        for problem in lookup.problems:
            remedy = "list each serial on one host only"
            yield Alarm("warning", ClusterAlarm.IDENTITY_CONFLICT, entry.serial, problem, remedy)
        card = lookup.record
        if card is None or card.host not in enabled:
            remedy = f"list the card on an enabled host again, or run clustercli cards forget {entry.serial}"
            text = "no enabled host lists the card"
            yield Alarm("warning", ClusterAlarm.CARD_MISSING, entry.serial, text, remedy)
            continue
        if entry.serial in surplus:
            yield _no_slot_alarm(card, snapshot.card_limit)
        verdict = health.get((card.host, card.device, entry.serial))
        if verdict is not None and verdict.health_xdp is not Health.HEALTHY:
            name = CardAlarm(f"card-{verdict.health_xdp.name.lower()}")
            remedy = _health_remedy(card.host, verdict.reason)
            yield Alarm("warning", name, entry.serial, verdict.reason, remedy)


def _health_remedy(host: str, reason: str) -> str:
    if reason.startswith(DRIVE_FAILED):
        return f"repair or replace that drive of {host}"
    if reason.startswith(LOSS) or reason == NOT_REACHED_SINCE:
        return f"check that {host} and its link are up, and allow ICMP echo in the firewall of {host}"
    return f"run clustercli doctor on {host}"


def _no_slot_alarm(card: CardRecord, limit: int) -> Alarm:
    text = f"{card.device} of {card.host} is not used, because {limit} other cards have all the slots"
    remedy = "free a slot with clustercli cards forget SERIAL"
    if limit < MAX_CARD_LIMIT:
        remedy = f"run clustercli cards limit {MAX_CARD_LIMIT}, or {remedy}"
    return Alarm("critical", CardAlarm.WITHOUT_SLOT, card.xdp_serial, text, remedy)
