"""`--discard-blocks`: what a change would discard, and the token that confirms exactly that change."""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from controlplane.base.units import format_bytes
from controlplane.server.drives.inspection import Usage, count_blocks
from controlplane.server.drives.losses import Loss
from controlplane.server.errors import ServerError


@dataclass(frozen=True, slots=True)
class Change:
    """A change that would discard blocks.

    Attributes:
        loss: What the change would discard, and why.
        token: The value of `--discard-blocks` that confirms this change, and no other.
        has_other_token: The user has passed `--discard-blocks`, but with another value.
    """

    loss: str
    token: str
    has_other_token: bool = False

    @property
    def option(self) -> str:
        return f"--discard-blocks {self.token}"

    @property
    def advice(self) -> str:
        if self.has_other_token:
            return f"The given token does not match this change. To confirm it, use {self.option}"
        return f"To confirm this change, add {self.option}"


class UnconfirmedChangeError(Exception):
    """The options would discard blocks. Nothing has been changed."""

    def __init__(self, change: Change) -> None:
        super().__init__(
            f"nothing was changed, because that would discard {change.loss}. To keep them, use the previous "
            f"options. {change.advice}"
        )
        self.change = change


def token_of(facts: Iterable[object]) -> str:
    """Return the token of the change that `facts` identify, in any order."""
    return hashlib.sha256(os.fsencode("\n".join(sorted(map(str, facts))))).hexdigest()[:8]


def unconfirmed_change(losses: Sequence[Loss], request: Iterable[object]) -> tuple[Change | None, list[Loss]]:
    """Count the blocks of `losses`, and return their `Change` and the losses of the cards that are not empty.

    The token depends on `request` and on the cards' format numbers. A card gets a new number when it starts
    empty, so a token works only once. The token stays valid while the number of blocks changes.
    """
    counted = [(loss, asyncio.run(_usage(loss))) for loss in losses]
    counted = [(loss, usage) for loss, usage in counted if usage is None or usage.values]
    if not counted:
        return None, []
    cards = ((loss.card.label.serial, loss.card.label.format_number, loss.reason) for loss, _ in counted)
    text = ", and ".join(_describe(loss, usage) for loss, usage in counted)
    return Change(text, token_of([*cards, *request])), [loss for loss, _ in counted]


async def _usage(loss: Loss) -> Usage | None:
    """Return None if the card cannot be read, and so may be full."""
    if loss.card.is_whole and not loss.card.label.other_format:
        with suppress(ServerError, OSError):
            return await count_blocks(list(loss.card.found.values()))
    return None


def _describe(loss: Loss, usage: Usage | None) -> str:
    card = loss.card
    paths = ", ".join(map(str, (*card.found.values(), *card.awaited.values())))
    if usage is None:
        amount = f"all blocks (up to {format_bytes(card.label.capacity * card.label.width)})"
    else:
        amount = f"{usage.values:,} block{'' if usage.values == 1 else 's'} ({format_bytes(usage.bytes)})"
    return f"{amount} on {paths} ({loss.reason})"
