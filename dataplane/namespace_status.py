"""Puts the counters of namespaces and tenants into the dataplane's status.

The native entry of a namespace counts only the requests without a tenant. In the status, a namespace includes
its tenants, so that every reader of the status sees all of its traffic exactly once.
"""

from __future__ import annotations

from collections import defaultdict
from operator import itemgetter

from akv.v1 import dataplane_pb2
from controlplane.model.namespace_names import split_name
from controlplane.model.token_sources import TENANT_COUNTERS
from dataplane._native import Dataplane

# The entry of the namespaces beyond the limit of the native table.
_OTHER = "__other__"
_tenant_counts = itemgetter(*TENANT_COUNTERS)


def add_namespace_counters(status: dataplane_pb2.GetStatusResponse, dataplane: Dataplane) -> None:
    """Set `namespaces`, `tenants` and `tenant_generations`. `namespace_states` must be set already."""
    entries = {
        name.decode(errors="backslashreplace"): entry for name, entry in dataplane.namespace_metrics().items()
    }
    in_use = {state.name for state in status.namespace_states}
    table = dataplane.namespaces
    parts = defaultdict(list)
    for name, entry in entries.items():
        namespace, tenant = split_name(name)
        parts[namespace if namespace in entries else _OTHER].append(entry)
        if tenant:
            status.tenants.add(name=name, counts=_tenant_counts(entry[0]))
            if namespace in in_use:
                status.tenant_generations[name] = table.generation(name)
    for namespace, rows in parts.items():
        counters, latencies = zip(*rows, strict=True)
        total = status.namespaces[namespace]
        total.counters.update({key: sum(map(itemgetter(key), counters)) for key in counters[0]})
        total.lookup_latency.extend(map(sum, zip(*latencies, strict=True)))
