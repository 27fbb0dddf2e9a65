"""Combines what a card and its supervisor know about each drive."""

from __future__ import annotations

import re
from dataclasses import dataclass

from akvcli.server.card import Card
from controlplane.base.card_cli import ListedCard

# One "PATH: REASON" of those that a card's `drive_error` joins with semicolons.
_FAILURE = re.compile(r"(/.*?): (.*?)(?:; (?=/)|$)")


@dataclass(frozen=True, slots=True)
class DriveState:
    """One drive of a card.

    Attributes:
        name: Its path now, or its remembered name while it is absent.
        failure: Why the card cannot serve because of it.
        warning: Why the card does not use it, or may soon drop it.
        bytes_written: Since the card started. None unless a serving card uses it.
    """

    name: str
    failure: str | None
    warning: str | None
    bytes_written: int | None

    @property
    def text(self) -> str:
        """The state in a few words."""
        return self.failure or self.warning or ("idle" if self.bytes_written is None else "in use")


async def drive_states(card: Card, listed: ListedCard | None) -> list[DriveState]:
    """Return the state of each of a card's drives, given its record."""
    stats = await card.stats()
    written = {drive["path"]: drive["bytes_written"] for drive in stats["drives"]} if stats else {}
    error = card.without_aliases(listed.drive_error or "") if listed else ""
    failures = dict(_FAILURE.findall(error))
    warnings = {
        card.without_aliases(warning.drive): card.without_aliases(warning.reason)
        for warning in (listed.drive_warnings if listed else ())
    }
    states = []
    for name in map(str, [*card.location.needed, *card.location.dropped]):
        states.append(DriveState(name, failures.get(name), warnings.get(name), written.get(name)))
    # The card knows only that these are absent, and its supervisor knows why.
    for drive, problem in card.location.absent.items():
        reason = problem.removeprefix(str(drive.path)).lstrip(": ")
        if stats:
            states.append(DriveState(drive.name, None, f"{reason} (as of the card's last start)", None))
        else:
            states.append(DriveState(drive.name, reason, None, None))
    return states
