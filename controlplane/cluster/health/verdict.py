"""Decide whether a card is healthy, sick or unknown. Pure functions.

A card is sick only if its exporter reports that it is down or that its drive has failed, or if packet loss is
confirmed. Missing or ambiguous metrics mean unknown.

A host that reports packet loss may itself be isolated. Loss is therefore confirmed only if at least two hosts
can reach none of the card's addresses, each of those hosts reaches some other host, and no host reaches the
card.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from controlplane.cluster.monitoring.metric_sources import HostSample, PathLoss
from controlplane.model.alarms import DRIVE_FAILED, LOSS, NOT_REACHED_SINCE
from controlplane.model.cards import CardRecord, Health, HealthRecord

# A path is down at LOST_PERCENT packet loss or more, and up below REACHED_PERCENT.
LOST_PERCENT, REACHED_PERCENT = 50.0, 25.0
# Hosts that must agree to confirm loss.
CONFIRMING_HOSTS = 2


@dataclass(frozen=True, slots=True)
class LossFinding:
    """Reachability of one card from the other hosts.

    Attributes:
        reporting_loss: Hosts that cannot reach the card but can reach another host.
        isolated: Hosts that can reach neither the card nor another host.
        reaching: Hosts that can reach the card.
        confirmed: The loss is sufficient to mark the card sick.
    """

    reporting_loss: tuple[str, ...] = ()
    isolated: tuple[str, ...] = ()
    reaching: tuple[str, ...] = ()
    confirmed: bool = False

    @property
    def note(self) -> str | None:
        """Description of unconfirmed packet loss, or None if there is none."""
        reporters = self.reporting_loss + self.isolated
        if self.confirmed or not reporters:
            return None
        if self.reaching:
            reason = f"{', '.join(self.reaching)} {_verb(self.reaching, 'reaches', 'reach')} it"
        elif len(self.reporting_loss) < len(reporters):
            reason = f"{', '.join(self.isolated)} {_verb(self.isolated, 'reaches', 'reach')} no other host"
        else:
            reason = "one host alone is not enough"
        return f"ICMP packet loss reported by {', '.join(sorted(reporters))} is unconfirmed: {reason}"


def _verb(hosts: Sequence[str], one: str, many: str) -> str:
    return one if len(hosts) == 1 else many


def find_loss(card: CardRecord, losses: Iterable[PathLoss]) -> LossFinding:
    """Classify the other hosts by their packet loss to the card's addresses."""
    addresses = {path.traddr for path in card.paths}
    to_card: dict[str, dict[str, float]] = {}
    reaches_others: set[str] = set()
    for loss in losses:
        if loss.source in {card.host, loss.destination}:
            continue
        if loss.address in addresses:
            loss_by_address = to_card.setdefault(loss.source, {})
            loss_by_address[loss.address] = max(loss.percent, loss_by_address.get(loss.address, 0.0))
        elif loss.destination != card.host and loss.percent < REACHED_PERCENT:
            reaches_others.add(loss.source)
    lost = [source for source, loss_by_address in to_card.items() if _all_lost(loss_by_address, addresses)]
    reporting_loss = tuple(sorted(source for source in lost if source in reaches_others))
    isolated = tuple(sorted(source for source in lost if source not in reaches_others))
    reaching = tuple(
        sorted(s for s, loss_by_address in to_card.items() if min(loss_by_address.values()) < REACHED_PERCENT)
    )
    return LossFinding(
        reporting_loss, isolated, reaching, len(reporting_loss) >= CONFIRMING_HOSTS and not reaching
    )


def _all_lost(loss_by_address: dict[str, float], addresses: set[str]) -> bool:
    """Return True if every address is measured and down. An unmeasured path may still work."""
    return loss_by_address.keys() == addresses and min(loss_by_address.values()) >= LOST_PERCENT


NO_FINDING = LossFinding()


@dataclass(frozen=True, slots=True)
class Verdict:
    """A card's health and the reason. `cause` groups reasons that differ only in detail."""

    health: Health
    reason: str
    cause: str = ""

    @property
    def kind(self) -> str:
        """Key for comparing verdicts by cause."""
        return self.cause or self.reason


def evaluate_health(card: CardRecord, sample: HostSample, loss: LossFinding = NO_FINDING) -> Verdict:
    """Return the undamped verdict for one card.

    Args:
        card: The card's record.
        sample: Metrics from the exporter on the card's host.
        loss: Result of `find_loss` for the card.
    """
    status = _service_verdict(card, sample)
    if status.health is not Health.SICK and loss.confirmed:
        hosts = ", ".join(loss.reporting_loss)
        reason = f"{LOSS}: {hosts} cannot reach its data addresses with ICMP ping but can reach other hosts"
        return Verdict(Health.SICK, reason, LOSS)
    return status


def _service_verdict(card: CardRecord, sample: HostSample) -> Verdict:
    if sample.error:
        return Verdict(Health.UNKNOWN, sample.error)
    value = sample.status.get(card.xdp_serial)
    if value is None:
        return Verdict(Health.UNKNOWN, f"the exporter of {card.host} has no xdp_service_status for it")
    if value in {0, 1} and (drive_error := sample.drive_errors.get(card.xdp_serial)) is not None:
        return Verdict(Health.SICK, f"{DRIVE_FAILED}: {drive_error}")
    if value == 1:
        return Verdict(Health.HEALTHY, "storage service is running")
    if value == 0:
        return Verdict(Health.SICK, "storage service is down (xdp_service_status 0)")
    return Verdict(Health.UNKNOWN, f"xdp_service_status is {value:g}, neither 0 nor 1")


def require_reachable_after_loss(
    verdict: Verdict, last_known: Verdict | None, loss: LossFinding, measured: bool
) -> Verdict:
    """Downgrade healthy to unknown until a card that was sick from packet loss is reached again.

    Otherwise a card would recover merely because the ping metrics disappeared. The rule applies only if
    `measured`, meaning that some other host is expected to run a ping exporter.
    """
    lost_before = last_known is not None and last_known.health is Health.SICK and last_known.cause == LOSS
    if verdict.health is not Health.HEALTHY or not lost_before or loss.reaching or not measured:
        return verdict
    return Verdict(Health.UNKNOWN, NOT_REACHED_SINCE)


def stored_verdict(card: CardRecord, record: HealthRecord | None) -> Verdict | None:
    """Return the verdict in a health record, or None if there is no record for this serial."""
    if record is None or record.xdp_serial != card.xdp_serial:
        return None
    cause = LOSS if record.reason.startswith(f"{LOSS}:") else ""
    return Verdict(record.health_xdp, record.reason, cause)


def last_known_verdict(card: CardRecord, record: HealthRecord | None) -> Verdict | None:
    """Return the record's last verdict other than unknown, if any."""
    stored = stored_verdict(card, record)
    if record is None or stored is None or stored.health is not Health.UNKNOWN:
        return stored
    if record.last_known is Health.UNKNOWN:
        return None
    return Verdict(record.last_known, record.reason, LOSS if record.reason == NOT_REACHED_SINCE else "")


def next_record(
    card: CardRecord, verdict: Verdict, previous: HealthRecord | None, now: float, warming_up: bool
) -> HealthRecord | None:
    """Build the health record for a verdict.

    Args:
        card: The card's record.
        verdict: The damped verdict.
        previous: The device's stored record. It is ignored if it has another serial.
        now: Unix seconds. Becomes `since` if the health changes.
        warming_up: Write only healthy verdicts.

    Returns:
        The record to write, or None to keep the stored one.
    """
    if warming_up and verdict.health is not Health.HEALTHY:
        return None
    current = previous if previous is not None and previous.xdp_serial == card.xdp_serial else None
    if current is not None and current.health_xdp is verdict.health and current.reason == verdict.reason:
        return None
    same_health = current is not None and current.health_xdp is verdict.health
    last_known = verdict.health
    if last_known is Health.UNKNOWN and current is not None:
        last_known = current.last_known
    return HealthRecord(
        host=card.host,
        device=card.device,
        xdp_serial=card.xdp_serial,
        health_xdp=verdict.health,
        last_known=last_known,
        since=current.since if current is not None and same_health else now,
        reason=verdict.reason,
    )
