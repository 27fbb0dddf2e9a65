"""Maps the pages of SGLang's host pools to values in akv."""

from __future__ import annotations

from typing import Any

import torch
from sglang.srt.mem_cache.memory_pool_host import LogicalHostPool
from sglang.srt.mem_cache.pool_host import HostKVCache

from akv_client.client import Client
from akv_client.identity.keys import fingerprint
from akv_client.transfer.gateway import Block, memory_at

# A page may consist of several non-adjacent pieces of memory. A card command takes one buffer, so a zero-copy
# transfer needs one key per piece. A page with more pieces than this is copied into a single value unless all
# pieces are large, because the commands would cost more than the copy.
_MAX_SMALL_PIECES = 4
_LARGE_PIECE_BYTES = 256 << 10
# Pool attributes that determine a page's format. Some pool types have only a subset.
_FORMAT_FIELDS = ("layout", "storage_format_tag", "dtype", "temporal_dtype", "start_layer", "end_layer")


def _flatten(items: list[Any]) -> list[int]:
    """Flatten the [payload, scales] pairs that block-scaled pools report."""
    return [number for item in items for number in (item if isinstance(item, list) else [item])]


class HostPages:
    """The pages of one host pool, with one rank's slice of the KV. A Mamba page is one recurrent state.

    Args:
        name: SGLang's name of the pool.
        pool: The host pool.
        slice_id: Input to `fingerprint` that distinguishes this rank's slice from slices with other content.

    Attributes:
        page_size: Token slots per page.
        page_bytes: The size of a page.
        pinned_bytes: The size of the pool, or 0 if SGLang does not pin the pool.
        parts: The names of the values that make up a page, such as its K and its V.
        contiguous: True if each value is one buffer, which can be transferred without a copy.
        shareable: True if the pool comes from SGLang's shm allocator and its pages stay in place.

    Raises:
        ValueError: The pool does not contain whole pages, or cannot report their addresses.
    """

    def __init__(self, name: str, pool: Any, slice_id: object) -> None:
        refusal = f"akv does not support the {name} pool, a {type(pool).__name__}"
        if not isinstance(pool, (HostKVCache, LogicalHostPool)) or getattr(pool, "_is_dummy", False):
            raise ValueError(f"{refusal}; turn off KV cache sharding and host deduplication")
        if getattr(pool, "dcp_size", 1) > 1:
            raise ValueError("akv does not support decode context parallelism; use another storage backend")
        self._pool = pool
        self.page_size: int = pool.page_size
        try:
            sizes = [piece.nbytes for piece in self._pieces(torch.arange(pool.page_size))]
        except (NotImplementedError, ValueError) as error:
            raise ValueError(f"{refusal}; try another --hicache-mem-layout or backend: {error}") from error
        self.page_bytes = sum(sizes)
        is_pinned = getattr(pool, "pin_memory", False)
        self.pinned_bytes: int = pool.size // pool.page_size * self.page_bytes if is_pinned else 0
        # A pool with a shared allocation domain is not shareable, because compaction moves its pages.
        self.shareable = hasattr(pool.allocator, "fds") and pool.shared_allocation_domain is None
        self.contiguous = len(sizes) <= _MAX_SMALL_PIECES or min(sizes) >= _LARGE_PIECE_BYTES
        page_format = [getattr(pool, field, None) for field in _FORMAT_FIELDS]
        layout = [name, slice_id, type(pool).__name__, page_format]
        count = len(sizes) if self.contiguous else 1
        self.parts = [fingerprint([layout, pool.page_size, sizes, count, index]) for index in range(count)]

    def share(self, client: Client) -> None:
        """Register a shareable pool with the gateway."""
        allocator = self._pool.allocator
        for mapping, fd in zip(allocator.mms, allocator.fds, strict=True):
            client.register(mapping, fd)

    def values(self, token_slots: torch.Tensor) -> list[Block]:
        """Return views of the pool's memory for some pages, without copying.

        Args:
            token_slots: A 1-D tensor of `page_size` slots per page.

        Returns:
            `len(parts)` values per page, ordered by page and then by part.
        """
        pieces = self._pieces(token_slots)
        if self.contiguous:
            return [*pieces]
        count = len(pieces) * self.page_size // len(token_slots)
        return [pieces[start : start + count] for start in range(0, len(pieces), count)]

    def values_by_page(self, token_slots: torch.Tensor) -> dict[int, list[Block]]:
        """Return the values of each page, by its first token slot."""
        return {int(page[0]): self.values(page) for page in token_slots.reshape(-1, self.page_size)}

    def _pieces(self, token_slots: torch.Tensor) -> list[memoryview]:
        addresses, sizes = map(_flatten, self._pool.get_page_buffer_meta(token_slots) or ([], []))
        pieces = [memory_at(address, size) for address, size in zip(addresses, sizes, strict=True) if size]
        # Some pools, such as DeepSeek V4's KV pool, contain no data. A one-byte placeholder marks each of
        # their pages as stored.
        return pieces or [memoryview(bytearray(1)) for _ in token_slots[:: self.page_size]]
