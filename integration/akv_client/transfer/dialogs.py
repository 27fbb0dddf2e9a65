"""Keeps each dialog on one card, and determines which blocks of a store are missing from that card."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import compress, islice

from akv_client.client import Client
from akv_client.identity.keys import part_key
from akv_client.transfer.gateway import Gateway, client_of
from akv_client.transfer.parts import Part

# A `Dialog` expires after this time, so that its next store looks up the whole prefix again and passes it to
# the gateway. The time must be shorter than the interval at which the gateway refreshes a prefix to prevent
# its eviction. See docs/internals/architecture.md#eviction.
_RECHECK_SECONDS = 60.0
_MAX_DIALOGS = 1024


def is_prefix(hashes: Sequence[bytes], of: Sequence[bytes]) -> bool:
    """Return True if `of` begins with `hashes`, which must not be empty.

    Comparing the last hash is enough, because each hash covers all earlier blocks.
    """
    return len(hashes) <= len(of) and of[len(hashes) - 1] == hashes[-1]


@dataclass(eq=False)
class Dialog:
    """A prompt whose blocks this process has recently stored. Times are `time.monotonic()` values.

    Attributes:
        hashes: The block hashes of the longest version of the prompt so far.
        client: The client for the blocks of `tenant`.
        anchored: The number of leading hashes that are anchored on `card`. See `Client.anchor`.
        stored_until: By part name, the last position of the prefix that is on `card`. Parts with
            `Part.trailing` have no entry.
        hole: A position that could not be stored. Stores of later positions are dropped until `hole_expiry`.
        backlog_anchored: Like `anchored`, for the anchors that were sent to the gateway's backlog.
        backlog_ends: By part name, the position after the last block that was offered to the backlog.
        has_backlogged: The backlog has taken blocks. It takes none of a tenant that the gateway refuses.
    """

    hashes: Sequence[bytes]
    created: float
    tenant: str | None
    client: Client
    card: int = 0
    anchored: int = 0
    stored_until: dict[bytes, int] = field(default_factory=dict)
    hole: int = 0
    hole_expiry: float = -math.inf
    backlog_anchored: int = 0
    backlog_ends: dict[bytes, int] = field(default_factory=dict)
    has_backlogged: bool = False


@dataclass(frozen=True)
class Placement:
    """A store's card, and the positions of each part that are known to be stored.

    Attributes:
        stored: The positions that need not be written.
        is_local: The gateway has searched only its own server's cards.
        elsewhere: Positions that `Dialogs.find_elsewhere` found on other servers or in the memory tier.
    """

    card: int
    stored: dict[bytes, set[int]]
    is_local: bool
    elsewhere: dict[bytes, set[int]] = field(default_factory=dict)

    def holes(self, parts: Mapping[bytes, Part]) -> dict[bytes, int]:
        """Return the `Part.first_hole` of each part that has a hole."""
        readable = {name: self.stored[name].union(self.elsewhere.get(name, ())) for name in parts}
        holes = {name: part.first_hole(readable[name]) for name, part in parts.items()}
        return {name: hole for name, hole in holes.items() if hole is not None}


class Dialogs:
    """Recent dialogs and their cards. Only tasks of the `TaskLoop` may use this class.

    A dialog's first store checks its whole prefix, and later ones check only the new blocks.
    """

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._recent: deque[Dialog] = deque(maxlen=_MAX_DIALOGS)

    def __iter__(self) -> Iterator[Dialog]:
        return iter(self._recent)

    def find(self, hashes: Sequence[bytes], tenant: str | None) -> Dialog:
        """Return the tenant's dialog that `hashes` extends or is a prefix of, or else create a dialog."""
        now = time.monotonic()
        while self._recent and now - self._recent[0].created > _RECHECK_SECONDS:
            self._recent.popleft()
        for dialog in reversed(self._recent):
            if dialog.hashes[0] != hashes[0]:  # This check rules out most dialogs without a call.
                continue
            # As in `is_prefix`, whose calls would be slow for many dialogs with one system prompt.
            last = min(len(dialog.hashes), len(hashes)) - 1
            # The same prompt has another tenant once its salt has been added to the list of tenants.
            if dialog.hashes[last] == hashes[last] and dialog.tenant == tenant:
                dialog.hashes = max(hashes, dialog.hashes, key=len)
                return dialog
        self._recent.append(Dialog(hashes, now, tenant, client_of(self._gateway.client, tenant)))
        return self._recent[-1]

    def forget(self) -> None:
        """Discard all dialogs, so that later stores check their whole prefix. Use if blocks are lost."""
        self._recent.clear()

    async def place(
        self, dialog: Dialog, hashes: Sequence[bytes], parts: Mapping[bytes, Part]
    ) -> Placement | None:
        """Assign a prompt to a card with `Client.anchor`, and look up which of its values that card has.

        Args:
            dialog: The result of `find` for `hashes`. Its `card` and `anchored` are updated.
            hashes: The prompt's block hashes, from its start to the last block to store.
            parts: The writer's parts by name. Their blocks, and the earlier blocks that those depend on, are
                looked up.

        Returns:
            The card and the stored positions, or None if the gateway did not assign a card.
        """
        anchored = min(dialog.anchored, len(hashes))
        if anchored and (placement := await self._check_new_blocks(dialog, hashes, parts, anchored)):
            if anchored < len(hashes) and not await self._anchor(dialog, hashes[anchored - 1 :], extend=True):
                return None
            dialog.anchored = max(dialog.anchored, len(hashes))
            return placement

        if not await self._anchor(dialog, hashes, extend=False):
            return None
        # This lookup also makes the gateway copy blocks that it finds on other cards to the anchor's card.
        wanted = {name: {*part.positions(len(hashes)), *part.blocks} for name, part in parts.items()}
        placement = await self._look_up(dialog, hashes, wanted, anchor=hashes[-1])
        if not placement.card:
            return None
        dialog.card = placement.card
        dialog.anchored = len(hashes)
        dialog.stored_until.clear()
        return placement

    async def find_elsewhere(
        self, dialog: Dialog, hashes: Sequence[bytes], parts: Mapping[bytes, Part], placement: Placement
    ) -> None:
        """Search other servers and the memory tier for a placement's holes, and update its `elsewhere`.

        New blocks can then be stored although their prefix has not reached the card, or has left it.
        """
        has_other_sources = placement.is_local or self._gateway.client.has_memory_tier
        holes = placement.holes(parts) if has_other_sources else {}
        if not holes:
            return
        keys = [part_key(hashes[position], name) for name, position in holes.items()]
        submit = partial(dialog.client.submit_exists, keys)
        reply = await self._gateway.call("lookup", submit, miss=[False] * len(keys))
        for name in compress(holes, reply.value):
            placement.elsewhere[name] = {holes[name]}

    def record(self, dialog: Dialog, parts: Mapping[bytes, Part], placement: Placement) -> None:
        """Advance `dialog.stored_until` over the positions that `placement` lists as stored."""
        for name, part in parts.items():
            position = dialog.stored_until.get(name, -1) + 1
            while not part.trailing and position in placement.stored[name]:
                dialog.stored_until[name] = position
                position += 1

    async def _check_new_blocks(
        self, dialog: Dialog, hashes: Sequence[bytes], parts: Mapping[bytes, Part], anchored: int
    ) -> Placement | None:
        """Look up the blocks after the known prefix. Return None if the dialog changed cards or lost blocks.

        Cards evict a chain from its end. So if the last block of the known prefix is still stored, the
        earlier blocks need no lookup.
        """
        wanted = {name: set(part.blocks) for name, part in parts.items()}
        known: dict[bytes, range] = {}
        for name, part in parts.items():
            if part.blocks and not part.trailing:
                positions = part.positions(max(part.blocks) + 1)
                count = dialog.stored_until.get(name, -1) + 1
                known[name] = positions[:count]
                wanted[name] = {position for position in part.blocks if position not in known[name]}
                wanted[name].update(known[name][-1:], positions[count:])

        placement = await self._look_up(dialog, hashes, wanted, anchor=hashes[anchored - 1])
        if placement.card != dialog.card:
            return None
        for name, positions in known.items():
            if not placement.stored[name].issuperset(positions[-1:]):
                return None
            needed = {*parts[name].blocks, *map(parts[name].parent, parts[name].blocks)}
            placement.stored[name].update(position for position in needed if position in positions)
        return placement

    async def _anchor(self, dialog: Dialog, hashes: Sequence[bytes], *, extend: bool) -> bool:
        submit = partial(dialog.client.submit_anchor, hashes, extend=extend)
        return (await self._gateway.call("store", submit, miss=False)).value

    async def _look_up(
        self, dialog: Dialog, hashes: Sequence[bytes], wanted: Mapping[bytes, set[int]], anchor: bytes
    ) -> Placement:
        ordered = {name: sorted(positions) for name, positions in wanted.items()}
        keys = [part_key(hashes[position], name) for name in ordered for position in ordered[name]]
        submit = partial(dialog.client.submit_exists, keys, anchor=anchor)
        reply = await self._gateway.call("lookup", submit, miss=[False] * len(keys))
        found = iter(reply.value)
        stored = {name: set(compress(ordered[name], islice(found, len(ordered[name])))) for name in ordered}
        return Placement(reply.card, stored, is_local=bool(reply.own_card))
