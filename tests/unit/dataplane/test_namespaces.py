"""The names that a gateway remembers for its notices to the cards."""

from __future__ import annotations

from controlplane.model.namespace_names import full_name
from dataplane.namespaces import MAX_NAMESPACES, MAX_TENANTS, keep_recent


def test_the_tenants_of_one_namespace_displace_only_each_other() -> None:
    quiet = [full_name("quiet", str(number)) for number in range(1024)]
    busy = [full_name("busy", str(number)) for number in range(MAX_TENANTS)]
    assert keep_recent(["quiet", *quiet, "busy", *busy]) == [*quiet, *busy[1024:], "quiet", "busy"]


def test_namespaces_displace_the_oldest_namespace_and_no_tenant() -> None:
    tenant = full_name("engine", "acme")
    jobs = [f"job-{number}" for number in range(MAX_NAMESPACES + 1)]
    assert keep_recent([tenant, *jobs]) == [tenant, *jobs[1:]]
