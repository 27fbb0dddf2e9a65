"""Fetches the dashboard's data from a server or a cluster, only while a browser is polling.

Each data source is fetched independently, because an outage makes only some of the calls hang. A source that
fails keeps its last result, and the page shows the age of that result.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any

from akv.v1 import cache_pb2, cluster_pb2, fleet_pb2
from clustercli.call import CallError, UnsupportedCallError
from clustercli.dashboard.page import Reading, page_document
from clustercli.output import escape_document
from clustercli.render.health import STATUS_REQUESTS
from clustercli.session import CHECK_SECONDS, Session

REFRESH_SECONDS = 1.5
TRAFFIC_REFRESH_SECONDS = 3.0
SLOW_REFRESH_SECONDS = 5.0
# A list of the tenants' bytes queries every card.
TENANTS_REFRESH_SECONDS = 10.0
# The checks of a cluster host test its disk and probe every other host.
CLUSTER_CHECK_SECONDS = 30.0
# A browser's request waits this long for calls in progress, and then uses the previously cached results.
WAIT_SECONDS = 1.0
# A result is stale if its refresh is overdue by this long.
STALE_SECONDS = 10.0
EVENTS = 30


@dataclass(slots=True)
class _Source:
    """The cached result of `fetch`. Times are monotonic seconds."""

    fetch: Callable[[], Any]
    interval: float = REFRESH_SECONDS
    data: Any = None
    error: str | None = None
    supported: bool = True
    fetched_at: float = 0.0
    due_at: float = 0.0
    task: asyncio.Task[None] | None = None

    async def refresh(self, pool: ThreadPoolExecutor) -> None:
        try:
            self.data = await asyncio.get_running_loop().run_in_executor(pool, self.fetch)
            self.error, self.fetched_at = None, time.monotonic()
            self.supported = True
        except UnsupportedCallError:
            self.supported = False
            self.error = None
        except CallError as error:
            self.error = str(error)
        finally:
            self.due_at = time.monotonic() + (REFRESH_SECONDS if self.error else self.interval)
            self.task = None

    def reading(self) -> Reading:
        age = None if self.data is None else time.monotonic() - self.fetched_at
        is_stale = self.error is not None or (age or 0) > self.interval + STALE_SECONDS
        return Reading(self.data, self.error, age, is_stale)


class DashboardState:
    """Makes read-only calls with the operator's session. All open pages share the results.

    Args:
        session: Calls the server or the cluster.
        run_command: The `akv run` that connects an engine to this cache, with its options.
    """

    def __init__(self, session: Session, run_command: str) -> None:
        self._call = partial(session.call, None)
        self._run_command = run_command
        requests = {
            **STATUS_REQUESTS,
            "traffic": cache_pb2.GetTrafficRequest(with_tenants=True),
            "members": cluster_pb2.GetMembersRequest(probe=True),
            "cluster": cluster_pb2.GetClusterRequest(),
            "events": cluster_pb2.ListEventsRequest(limit=EVENTS),
            "nodes": fleet_pb2.ListNodesRequest(),
            "shards": fleet_pb2.ListShardsRequest(),
        }
        self._sources = {name: _Source(partial(self._call, request)) for name, request in requests.items()}
        self._sources["traffic"].interval = TRAFFIC_REFRESH_SECONDS
        self._sources["checks"] = _Source(partial(self._call, requests["checks"], CHECK_SECONDS))
        self._sources["fabrics"] = _Source(self._fabrics, SLOW_REFRESH_SECONDS)
        self._sources["tenants"] = _Source(self._tenant_bytes, TENANTS_REFRESH_SECONDS)
        self._pool = ThreadPoolExecutor(len(self._sources))

    async def read(self) -> Any:
        """Refresh the data sources that are due, and return the content of the page."""
        in_cluster = self._sources["members"].data is not None
        self._sources["checks"].interval = CLUSTER_CHECK_SECONDS if in_cluster else REFRESH_SECONDS
        self._sources["tenants"].interval = TENANTS_REFRESH_SECONDS if self._has_tenants else 0
        for source in self._sources.values():
            if source.task is None and time.monotonic() >= source.due_at:
                source.task = asyncio.create_task(source.refresh(self._pool))
        if running := [source.task for source in self._sources.values() if source.task is not None]:
            await asyncio.wait(running, timeout=WAIT_SECONDS)
        readings = {name: source.reading() for name, source in self._sources.items() if source.supported}
        # Escape the strings, because Unicode bidirectional overrides can disguise a name in a browser.
        return escape_document(page_document(readings, self._run_command))

    @property
    def _has_tenants(self) -> bool:
        traffic = self._sources["traffic"].data
        return bool(traffic and traffic.tenants)

    def _tenant_bytes(self) -> cache_pb2.ListNamespacesResponse | None:
        return self._call(cache_pb2.ListNamespacesRequest()) if self._has_tenants else None

    def _fabrics(self) -> list[tuple[fleet_pb2.Fabric, fleet_pb2.Fabric]]:
        """Return each fabric's summary, and its details with the topology."""
        return [
            (fabric, self._call(fleet_pb2.ListFabricsRequest(name=fabric.name)).fabrics[0])
            for fabric in self._call(fleet_pb2.ListFabricsRequest()).fabrics
        ]
