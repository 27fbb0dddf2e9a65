"""`--output json` matches the schema in docs/reference/json.md."""

from __future__ import annotations

import re
from typing import Any

import pytest

from akv.v1 import cache_pb2, pki_pb2
from akv.v1 import cluster_pb2 as pb
from clustercli.commands.pki import pki_document
from clustercli.output import to_document
from clustercli.render import cluster as render_cluster
from clustercli.render.traffic import stats_document
from tests.support.paths import REPO_ROOT

PAGE = REPO_ROOT / "docs/reference/json.md"
# Backticked words in the page's table that are values rather than keys.
VALUES = frozenset(
    {
        *("running", "stopped", "mismatch", "duplicate", "ok", "warning", "failed", "skipped"),
        *("leader", "health", "membership", "host", "card", "namespace", "fabric", "alarm"),
    }
)
HOST = pb.ClusterHost(host="h", addresses={"api": "a:1"}, cards=[pb.ClusterCard(addresses=["a"])])
RATES = cache_pb2.TrafficRates(
    hit_ratio=1, lookup_p50_seconds=1, lookup_p99_seconds=1, mean_read_seconds=1, mean_read_bytes=1
)
TOTAL = cache_pb2.TrafficTotals(
    hit_ratio=1,
    lookup_p50_seconds=1,
    lookup_p99_seconds=1,
    mean_read_seconds=1,
    mean_read_bytes=1,
    saved_prefill_seconds=1,
)
ENGINES = cache_pb2.EngineGroup(
    models=["m"],
    hosts=["h"],
    differing_parts=["p"],
    state=cache_pb2.EngineState(changes=[cache_pb2.EngineChange()]),
)
SERIES = cache_pb2.TrafficSeries(current=RATES, history=[RATES], total=TOTAL)
DOCUMENTS: dict[str, dict[str, Any]] = {
    "get_cluster": render_cluster.cluster_document(pb.GetClusterResponse(hosts=[HOST], card_problems=["p"])),
    "get_members": render_cluster.members_document(
        pb.GetMembersResponse(members=[pb.Member(client_urls=["u"], peer_urls=["p"])])
    ),
    "cards": to_document(
        pb.ListCardsResponse(
            cards=[pb.RegisteredCard(places=[pb.CardPlace(addresses=["a"])])],
            peers=[pb.ServerPeer(serials=["s"])],
        )
    ),
    "cards forget": to_document(pb.ForgetCardResponse(moved_serials=["s"])),
    "cards limit": to_document(pb.SetCardLimitResponse(surplus_serials=["s"])),
    "plan": to_document(pb.ShowPlanResponse(slots=[pb.PlanSlot()], surplus_serials=["s"])),
    "events": to_document(pb.ListEventsResponse(events=[pb.ClusterEvent()])),
    "alarms": to_document(pb.ListAlarmsResponse(alarms=[pb.Alarm()], age_seconds=1)),
    "stats": stats_document(
        cache_pb2.GetTrafficResponse(
            cluster=SERIES,
            namespaces=[SERIES],
            cards=[SERIES],
            gateways=[
                cache_pb2.ConnectedGateway(
                    capacity=cache_pb2.GatewayCapacity(),
                    unencrypted_paths=["a"],
                    memory_tier=cache_pb2.MemoryTier(oldest_block_seconds=1),
                    control_version=cache_pb2.Version(),
                    dataplane_version=cache_pb2.Version(),
                )
            ],
            over_quota=["c"],
            from_peers=cache_pb2.PeerReads(share=1, sources=[cache_pb2.PeerSource()]),
            engine_groups=[ENGINES],
            tenants=[cache_pb2.TenantTotals(saved_prefill_seconds=1)],
        ),
        pb.GetCardUsageResponse(
            cards=[
                pb.CardUsage(
                    eviction=pb.CardEviction(idle_seconds=1),
                    wear=pb.CardWear(dwpd=1, amplification=1),
                    age=pb.CardAge(oldest_block_seconds=1),
                )
            ]
        ),
        cache_pb2.ListNamespacesResponse(
            tenants=[cache_pb2.CacheTenant(gateways=1, gateways_behind=1, used_bytes=1, cleared_bytes=1)]
        ),
    ),
    "doctor": render_cluster.doctor_document(pb.CheckHostResponse(checks=[pb.HostCheck()])),
    "pki show": pki_document(
        pki_pb2.GetPkiResponse(certificates=[pki_pb2.IssuedCertificate()], tokens=[pki_pb2.OpenToken()])
    ),
}
# Expected type of each key.
TYPES = {
    **dict.fromkeys(
        ("cluster_uuid", "name", "cluster_name", "leader", "fingerprint", "host", "device"), "str"
    ),
    **dict.fromkeys(
        ("xdp_serial", "nqn", "reason", "state", "member_id", "check", "check_text", "kind"), "str"
    ),
    **dict.fromkeys(
        ("subject", "text", "result", "remedy", "role", "serial", "issued_by", "token_id"), "str"
    ),
    **dict.fromkeys(("witness", "learner", "started", "in_use", "routable", "draining", "revoked"), "bool"),
    **dict.fromkeys(("enabled", "health_xdp", "slot", "join_seq", "members", "tolerated_failures"), "int"),
    **dict.fromkeys(("etcd_learners", "num_dbs", "layout_version", "number", "failed", "warnings"), "int"),
    **dict.fromkeys(("freed_slot", "card_limit"), "int"),
    **dict.fromkeys(("since", "time", "expires"), "float"),
    **dict.fromkeys(("card_problems", "client_urls", "peer_urls", "moved_serials"), "list of str"),
    "surplus_serials": "list of str",
    "etcd_quorum": "object",
    "ca": "object",
    "alarms": "list of object",
    "severity": "str",
    "stale": "bool",
    "gateways_unknown": "bool",
    "age_seconds": "float",
    **dict.fromkeys(("hosts", "cards", "places", "slots", "events", "checks"), "list of object"),
    **dict.fromkeys(("certificates", "tokens"), "list of object"),
    **dict.fromkeys(("namespaces", "history", "gateways", "usage"), "list of object"),
    **dict.fromkeys(("cluster", "current", "total", "eviction", "wear"), "object"),
    **dict.fromkeys(
        ("window_seconds", "step_seconds", "total_seconds", "idle_seconds", "hit_ratio"), "float"
    ),
    **dict.fromkeys(("blocks_per_second", "read_bytes_per_second", "written_bytes_per_second"), "float"),
    **dict.fromkeys(("lookup_p50_seconds", "lookup_p99_seconds"), "float"),
    **dict.fromkeys(("mean_read_seconds", "mean_read_bytes"), "float"),
    **dict.fromkeys(("gateway_count", "late_gateway_count", "clients", "restored_tokens"), "int"),
    **dict.fromkeys(("capacity_bytes", "used_bytes", "blocks", "read_bytes", "written_bytes"), "int"),
    **dict.fromkeys(("dwpd", "rated_dwpd", "amplification"), "float"),
    **dict.fromkeys(("gateway_id", "hostname", "certificate", "error"), "str"),
    **dict.fromkeys(("late", "lacks_gateway", "full", "lower_bound", "in_memory", "above_rating"), "bool"),
    **dict.fromkeys(("over_quota", "models", "differing_parts", "unencrypted_paths"), "list of str"),
    **dict.fromkeys(("missed_blocks", "parts", "drives"), "object"),
    **dict.fromkeys(("engines", "unlisted_engine_groups"), "int"),
    "engine_groups": "list of object",
    "age": "object",
    "max_age_seconds": "int",
    "oldest_block_seconds": "float",
    "erase_error": "str",
    "namespace": "str",
    **dict.fromkeys(("workers", "cores", "host_cores"), "int"),
    **dict.fromkeys(("capacity", "control_version", "dataplane_version"), "object"),
    **dict.fromkeys(("release", "commit"), "str"),
    "link_bytes_per_second": "float",
    "saturated": "bool",
    "memory_tier": "object",
    "size_bytes": "int",
    "backlog_bytes": "int",
    "off_reason": "str",
    "peers": "list of object",
    "address": "str",
    "serials": "list of str",
    "from_peers": "object",
    "share": "float",
    "sources": "list of object",
    "prompt_tokens": "object",
    "saved_prefill_seconds": "float",
    **dict.fromkeys(("kv_bytes", "min_tokens", "short_prompts", "unrepeated_prompts"), "int"),
    "changes": "list of object",
    "tenants": "list of object",
    "tenant": "str",
    "cleared": "float",
    **dict.fromkeys(("cleared_bytes", "gateways_behind"), "int"),
    **dict.fromkeys(("before", "after"), "str"),
}
# Keys whose type depends on their position.
TYPES_BY_PATH = {
    "get_cluster.hosts.addresses": "object",
    "get_cluster.hosts.cards.addresses": "list of str",
    "stats.engine_groups.hosts": "list of str",
    "stats.engine_groups.state": "object",
    "stats.tenants.gateways": "int",
    "get_members.members": "list of object",
    "cards.cards.places.addresses": "list of str",
}


def type_name(value: Any) -> str:
    if isinstance(value, list):
        return f"list of {type_name(value[0])}"
    return "object" if isinstance(value, dict) else type(value).__name__


def entries(value: Any, path: str) -> list[tuple[str, str, Any]]:
    """Return (path, key, value) for every nested key, except the free-form map of host addresses."""
    if isinstance(value, list):
        return [found for item in value for found in entries(item, path)]
    if not isinstance(value, dict) or path == "get_cluster.hosts.addresses":
        return []
    children = [(f"{path}.{key}", key, item) for key, item in value.items()]
    return children + [found for child_path, _, item in children for found in entries(item, child_path)]


def documented_keys() -> dict[str, set[str]]:
    table = PAGE.read_text(encoding="utf-8").partition("## clustercli")[2]
    rows = re.findall(r"^\| (`[^|]*`) \| (.*) \|$", table, re.MULTILINE)
    return {
        name: set(re.findall(r"`(\w+)`", text))
        for names, text in rows
        for name in re.findall(r"`([^`]+)`", names)
    }


@pytest.mark.parametrize("command", DOCUMENTS)
def test_documented_keys_match_output(command: str) -> None:
    keys = {key for _, key, _ in entries(DOCUMENTS[command], command)}
    words = documented_keys()[command]
    assert keys <= words, "undocumented keys"
    assert words - keys <= VALUES, "keys that are gone or were renamed"


@pytest.mark.parametrize("command", DOCUMENTS)
def test_key_types_are_stable(command: str) -> None:
    found = {path: type_name(value) for path, _, value in entries(DOCUMENTS[command], command)}
    assert found == {path: TYPES_BY_PATH.get(path) or TYPES[path.rpartition(".")[2]] for path in found}


def test_every_command_is_documented() -> None:
    commands = {
        "create_cluster",
        "add_node",
        "remove_node",
        "cards drain",
        "drain_host",
        "namespace list",
        "namespace clear",
        "namespace prune",
        "pki issue",
        "pki renew",
        "pki revoke",
        "pki token",
        "backup",
        "restore",
        "recover",
    }
    assert commands | set(DOCUMENTS) == set(documented_keys())
