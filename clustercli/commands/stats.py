"""The stats command."""

from __future__ import annotations

from typing import Any

import typer

from akv.v1 import cache_pb2, cluster_pb2
from clustercli.render.traffic import stats_document, stats_tables
from clustercli.session import WatchEvery, WatchFlag, session_of


def register(app: typer.Typer) -> None:
    app.command("stats")(stats)


def stats(context: typer.Context, watch: WatchFlag = False, every: WatchEvery = 2.0) -> None:
    """Show hit ratio, misses by reason, throughput, latency, eviction age, wear, engines and gateways."""
    session = session_of(context)

    def fetch() -> dict[str, Any]:
        usage = session.call("stats", cluster_pb2.GetCardUsageRequest())
        return stats_document(session.call("stats", cache_pb2.GetTrafficRequest()), usage)

    session.present(fetch, stats_tables, watch, every)
