"""Sums of the namespaces' bytes over the cards."""

from __future__ import annotations

from akv.v1 import cache_pb2 as pb
from controlplane.health.identify import StoredNamespace
from controlplane.health.namespace_usage import NamespaceUsage
from controlplane.model.namespace_names import namespace_id

CHAT = namespace_id("chat")


def test_bytes_are_unknown_until_every_card_has_reported() -> None:
    usage = NamespaceUsage({"software", "hardware"})
    usage.add("software", [StoredNamespace(CHAT, "chat", 5, 1)])
    listed = [pb.CacheNamespace(name=name) for name in usage.names]
    assert usage.describe(listed) == pb.ListNamespacesResponse(
        namespaces=[pb.CacheNamespace(name="chat")], unreported_cards=["hardware"]
    )


def test_a_name_counts_only_if_it_matches_its_id() -> None:
    usage = NamespaceUsage({"a", "b"})
    usage.add(
        "a", [StoredNamespace(CHAT, "chat", 5, 1), StoredNamespace(namespace_id("batch"), "bat", 100, 200)]
    )
    usage.add("b", [StoredNamespace(CHAT, "", 2**64 - 1, 2)])
    assert usage.names == {"chat"}
    response = usage.describe([pb.CacheNamespace(name="chat"), pb.CacheNamespace(name="empty")])
    assert [(each.used_bytes, each.cleared_bytes) for each in response.namespaces] == [(2**64 - 1, 3), (0, 0)]
    assert response.unnamed_bytes == 300
