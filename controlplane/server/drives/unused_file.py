"""Tells the user about a default file that named drives have replaced."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from pathlib import Path

from controlplane.base.units import format_bytes
from controlplane.server.drives.plan import CARD_FILE, CardSpec


def describe_unused_file(state: Path, cards: Sequence[CardSpec]) -> str | None:
    """Return a note if the directory `state` has a default file that is in none of `cards`."""
    file = state / CARD_FILE
    used = {str(drive.path) for card in cards for drive in card.drives}
    if not os.path.isfile(file) or os.path.realpath(file) in used:
        return None
    return (
        f"{file} holds an earlier cache, which this server does not use. To return to its blocks, name it as "
        f"the drive. To free its {format_bytes(os.path.getsize(file))}: rm {shlex.quote(str(file))}"
    )
