"""Assigns SGLang's requests, lookups and stores to tenants.

A lookup or a store knows only the salt of its radix key. For a request with media, SGLang derives that salt
from the client's, so each request's tenant is remembered under the derived salt. A store is dropped if
its derived salt has been forgotten.

Each rank follows the list of tenants by itself. While the ranks' lists differ, a page's slices are stored for
different tenants, which costs hits but returns no wrong page. The ranks' radix trees stay equal.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Any

from akv_client.tenant_list import TenantList

_MAX_REMEMBERED = 1 << 16
_DERIVED_SALTS = ("sglang-mm-v1:", "sglang-mm-page-v1:")
# The scheduler records a store right after queueing it, so only a suspended scheduler reaches this deadline.
_RECORD_SECONDS = 10.0


def _remember(recent: OrderedDict[int, str | None], key: Hashable, tenant: str | None) -> None:
    recent[hash(key)] = tenant
    recent.move_to_end(hash(key))
    if len(recent) > _MAX_REMEMBERED:
        recent.popitem(last=False)


class _ObservedStores(dict[int, Any]):
    """Replaces an `ongoing_backup`, which alone connects a store's id with the store's tree node."""

    def __init__(self, entries: dict[int, Any], owner: object, on_add: Callable[[int, Any], None]) -> None:
        super().__init__(entries)
        self.owner = owner
        self._on_add = on_add
        for operation_id, entry in entries.items():
            on_add(operation_id, entry)

    def __setitem__(self, operation_id: int, entry: Any) -> None:
        super().__setitem__(operation_id, entry)
        self._on_add(operation_id, entry)


class RequestTenants:
    """The tenants of one rank's work. Use on the scheduler's thread, except for `of_key` and `of_store`.

    Args:
        listed: The current tenants, or None if the engine lacks the option.
    """

    def __init__(self, listed: TenantList | None) -> None:
        self._listed = listed
        # By the hash of a salt or of a request's handle, because clients choose the length of both.
        self._salts: OrderedDict[int, str | None] = OrderedDict()
        self._prefetches: OrderedDict[int, str | None] = OrderedDict()
        # Whether each store's tenant is known, and the tenant.
        self._stores: dict[int, tuple[bool, str | None]] = {}
        self._store_added = threading.Condition()

    def of_request(self, request: Any) -> str | None:
        """Return a request's tenant, which the first call fixes."""
        if self._listed is None:
            return None
        current = self._listed.find(request._user_cache_salt)
        if not hasattr(request, "akv_tenant"):
            request.akv_tenant = current
        # A request from before its tenant was listed shares the salt with newer requests.
        _remember(self._salts, request.cache_salt, request.akv_tenant or current)
        return request.akv_tenant  # type: ignore[no-any-return]

    def of_key(self, cache_salt: str | None, client_salt: object = None) -> str | None:
        """Return the tenant of a radix key. A pipeline may look a request up before `of_request` sees it."""
        if self._listed is None:
            return None
        return self._salts.get(hash(cache_salt), self._listed.find(client_salt or cache_salt))

    def note_prefetch(self, handle: Hashable, tenant: str | None) -> None:
        """Remember a prefetch's tenant for `of_prefetch`."""
        if self._listed is not None:
            _remember(self._prefetches, handle, tenant)

    def of_prefetch(self, handle: Hashable) -> str | None:
        return self._prefetches.get(hash(handle))

    def observe_stores(self, tree: Any) -> None:
        """Record the tenant of each store that the tree starts. Call in each step, as a flush ends this."""
        if self._listed is None:
            return
        holder = tree.buffer_pipeline or tree
        if getattr(holder.ongoing_backup, "owner", None) is self:
            return

        def record(operation_id: int, entry: Any) -> None:
            if holder is tree:
                node, _lock = entry
                _extra_key, salt = tree.tree_core.prefetch_anchor_info(node)
            else:
                salt = entry.intent.snapshot.key.cache_salt
            is_known = hash(salt) in self._salts or not (salt or "").startswith(_DERIVED_SALTS)
            with self._store_added:
                # Discard the finished stores, but seldom enough that the cost per store is constant.
                if len(self._stores) > 2 * len(holder.ongoing_backup):
                    ongoing = self._stores.keys() & holder.ongoing_backup.keys()
                    self._stores = {each: self._stores[each] for each in ongoing}
                self._stores[operation_id] = is_known, self.of_key(salt)
                self._store_added.notify_all()

        holder.ongoing_backup = _ObservedStores(holder.ongoing_backup, self, record)

    def of_store(self, operation_id: int) -> str | None:
        """Return a store's tenant, as soon as the scheduler has recorded the store.

        Raises:
            KeyError: The scheduler did not record the store in time, or its derived salt has been forgotten.
        """
        if self._listed is None:
            return None
        with self._store_added:
            self._store_added.wait_for(lambda: operation_id in self._stores, _RECORD_SECONDS)
            is_known, tenant = self._stores[operation_id]
        if not is_known:
            raise KeyError(operation_id)
        return tenant

    def close(self) -> None:
        if self._listed is not None:
            self._listed.close()
