"""The stats command."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import typer

from akv.v1 import cache_pb2, cluster_pb2
from clustercli.call import CallError
from clustercli.render.traffic import stats_document, stats_tables
from clustercli.session import WatchEvery, WatchFlag, session_of


def register(app: typer.Typer) -> None:
    app.command("stats")(stats)


def stats(context: typer.Context, watch: WatchFlag = False, every: WatchEvery = 2.0) -> None:
    """Show hit ratio, misses by reason, throughput, latency, eviction age, wear, engines and gateways."""
    session = session_of(context)

    def fetch() -> dict[str, Any]:
        usage = session.call("stats", cluster_pb2.GetCardUsageRequest())
        traffic = session.call("stats", cache_pb2.GetTrafficRequest(with_tenants=True))
        listing = None
        if traffic.tenants:
            with suppress(CallError):  # A server that is only a gateway cannot list the tenants' bytes.
                listing = session.call("stats", cache_pb2.ListNamespacesRequest())
        return stats_document(traffic, usage, listing)

    session.present(fetch, stats_tables, watch, every)
