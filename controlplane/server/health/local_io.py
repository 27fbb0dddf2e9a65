"""The checks for local reads and writes, in which large values bypass TCP.

See docs/internals/architecture.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from akv.v1.dataplane_pb2 import CardStatus
from controlplane.base.units import format_bytes
from controlplane.gateway.throughput import LOCAL_WORKER_RATE, MIN_LOCAL_READ_BYTES, WORKER_RATE
from controlplane.health.findings import Finding, ok, warning

_READS, _WRITES = "local-reads", "local-writes"
_ON = "on"
# The states of local reads in which the gateway has the card's socket, which is all that local writes need.
_WRITABLE = (_ON, "no-locks", "stuck")
# The cause for each state in which local reads cannot work.
EXPECTED_STATES = {
    "remote": "the card is on another host, or in another network namespace",
    "unsupported": "it is a hardware card, or keeps its blocks in memory",
}
# The cause and the fix for each state in which local reads are unexpectedly off.
PROBLEM_STATES = {
    "buffered": (
        "the card does not use direct I/O",
        "name a device, or a directory on a file system with O_DIRECT, such as ext4 or XFS",
    ),
    "no-locks": (
        "the card's volume refuses byte-range locks",
        "mount the volume with local locks, or use a local drive (docs/guide/storage.md)",
    ),
    "refused": (
        "the card did not pass its drives, or the gateway could not use them",
        "give the card a secret or run it as the gateway's user, and check the limits on files and threads",
    ),
    "stuck": (
        "a drive has not finished the reads of an earlier connection",
        "look for a hung drive in `dmesg`, and reset or replace it",
    ),
}
_UNKNOWN_FIX = "see docs/reference/alarms.md#states-of-local-reads"


@dataclass(frozen=True, slots=True)
class _Gets:
    """Counts of GETs while local reads were on: read locally, skipped (by reason), or failed locally."""

    local: int
    small: int
    unaligned: int
    other: int
    failed: int

    @classmethod
    def of(cls, cards: Sequence[CardStatus]) -> _Gets:
        def total(name: str) -> int:
            return sum(card.metrics.get(f"local_{name}_total", 0) for card in cards)

        return cls(
            total("gets"),
            total("skipped_small"),
            total("skipped_unaligned"),
            total("skipped_other"),
            total("read_errors"),
        )

    @property
    def large(self) -> int:
        return self.local + self.unaligned + self.other + self.failed

    @property
    def total(self) -> int:
        return self.small + self.large


def check_local_reads(cards: Sequence[CardStatus]) -> list[Finding]:
    """Return one finding per local-read state among the cards. Cards that have not connected are omitted."""
    return _check_each_state(cards, _check_reads)


def check_local_writes(cards: Sequence[CardStatus]) -> list[Finding]:
    """Like `check_local_reads`, which also reports the fix if local writes are unexpectedly off."""
    return _check_each_state(cards, _check_writes)


def worker_rate(cards: Sequence[CardStatus]) -> float:
    """Return the expected read throughput of one gateway worker, in bytes per second.

    The rate of local reads applies if they are on for every card and handle at least half of the GETs.
    """
    gets = _Gets.of(cards)
    all_on = {card.local_reads for card in cards} == {_ON}
    mostly_local = gets.local >= gets.total / 2
    return LOCAL_WORKER_RATE if all_on and mostly_local else WORKER_RATE


def _check_each_state(
    cards: Sequence[CardStatus], check: Callable[[str, Sequence[CardStatus]], Finding]
) -> list[Finding]:
    by_state: defaultdict[str, list[CardStatus]] = defaultdict(list)
    for card in cards:
        if card.local_reads:
            by_state[card.local_reads].append(card)
    findings = []
    for state, group in by_state.items():
        finding = check(state, group)
        if len(group) < len(cards):
            finding = replace(finding, text=f"{', '.join(card.serial for card in group)}: {finding.text}")
        findings.append(finding)
    return findings


def _check_writes(state: str, cards: Sequence[CardStatus]) -> Finding:
    if state not in _WRITABLE:
        return ok(_WRITES, "off, for the same reason as local reads")
    written = sum(card.metrics.get("written_bytes_total", 0) for card in cards)
    local = sum(card.metrics.get("local_written_bytes_total", 0) for card in cards)
    if not written:
        return ok(_WRITES, "on")
    text = f"on, for {format_bytes(local)} of {format_bytes(written)}"
    if local >= written / 2:
        return ok(_WRITES, text)
    minimum = format_bytes(MIN_LOCAL_READ_BYTES)
    causes = f"were below {minimum}, encrypted or not in shared memory, or exceeded a limit"
    return ok(_WRITES, f"{text}; the other values {causes}")


def _check_reads(state: str, cards: Sequence[CardStatus]) -> Finding:
    if state == _ON:
        return _check_use(_Gets.of(cards))
    if state in EXPECTED_STATES:
        return ok(_READS, f"off, because {EXPECTED_STATES[state]}")
    cause, fix = PROBLEM_STATES.get(state, (f"its state is {state}", _UNKNOWN_FIX))
    return warning(_READS, f"off, so restores need more CPU: {cause}", fix)


def _check_use(gets: _Gets) -> Finding:
    if not gets.total:
        return ok(_READS, "on")
    text = f"on, for {gets.local:,} of {gets.total:,} GETs"
    if gets.failed > gets.large / 10:
        fix = "check the drives in `dmesg`, and the gateway's limit on threads"
        return warning(_READS, f"{text}; {gets.failed:,} failed, and were repeated through the card", fix)
    if gets.unaligned > gets.large / 2:
        fix = "let the client's buffers start at multiples of 4,096 bytes"
        return warning(_READS, f"{text}; most large values have unaligned buffers", fix)
    if gets.small > gets.total / 2:
        minimum = format_bytes(MIN_LOCAL_READ_BYTES)
        return ok(_READS, f"{text}; most values are below {minimum}, and are read through the card")
    if gets.other > gets.large / 2:
        causes = "were not in shared memory, exceeded a limit, or followed an I/O error"
        return ok(_READS, f"{text}; most {causes}")
    return ok(_READS, text)
