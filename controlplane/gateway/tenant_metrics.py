"""The Prometheus metrics of tenants (docs/reference/metrics.md). The metrics of a namespace include them.

This module writes the text format itself, because prometheus-client would block the event loop for too long
with thousands of tenants.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from akv.v1 import cache_pb2 as pb
from controlplane.model.namespace_names import split_name
from controlplane.model.token_sources import TOKEN_SOURCES

_ESCAPES = str.maketrans({"\\": r"\\", "\n": r"\n", '"': r"\""})


def render_tenant_counters(tenants: Sequence[pb.TenantCounts]) -> str:
    """Format the counters of a gateway's tenants."""
    rows = [(_labels(tenant.name), list(tenant.counts)) for tenant in tenants]
    tokens = (
        f'{{{labels},source="{source}"}} {count}'
        for labels, counts in rows
        for source, count in zip(TOKEN_SOURCES, counts, strict=False)
    )
    saved = (f"{{{labels}}} {counts[len(TOKEN_SOURCES)] / 1000}" for labels, counts in rows)
    return _family(
        "xkv_gateway_tenant_prompt_tokens_total", "Tokens of a tenant's prompts, by their source.", tokens
    ) + _family(
        "xkv_gateway_tenant_prefill_saved_seconds_total",
        "The engines' estimate of the prefill that akv saved a tenant.",
        saved,
    )


def render_tenant_bytes(used: Mapping[str, int]) -> str:
    """Format the bytes on a server's cards, which are given by full name."""
    samples = (f"{{{_labels(name)}}} {count}" for name, count in used.items())
    return _family(
        "akv_tenant_used_bytes", "Space that a tenant's blocks take on this server's cards.", samples
    )


def _labels(name: str) -> str:
    namespace, tenant = split_name(name.translate(_ESCAPES))
    return f'cache_namespace="{namespace}",tenant="{tenant}"'


def _family(name: str, description: str, samples: Iterable[str]) -> str:
    lines = "".join(f"{name}{sample}\n" for sample in samples)
    kind = "counter" if name.endswith("_total") else "gauge"
    return f"# HELP {name} {description}\n# TYPE {name} {kind}\n{lines}" if lines else ""
