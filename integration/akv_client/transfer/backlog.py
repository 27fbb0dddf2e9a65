"""Gives a store's blocks to the gateway's memory tier, from which the gateway writes them to a card later.

No request here waits for a card to write. See docs/internals/architecture.md#the-backlog.
"""

from __future__ import annotations

import enum
import time
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from itertools import compress

from akv_client.identity.keys import part_key
from akv_client.transfer.dialogs import Dialog
from akv_client.transfer.gateway import Gateway, block_size
from akv_client.transfer.parts import Part
from akv_client.values import Status


class Verdict(enum.Enum):
    """What became of a store's blocks."""

    TAKEN = enum.auto()
    BEHIND_GAP = enum.auto()  # They were taken, but this server lacks an earlier block.
    REFUSED = enum.auto()  # The tier had no room for some of them, so the store must be written through.
    FAILED = enum.auto()  # The gateway did not reply in time, and may still read their buffers.


async def give_to_backlog(
    gateway: Gateway,
    dialog: Dialog,
    hashes: Sequence[bytes],
    parts: Mapping[bytes, Part],
    *,
    allow_gaps: bool,
) -> Verdict:
    """Send the blocks of one store. The dialog's next store must wait for the result.

    The other arguments are those of `BlockStore.store_parts`.
    """
    if not gateway.client.connected:
        return Verdict.FAILED
    anchor = _anchor(gateway, dialog, hashes)
    verdict = Verdict.TAKEN
    # A checkpoint goes last, because it is useless without the blocks before it.
    for name in sorted((name for name in parts if parts[name].blocks), key=lambda name: parts[name].trailing):
        part = parts[name]
        positions = sorted(part.blocks)
        earlier = _prefix(part, positions[0], dialog.backlog_ends.get(name))
        prefix = _keys(hashes, name, earlier)
        if allow_gaps and prefix and not part.trailing and dialog.backlog_ends.get(name) != positions[0]:
            prefix = await _on_this_server(gateway, dialog, prefix)
            verdict = verdict if len(prefix) == len(earlier) else Verdict.BEHIND_GAP
        buffers = [part.blocks[position] for position in positions]
        submit = partial(
            dialog.client.submit_put,
            _keys(hashes, name, positions),
            buffers,
            prefix,
            anchor=anchor,
            trailing=part.trailing,
            memory_only=True,
        )
        reply = await gateway.call("store", submit, miss=list[Status]())
        is_taken = bool(reply.memory_keys) and all(reply.memory_keys)
        dialog.has_backlogged |= any(reply.memory_keys)
        if not is_taken and (reply.timed_out or not gateway.client.connected or gateway.is_busy(buffers)):
            return Verdict.FAILED
        # This also applies to a refusal, or a tier without pages would get the whole prefix with each batch.
        dialog.backlog_ends[name] = positions[-1] + 1
        if not is_taken:
            return Verdict.REFUSED
        gateway.stats.record("store_bytes", sum(map(block_size, buffers)))
    return verdict


async def wait_for_backlog(gateway: Gateway, dialogs: Iterable[Dialog], deadline: float) -> bool:
    """Wait until the dialogs' blocks have left the backlog. Give up if it stalls for `io_timeout`."""
    written = None
    for dialog in (dialog for dialog in dialogs if dialog.has_backlogged):
        keys = [part_key(dialog.hashes[end - 1], name) for name, end in dialog.backlog_ends.items()]
        # The gateway answers an anchored lookup only when none of its keys is in the backlog.
        submit = partial(dialog.client.submit_exists, keys, anchor=dialog.hashes[dialog.backlog_anchored - 1])
        while keys and not (await gateway.call("store", submit, list[bool](), deadline)).card:
            before, written = written, gateway.client.stats(timeout=gateway.io_timeout).get("bytes_written")
            if written == before or time.monotonic() > deadline:
                return False
    return True


def _anchor(gateway: Gateway, dialog: Dialog, hashes: Sequence[bytes]) -> bytes:
    """Anchor the hashes that are new to a dialog, and return the anchor for its blocks.

    The reply need not be awaited, because the gateway keeps a session's requests for the backlog in order.
    """
    anchored = dialog.backlog_anchored
    if anchored < len(hashes):
        added = hashes[max(anchored - 1, 0) :]
        dialog.client.submit_anchor(added, extend=anchored > 0, memory_only=True, timeout=gateway.io_timeout)
        dialog.backlog_anchored = len(hashes)
    return dialog.hashes[dialog.backlog_anchored - 1]


def _prefix(part: Part, first: int, previous_end: int | None) -> range:
    """Return the positions that a PUT from `first` on names as its prefix.

    The gateway brings a prefix to the dialog's card, and keeps it from being evicted there. That is needed
    only once, so a PUT that continues the previous one names only the block that it depends on.
    """
    if part.trailing:
        return part.positions(first) if previous_end is None else range(0)
    return range(first - 1, first) if previous_end == first else range(first)


def _keys(hashes: Sequence[bytes], name: bytes, positions: Iterable[int]) -> list[bytes]:
    return [part_key(hashes[position], name) for position in positions]


async def _on_this_server(gateway: Gateway, dialog: Dialog, keys: list[bytes]) -> list[bytes]:
    """Return the keys that need no peer. The gateway sees no gap in such a prefix, and writes the PUT."""
    reply = await gateway.call("lookup", partial(dialog.client.submit_exists, keys), miss=list[bool]())
    return list(compress(keys, reply.own_keys or reply.value))
