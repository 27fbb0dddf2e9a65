"""Verifies the serial from the card CLI against the card's own NVMe Identify data.

Gateways connect by serial, and a registered serial holds a slot until an operator removes it. Hosts therefore
verify new and changed cards before registering them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from controlplane.model.cards import CardRecord
from controlplane.model.nvme import CardPath

CheckState = Literal["checked", "unchecked", "mismatch", "duplicate"]
# Prefix of a check's text if a verified card has stopped answering at all of its addresses.
NO_ANSWER = "the card has stopped answering its host"


@dataclass(frozen=True, slots=True)
class IdentifyResult:
    """Identify data from one address, and the error if the latest command failed."""

    serial: str = ""
    multi_controller: bool = False
    namespaces: tuple[str, ...] = ()
    error: str = ""


@dataclass(frozen=True, slots=True)
class CardCheck:
    """Operator-facing result of a serial check. `text` gives the cause and the fix."""

    host: str
    device: str
    xdp_serial: str
    nqn: str
    state: CheckState
    text: str = ""


@dataclass(frozen=True, slots=True)
class SerialVerdict:
    """A check result and the paths that gateways may use."""

    check: CardCheck
    usable: tuple[CardPath, ...]


def verify_serial(record: CardRecord, results: Mapping[CardPath, IdentifyResult]) -> SerialVerdict:
    """Compare a card's serial with the Identify results that have arrived so far.

    If any path reports a different serial, only the paths that confirmed the expected serial remain usable.

    Args:
        record: The card as the card CLI listed it.
        results: Identify results by path. A missing or failed result is neither a match nor a mismatch.
    """
    other = {path: result for path, result in results.items() if result.serial not in {"", record.xdp_serial}}
    usable = tuple(path for path in record.paths if path not in other)
    if other:
        confirmed = tuple(path for path in usable if path in results and results[path].serial)
        return SerialVerdict(
            _check(record, "mismatch", _mismatch_message(record, other, confirmed)), confirmed
        )
    if any(result.serial for result in results.values()):
        if all(result.error for result in results.values()):
            text = f"{NO_ANSWER}: {results[min(results)].error}"
            return SerialVerdict(_check(record, "unchecked", text), usable)
        return SerialVerdict(_check(record, "checked", ""), usable)
    return SerialVerdict(_check(record, "unchecked", _unchecked_message(record, results)), usable)


def find_serial_conflict(
    record: CardRecord, own: IdentifyResult | None, other: CardRecord, theirs: IdentifyResult | None
) -> str | None:
    """Check if two records with the same serial and NQN are different cards.

    `own` and `theirs` are the Identify results for `record` and `other`. The records describe the same card
    if both results show a multi-controller subsystem (CMIC) with equal NVMe namespaces. A missing or failed
    result is not a conflict, because a single card may have moved from one location to the other.

    Returns:
        A message if the records are provably different cards, otherwise None.
    """
    if own is None or theirs is None or not own.serial or own.serial != theirs.serial:
        return None
    if own.multi_controller and theirs.multi_controller and own.namespaces == theirs.namespaces:
        return None
    return (
        f"serial {record.xdp_serial} is also that of {other.host} {other.device}, which is another card: "
        "give each card a unique serial; gateways use the card that was listed first"
    )


def _check(record: CardRecord, state: CheckState, text: str) -> CardCheck:
    return CardCheck(record.host, record.device, record.xdp_serial, record.nqn, state, text)


def _mismatch_message(
    record: CardRecord, other: Mapping[CardPath, IdentifyResult], confirmed: tuple[CardPath, ...]
) -> str:
    path, result = min(other.items())
    address = f"{path.transport}:{path.traddr}:{path.trsvcid}"
    message = (
        f"the card CLI says serial {record.xdp_serial}, "
        f"the NVMe-oF subsystem at {address} says {result.serial}"
    )
    if confirmed:
        return f"{message}; that address is not used: correct the card's addresses"
    return (
        f"{message}; the card is not used: set AWC_XDP_SERIALS={record.device}:{result.serial} in "
        "/etc/adp/awide-cluster/adpcli_compat.env and restart awide-cluster"
    )


def _unchecked_message(record: CardRecord, results: Mapping[CardPath, IdentifyResult]) -> str:
    if record.state != "running":
        return "serial not verified: the card is not running"
    errors = [result.error for _, result in sorted(results.items()) if result.error]
    if not record.paths:
        return "serial not verified: the card has no address"
    return f"serial not verified: {errors[0]}" if errors else "serial check in progress"
