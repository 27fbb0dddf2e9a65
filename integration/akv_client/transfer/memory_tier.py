"""Gives the gateway's memory tier the blocks that a store did not write.

See docs/internals/architecture.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from itertools import groupby

from akv_client.identity.keys import part_key
from akv_client.transfer.gateway import Gateway
from akv_client.transfer.parts import Part
from akv_client.values import Status


async def keep_in_memory(
    gateway: Gateway,
    hashes: Sequence[bytes],
    name: bytes,
    part: Part,
    positions: Iterable[int],
    *,
    write_later: bool,
) -> None:
    """Send blocks to the memory tier, without waiting for a card. The gateway skips those that the tier has.

    Args:
        gateway: The connection to the gateway.
        hashes: The prompt's block hashes, up to the last block to store.
        name: The name of `part`.
        part: The owner of the blocks' buffers.
        positions: The blocks to send.
        write_later: The card lacks the blocks, so the gateway should store them when the card has time.
    """
    # A busy buffer belongs to a write that timed out, from which the gateway has already copied the block.
    free = [position for position in sorted(positions) if not gateway.is_busy([part.blocks[position]])]
    for run in _consecutive_runs(free):
        parent = part.parent(run[0])
        submit = partial(
            gateway.client.submit_put,
            [part_key(hashes[position], name) for position in run],
            [part.blocks[position] for position in run],
            [part_key(hashes[parent], name)] if parent >= 0 else [],
            anchor=hashes[-1] if write_later else None,
            trailing=part.trailing,
            memory_only=True,
        )
        await gateway.call("store", submit, miss=list[Status]())


def _consecutive_runs(positions: Sequence[int]) -> list[list[int]]:
    runs = groupby(enumerate(positions), key=lambda item: item[1] - item[0])
    return [[position for _, position in run] for _, run in runs]
