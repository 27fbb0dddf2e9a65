"""Keeps SGLang from reusing host pages that the gateway may still access."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch

from akv_client.sglang.patches import ALLOCATE_PAGES, CLEAR_POOL
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.card_queue import Direction
from akv_client.transfer.gateway import Block

# The maximum number of token slots in a batch, for each pool that can be guarded. The remaining pools use the
# slots that another pool allocates, so they cannot be guarded, and their pages are copied.
BATCH_SLOTS = {"kv": 2048, "swa": 2048, "mamba": 1}
_MIN_BATCHES_PER_POOL = 32
# The maximum number of concurrent zero-copy batches. Further batches are copied. Several hits load at a time,
# but only one thread stores.
_DIRECT_BATCHES: dict[Direction, int] = {"load": 4, "store": 1}


class PageGuard:
    """Wraps a host pool's `alloc`, to substitute a spare for a "busy" page, which the gateway may access.

    SGLang frees the pages of a failed transfer as soon as the backend returns. If such a page were reused, a
    late load would overwrite its new content, and a late store would save the wrong content. The backend
    cannot wait for the gateway, because SGLang exits if the backend blocks a cache flush. The backend cannot
    just withhold the pages either, because an allocation must succeed on all ranks or on none. So every rank
    reserves the same number of spare pages.

    The gateway may access only as many pages as the spares can replace. A page can stay busy after its
    backend is detached, so a guard lives as long as its pool, and serves each later backend: see `of`.

    Args:
        pool: SGLang's host pool.
        batch_slots: The maximum number of token slots in a batch.

    Attributes:
        batch_pages: The maximum number of pages in a batch.

    Raises:
        ValueError: The pool has too few free pages for the spares.
    """

    def __init__(self, pool: Any, batch_slots: int) -> None:
        max_slots = pool.size // _MIN_BATCHES_PER_POOL
        self.batch_pages: int = max(1, min(batch_slots, max_slots) // pool.page_size)
        self._limits = {
            direction: max(1, min(batches * batch_slots, max_slots) // pool.page_size)
            for direction, batches in _DIRECT_BATCHES.items()
        }
        self._in_flight = dict.fromkeys(_DIRECT_BATCHES, 0)
        self._pool = pool
        # A page is identified by its first token slot.
        self._held: dict[Direction, dict[tuple[int, BlockStore], list[Block]]] = {"load": {}, "store": {}}
        self._original_alloc = pool.alloc
        self._spares = self._reserve_spares()
        ALLOCATE_PAGES.apply(self._alloc, pool)
        CLEAR_POOL.apply(self._clear, pool)

    @staticmethod
    def of(pool: Any, batch_slots: int) -> PageGuard:
        """Return the pool's guard, which the first call creates."""
        if not hasattr(pool, "akv_guard"):
            pool.akv_guard = PageGuard(pool, batch_slots)
        guard: PageGuard = pool.akv_guard
        return guard

    def acquire(self, direction: Direction, count: int) -> bool:
        """Try to reserve spares for a zero-copy batch of `count` pages. On success, call `release` later.

        Returns:
            False if too many spares are reserved for running batches, or for busy pages of failed batches.
        """
        with self._pool.lock:
            needed = len(self._busy_pages(direction)) + self._in_flight[direction] + count
            if needed > self._limits[direction]:
                return False
            self._in_flight[direction] += count
            return True

    def release(
        self, direction: Direction, count: int, failed: Mapping[int, list[Block]], store: BlockStore
    ) -> None:
        """Release a batch's reservation. Call this before the backend returns to SGLang.

        Args:
            direction: As for `acquire`.
            count: As for `acquire`.
            failed: The pages of a failed batch, from `HostPages.values_by_page`. These pages are not
                allocated again while their values are busy.
            store: The store that moved the batch, which reports whether the values are busy.
        """
        with self._pool.lock:
            self._in_flight[direction] -= count
            self._held[direction].update({(page, store): values for page, values in failed.items()})

    def _busy_pages(self, direction: Direction) -> set[int]:
        with self._pool.lock:
            held = self._held[direction].items()
            self._held[direction] = {
                (page, store): values for (page, store), values in held if store.is_busy(values)
            }
            return {page for page, _store in self._held[direction]}

    def _reserve_spares(self) -> set[int]:
        slots = self._original_alloc(sum(self._limits.values()) * self._pool.page_size)
        if slots is None:
            raise ValueError("akv needs free pages in the host pool; call /flush_cache before attaching it")
        return set(slots[:: self._pool.page_size].tolist())

    def _alloc(self, alloc: Callable[[int], Any], need_size: int) -> torch.Tensor | None:
        with self._pool.lock:
            slots = alloc(need_size)
            busy = self._busy_pages("load") | self._busy_pages("store")
            if slots is None or not busy:
                return slots
            pages = slots.reshape(-1, self._pool.page_size).clone()
            usable_spares = self._spares - busy
            for index, page in enumerate(pages[:, 0].tolist()):
                if page in busy:
                    spare = usable_spares.pop()
                    self._spares.remove(spare)
                    self._spares.add(page)
                    pages[index] += spare - page
            return pages.flatten()

    def _clear(self, clear: Callable[[], None]) -> None:
        with self._pool.lock:
            clear()
            self._spares = self._reserve_spares()
