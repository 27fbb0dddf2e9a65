"""Fetches the dashboard's data from the cluster, only while a browser is polling.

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

from google.protobuf.message import Message

from akv.v1 import cache_pb2, cluster_pb2, fleet_pb2
from clustercli.call import CallError, UnsupportedCallError
from clustercli.dashboard.graph import fabric_graph
from clustercli.output import escape_document, to_document
from clustercli.render.traffic import (
    detail_tables,
    eviction_text,
    memory_tier_text,
    period_text,
    rates_text,
    totals_text,
    traffic_warnings,
    wear_lines,
)
from clustercli.session import Session

REFRESH_SECONDS = 1.5
TRAFFIC_REFRESH_SECONDS = 3.0
SLOW_REFRESH_SECONDS = 5.0
# A browser's request waits this long for calls in progress, and then uses the previously cached results.
WAIT_SECONDS = 1.0
STALE_SECONDS = 10.0
EVENTS = 30

Document = dict[str, Any]


@dataclass(slots=True)
class _Source:
    """The cached result of `fetch`. Times are monotonic seconds."""

    fetch: Callable[[], Document]
    interval: float = REFRESH_SECONDS
    data: Document | None = None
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
            self.error = str(error).removeprefix("dashboard").lstrip(": ")
        finally:
            self.due_at = time.monotonic() + (SLOW_REFRESH_SECONDS if self.error else self.interval)
            self.task = None

    def document(self) -> Document:
        age = None if self.data is None else time.monotonic() - self.fetched_at
        stale = self.error is not None or (age or 0) > STALE_SECONDS
        return {
            "data": self.data,
            "error": self.error,
            "age_seconds": age,
            "stale": stale,
            "supported": self.supported,
        }


class DashboardState:
    """Makes read-only calls with the operator's session. All open pages share the results."""

    def __init__(self, session: Session) -> None:
        self._session = session
        requests = {
            "status": cluster_pb2.ListAlarmsRequest(),
            "members": cluster_pb2.GetMembersRequest(probe=True),
            "cluster": cluster_pb2.GetClusterRequest(),
            "cards": cluster_pb2.ListCardsRequest(),
            "events": cluster_pb2.ListEventsRequest(limit=EVENTS),
            "nodes": fleet_pb2.ListNodesRequest(),
            "shards": fleet_pb2.ListShardsRequest(),
        }
        self._sources = {name: _Source(partial(self._call, request)) for name, request in requests.items()}
        self._sources["usage"] = _Source(self._usage)
        self._sources["traffic"] = _Source(self._traffic, TRAFFIC_REFRESH_SECONDS)
        self._sources["fabrics"] = _Source(self._fabrics, SLOW_REFRESH_SECONDS)
        self._pool = ThreadPoolExecutor(len(self._sources))

    async def read(self) -> Document:
        """Refresh the data sources that are due, and return every source's latest result by name.

        Returns:
            For each source, a dict with `data` and `age_seconds` (both None until a call succeeds), `error`
            (the last call's error, or None), `stale`, and `supported` (False if the target does not implement
            the call).
        """
        for source in self._sources.values():
            if source.task is None and time.monotonic() >= source.due_at:
                source.task = asyncio.create_task(source.refresh(self._pool))
        if running := [source.task for source in self._sources.values() if source.task is not None]:
            await asyncio.wait(running, timeout=WAIT_SECONDS)
        # Escape the strings, because Unicode bidirectional overrides can disguise a name in a browser.
        return {name: escape_document(source.document()) for name, source in self._sources.items()}

    def _call(self, request: Message) -> Document:
        return to_document(self._session.call("dashboard", request))

    def _usage(self) -> Document:
        document = self._call(cluster_pb2.GetCardUsageRequest())
        for card in document["cards"]:
            card["eviction_text"] = eviction_text(card)
            card["wear_lines"] = wear_lines(card)
        return document

    def _traffic(self) -> Document:
        document = self._call(cache_pb2.GetTrafficRequest())
        for series in (document["cluster"], *document["namespaces"], *document["cards"]):
            series["text"] = rates_text(series["current"])
            series["total_text"] = totals_text(series["total"])
        document["details"] = detail_tables(document)
        for gateway in document["gateways"]:
            gateway["memory_text"] = memory_tier_text(gateway["memory_tier"])
        return {**document, "period": period_text(document), "warnings": traffic_warnings(document)}

    def _fabrics(self) -> Document:
        document = self._call(fleet_pb2.ListFabricsRequest())
        for fabric in document["fabrics"]:
            details = self._session.call("dashboard", fleet_pb2.ListFabricsRequest(name=fabric["name"]))
            fabric["graph"] = fabric_graph(details.fabrics[0])
        return document
