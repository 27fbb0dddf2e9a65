"""Alarms of the cluster. Unlike an event, an alarm is listed only while its condition is true."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Literal

from controlplane.model.alarm_names import CardAlarm, ClusterAlarm, ServerAlarm
from controlplane.model.nvme import DriveWarning

Severity = Literal["critical", "warning"]

# The alarm of a server that is starting. It replaces the alarms about the processes that do not serve yet.
STARTING = ServerAlarm.STARTING.value
# Prefix of the health record's `reason` when a card is sick because its drive failed.
DRIVE_FAILED = "drive failed"
# Prefix of the health record's `reason` when a card is sick because its addresses do not answer pings.
LOSS = "packet loss"
NOT_REACHED_SINCE = "storage service is running, but no host has reached the card since the packet loss"
# Card faults in gateway reports. SATURATED, SLOW and CONNECTION_LIMIT are reported even while the gateway
# still uses the card.
SATURATED = "saturated"
SLOW = "slow"
AUTH_FAILED = "auth-failed"
TLS_FAILED = "tls-failed"
TLS_REMEDY = (
    "if the card's host runs an earlier release, or the card is hardware without TLS or has no secret, allow "
    "plain TCP with --allow-plain-tcp or allow_plain_tcp (docs/cluster/security.md#allow-plain-tcp); "
    "otherwise, compare the secrets, and find what alters the traffic to the card"
)
CONNECTION_LIMIT = "connection-limit"
INCOMPATIBLE_VERSION = "incompatible-version"
NO_MAX_AGE = "no-max-age"
MAX_AGE_REMEDY = (
    "the card would keep blocks for longer than the gateway's maximum age; restart the card's server with "
    "the same --max-age, and with --discard-blocks if it asks for that. Hardware cards enforce no limit"
)
# Duration of the alarm for a rejected identity. The duration is twice an agent's longest retry interval, so
# that repeated rejections produce one continuous alarm.
REJECTION_SECONDS = 60.0
MAX_REJECTIONS = 32
_DRIVE_REMEDY = "check that drive, and replace it if the fault lasts (docs/guide/storage.md)"
_FULL_REMEDY = (
    "the card serves its blocks, but stores none until there is space; free space on the volume, raise the "
    "quota, or restart with a lower --capacity, which empties the card"
)


@dataclass(frozen=True, slots=True, order=True)
class Alarm:
    """One alarm. Critical alarms sort first.

    `name` is a member of an enum in `alarm_names`, or a name that a host of another release has reported.
    """

    severity: Severity
    name: str
    subject: str
    text: str
    remedy: str


def drive_alarms(serial: str, warnings: Iterable[DriveWarning]) -> Iterator[Alarm]:
    """Yield the alarm `drive-full`, `drive-slow` or `drive-unused` for each of a card's drive warnings."""
    for warning in warnings:
        text = f"{warning.drive}: {warning.reason}"
        remedy = _FULL_REMEDY if warning.full else _DRIVE_REMEDY
        yield Alarm("warning", CardAlarm(f"drive-{warning.state}"), serial, text, remedy)


def change_alarm(host: str, token: str, kept: str = "the blocks that its log names") -> Alarm:
    """Return the alarm of a host that has started without a change, which would have discarded `kept`."""
    text = f"the server has started without a change that would discard {kept}"
    remedy = f"to make the change, restart with --discard-blocks {token}; to keep the blocks, undo it"
    return Alarm("warning", ServerAlarm.CHANGE_UNCONFIRMED, host, text, remedy)


class RejectedIdentities:
    """Alarms about callers that claimed a name or address already in use. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._latest: dict[str, tuple[float, Alarm]] = {}

    def record(self, subject: str, text: str, remedy: str, now: float) -> None:
        """Record the latest rejection of `subject`. Only the newest `MAX_REJECTIONS` subjects are kept."""
        self._latest.pop(subject, None)
        self._latest[subject] = now, Alarm("critical", ClusterAlarm.IDENTITY_CONFLICT, subject, text, remedy)
        if len(self._latest) > MAX_REJECTIONS:
            del self._latest[next(iter(self._latest))]

    def alarms(self, now: float) -> list[Alarm]:
        """Return an alarm for each subject that was rejected within REJECTION_SECONDS."""
        return [alarm for at, alarm in self._latest.values() if now - at < REJECTION_SECONDS]
