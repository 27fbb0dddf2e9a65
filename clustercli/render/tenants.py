"""The table of tenants, which `namespace list`, `stats` and the dashboard share."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from rich.console import RenderableType

from akv.v1 import cache_pb2
from clustercli.output import to_document
from clustercli.render.common import stored_text, text_table
from controlplane.base.units import duration_text, time_text
from controlplane.model.token_sources import TOKEN_SOURCES

Document = dict[str, Any]

MAX_ROWS_PER_NAMESPACE = 20


def tenant_documents(
    listing: cache_pb2.ListNamespacesResponse | None, traffic: cache_pb2.GetTrafficResponse | None
) -> list[Document]:
    """Join the tenants' bytes and clears with their prompts. The figures of a missing response are None."""
    blank = to_document(cache_pb2.CacheTenant()) | {"prompt_tokens": None, "saved_prefill_seconds": None}
    if listing is None:
        blank["cleared"] = None
    elif not listing.unreported_cards:
        blank |= {"used_bytes": 0, "cleared_bytes": 0}
    if traffic is not None:
        blank |= {"prompt_tokens": dict.fromkeys(TOKEN_SOURCES, 0), "saved_prefill_seconds": 0.0}
    tenants: dict[tuple[str, str], Document] = {}
    rows: list[cache_pb2.CacheTenant | cache_pb2.TenantTotals] = []
    rows += listing.tenants if listing else ()
    rows += traffic.tenants if traffic else ()
    for row in rows:
        key = (row.namespace, row.tenant)
        tenants[key] = tenants.get(key, blank) | to_document(row)
    return [tenants[key] for key in sorted(tenants)]


def tenant_table(tenants: list[Document], *, lists_all: bool = False) -> Document:
    """Return the `title`, `headings` and `rows` of the table, and a `note` that explains it."""
    by_namespace: defaultdict[str, list[Document]] = defaultdict(list)
    for tenant in tenants:
        by_namespace[tenant["namespace"]].append(tenant)
    limit = None if lists_all else MAX_ROWS_PER_NAMESPACE
    shown = [row for rows in by_namespace.values() for row in sorted(rows, key=_rank, reverse=True)[:limit]]
    headings = ["namespace", "tenant", "on the cards", *TOKEN_SOURCES.values(), "prefill saved"]
    rows = [_cells(tenant) for tenant in shown]
    if any(tenant["cleared"] or tenant["gateways_behind"] for tenant in shown):
        headings.append("last cleared")
        for cells, tenant in zip(rows, shown, strict=True):
            cells.append(_cleared_text(tenant))
    note = "The counts are prompt tokens by source. A namespace's figures include its tenants."
    if len(shown) < len(tenants):
        note += (
            f" This shows {len(shown):,} of {len(tenants):,} tenants, the largest first; "
            "`namespace list --all-tenants` shows all."
        )
    return {"title": "tenants", "headings": headings, "rows": rows, "note": note}


def tenant_section(tenants: list[Document], *, lists_all: bool = False) -> list[RenderableType]:
    """Return the table and its note for a terminal, or nothing if there are no tenants."""
    if not tenants:
        return []
    detail = tenant_table(tenants, lists_all=lists_all)
    return [text_table(detail), detail["note"]]


def _rank(tenant: Document) -> tuple[bool, int, int]:
    """Order by size, but never hide a tenant whose clear has not reached every gateway."""
    tokens = sum((tenant["prompt_tokens"] or {}).values())
    return bool(tenant["gateways_behind"]), tenant["used_bytes"] or 0, tokens


def _cells(tenant: Document) -> list[str]:
    tokens = tenant["prompt_tokens"]
    counts = (f"{tokens.get(source, 0):,}" if tokens else "unknown" for source in TOKEN_SOURCES)
    saved = _saved_text(tenant["saved_prefill_seconds"])
    return [tenant["namespace"], tenant["tenant"], stored_text(tenant), *counts, saved]


def _saved_text(seconds: float | None) -> str:
    if seconds is None:
        return "unknown"
    return f"{seconds:.2g} s" if seconds < 10 else duration_text(seconds)


def _cleared_text(tenant: Document) -> str:
    text = time_text(tenant["cleared"] or 0) or "-"
    return f"{text} (gateways behind: {tenant['gateways_behind']})" if tenant["gateways_behind"] else text
