"""Hooks that LMCache's adapter interface lacks, added by wrapping LMCache's methods."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any

from lmcache.logging import init_logger
from lmcache.v1.distributed.memory_manager.l1_memory_manager import L1MemoryManager
from lmcache.v1.distributed.storage_manager import StorageManager
from lmcache.v1.memory_management import MemoryObj
from lmcache.v1.multiprocess.server import MPCacheServer

logger = init_logger(__name__)

_UNLOCK_SECONDS = 10.0
_UNLOCK_POLL_SECONDS = 0.01


class MemoryGuard:
    """Postpones freeing the L1 objects that a transfer may still access.

    LMCache frees an object when its load has failed, when its lock has expired, and in a forced clear,
    whatever its reference count. A late read would then overwrite another chunk, and a late write would
    store another chunk's bytes. Thread-safe.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # Both by the object's id(), which is unique while its holder keeps a reference.
        self._holds: Counter[int] = Counter()
        self._postponed: dict[int, Callable[[], object]] = {}

    def hold(self, objects: Sequence[MemoryObj]) -> None:
        """Keep objects from being freed until `release`. Holds nest, and the caller must keep a reference."""
        with self._lock:
            self._holds.update(map(id, objects))

    def release(self, objects: Sequence[MemoryObj]) -> None:
        """Undo `hold`, and free the objects that LMCache has given up in the meantime."""
        with self._lock:
            self._holds -= Counter(map(id, objects))
            due = [self._postponed.pop(key) for key in self._postponed.keys() - self._holds.keys()]
        for free in due:
            free()

    def free(self, objects: Sequence[MemoryObj], free_now: Callable[[list[MemoryObj]], object]) -> object:
        """Free the objects that are not held now, and each of the others in its last `release`.

        Args:
            objects: The objects that LMCache frees.
            free_now: LMCache's own method. It may be called later, on the thread that calls `release`.

        Returns:
            The result of `free_now` for the objects that are not held.
        """
        with self._lock:
            self._postponed |= {
                id(obj): partial(free_now, [obj]) for obj in objects if id(obj) in self._holds
            }
            unused = [obj for obj in objects if id(obj) not in self._holds]
        return free_now(unused)


@cache
def install_memory_guard() -> MemoryGuard:
    """Route `L1MemoryManager.free` through this process's guard, and return the guard.

    This covers DRAM and Device-DAX. LMCache never gives an adapter the objects of a GDS L1.
    """
    guard = MemoryGuard()
    original = L1MemoryManager.free

    def free(manager: L1MemoryManager, mem_objs: list[MemoryObj]) -> object:
        return guard.free(mem_objs, partial(original, manager))

    L1MemoryManager.free = free
    return guard


@cache
def observe_windows() -> set[tuple[str, int]]:
    """Watch LMCache's prefetches for sliding windows, of which a hit needs only the last chunks.

    Returns:
        This process's set of (model name, object group id) pairs, which grows as such groups are seen.
    """
    windows: set[tuple[str, int]] = set()
    original = StorageManager.submit_prefetch_task

    def submit(manager: StorageManager, spec: Any, *args: Any, **kwargs: Any) -> Any:
        keys = (key for row in spec.key_groups if row.sliding_window_size > 0 for key in row.keys[:1])
        windows.update((key.model_name, key.object_group_id) for key in keys)
        return original(manager, spec, *args, **kwargs)

    StorageManager.submit_prefetch_task = submit
    return windows


def _wait_until_unlocked(manager: StorageManager) -> None:
    deadline = time.monotonic() + _UNLOCK_SECONDS
    while locked := sum(l1.report_status()["read_locked_count"] for l1 in manager.l1_managers()):
        if time.monotonic() > deadline:
            logger.warning(
                "akv: %d chunks are in use and stay in L1; pause the engines and clear again", locked
            )
            return
        time.sleep(_UNLOCK_POLL_SECONDS)


@cache
def install_clear_hook(adapter_type: type[Any]) -> None:
    """Tell the adapters of one type when LMCache empties L1, which it does not pass on to L2.

    Their `reset` is called whenever that happens, as in an engine's cache reset. Their `clear` follows only
    if an operator asked for it through `/cache/clear`.

    LMCache spares locked chunks, and a transfer locks its chunks. L1 is therefore cleared again within
    the adapters' `suspend_transfers`, once the locks are gone.
    """
    clear_l1 = StorageManager.clear
    clear_server = MPCacheServer.clear

    def adapters_of(manager: StorageManager) -> list[Any]:
        return [adapter for _, adapter in manager.l2_adapters() if isinstance(adapter, adapter_type)]

    def reset(manager: StorageManager, force: bool = False) -> None:
        clear_l1(manager, force)
        for adapter in adapters_of(manager):
            with adapter.suspend_transfers():
                _wait_until_unlocked(manager)
                clear_l1(manager, force)
                adapter.reset()

    def clear(server: MPCacheServer, force: bool = False) -> None:
        clear_server(server, force)
        for adapter in adapters_of(server.context.storage_manager):
            adapter.clear()

    StorageManager.clear = reset
    MPCacheServer.clear = clear
