"""Maps the pages of SGLang's host pool to values in akv."""

from __future__ import annotations

from typing import Any

import torch
from sglang.srt.mem_cache.pool_host import HostKVCache

from akv_client.client import Client
from akv_client.connector.store import Block, memory_at

# A card command takes one buffer, so a direct transfer needs one key per piece of a page. For many small
# pieces, the commands cost more than copying the page into a single value.
_MAX_SMALL_PIECES = 4
_LARGE_PIECE_BYTES = 256 << 10


def _flatten(items: list[Any]) -> list[int]:
    """Flatten the [payload, scales] pairs that block-scaled pools report."""
    return [number for item in items for number in (item if isinstance(item, list) else [item])]


class HostPages:
    """The pages of one host pool.

    Attributes:
        values_per_page: The number of keys under which a page is stored.
        contiguous: True if each value is one buffer, which can be transferred without a copy.
        shareable: True if the pool comes from SGLang's shm allocator and its pages stay in place.
        layout: Describes the arrangement of a page's bytes.

    Raises:
        ValueError: The pool does not hold whole pages.
    """

    def __init__(self, pool: Any) -> None:
        if not isinstance(pool, HostKVCache) or getattr(pool, "kv_buffer", None) is None:
            raise ValueError(
                f"akv does not support this {type(pool).__name__}, which does not hold whole KV pages; "
                "turn off KV cache sharding and host deduplication, or use another storage backend"
            )
        if pool.dcp_size > 1:
            raise ValueError("akv does not support decode context parallelism; use another storage backend")
        self._pool = pool
        # A pool with a shared allocation domain moves its pages when it compacts them.
        self.shareable = bool(getattr(pool.allocator, "fds", None)) and pool.shared_allocation_domain is None
        sizes = [piece.nbytes for piece in self._pieces(torch.arange(pool.page_size))]
        self._pieces_per_page = len(sizes)
        self.contiguous = len(sizes) <= _MAX_SMALL_PIECES or min(sizes) >= _LARGE_PIECE_BYTES
        self.values_per_page = len(sizes) if self.contiguous else 1
        self.layout = {
            "format": [type(pool).__name__, pool.layout, pool.storage_format_tag, pool.dtype],
            "layers": [pool.start_layer, pool.end_layer],
            "page": [pool.page_size, sizes, self.values_per_page],
        }

    def share(self, client: Client) -> None:
        """Register a shareable pool with the gateway."""
        allocator = self._pool.allocator
        for mapping, fd in zip(allocator.mms, allocator.fds, strict=True):
            client.register(mapping, fd)

    def values(self, token_slots: torch.Tensor) -> list[Block]:
        """Return `values_per_page` values for each page in `token_slots`."""
        pieces, count = self._pieces(token_slots), self._pieces_per_page
        if self.contiguous:
            return [*pieces]
        return [pieces[start : start + count] for start in range(0, len(pieces), count)]

    def values_by_page(self, token_slots: torch.Tensor) -> dict[int, list[Block]]:
        """Return the values of each page, by its first token slot."""
        return {int(page[0]): self.values(page) for page in token_slots.reshape(-1, self._pool.page_size)}

    def _pieces(self, token_slots: torch.Tensor) -> list[memoryview]:
        addresses, sizes = self._pool.get_page_buffer_meta(token_slots)
        return list(map(memory_at, _flatten(addresses), _flatten(sizes)))
