"""Assigns SGLang's requests, lookups and stores to tenants.

A lookup or a store knows only the salt of its radix key. For a request with media, SGLang derives that salt
from the client's, so each request's tenant is remembered under the derived salt.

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
# The scheduler records a store right after queueing it, so only a suspended scheduler reaches this deadline.
_RECORD_SECONDS = 10.0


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
        self._recent: OrderedDict[int, str | None] = OrderedDict()
        self._stores: dict[int, str | None] = {}
        self._store_added = threading.Condition()

    def of_request(self, request: Any) -> str | None:
        """Return a request's tenant, which the first call fixes."""
        if self._listed is None:
            return None
        if not hasattr(request, "akv_tenant"):
            request.akv_tenant = self._listed.find(request._user_cache_salt)
        self._remember(request.cache_salt, request.akv_tenant)
        return request.akv_tenant  # type: ignore[no-any-return]

    def of_key(self, cache_salt: str | None, client_salt: object = None) -> str | None:
        """Return the tenant of a radix key. A pipeline may look a request up before `of_request` sees it."""
        if self._listed is None:
            return None
        return self._recent.get(hash(cache_salt), self._listed.find(client_salt or cache_salt))

    def note_prefetch(self, handle: Hashable, tenant: str | None) -> None:
        """Remember a prefetch's tenant for `of_prefetch`."""
        if self._listed is not None:
            self._remember(handle, tenant)

    def of_prefetch(self, handle: Hashable) -> str | None:
        return self._recent.get(hash(handle))

    def _remember(self, key: Hashable, tenant: str | None) -> None:
        self._recent[hash(key)] = tenant
        self._recent.move_to_end(hash(key))
        if len(self._recent) > _MAX_REMEMBERED:
            self._recent.popitem(last=False)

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
            with self._store_added:
                # Discard the finished stores, but seldom enough that the cost per store is constant.
                if len(self._stores) > 2 * len(holder.ongoing_backup):
                    ongoing = self._stores.keys() & holder.ongoing_backup.keys()
                    self._stores = {each: self._stores[each] for each in ongoing}
                self._stores[operation_id] = self.of_key(salt)
                self._store_added.notify_all()

        holder.ongoing_backup = _ObservedStores(holder.ongoing_backup, self, record)

    def of_store(self, operation_id: int) -> str | None:
        """Return a store's tenant, as soon as the scheduler has recorded the store.

        Raises:
            KeyError: The scheduler did not record the store in time.
        """
        if self._listed is None:
            return None
        with self._store_added:
            self._store_added.wait_for(lambda: operation_id in self._stores, _RECORD_SECONDS)
            return self._stores[operation_id]

    def close(self) -> None:
        if self._listed is not None:
            self._listed.close()
