"""The page of metrics, from the output of the real exporters for an example server."""

from collections.abc import Iterator
from pathlib import Path

from akv_client.transfer.stats import COUNTERS, HISTOGRAMS
from akv_client.vllm.restore.record import Deferral
from prometheus_client.parser import text_string_to_metric_families

from akv.v1 import dataplane_pb2 as pb
from akv.v1.cache_pb2 import TenantCounts
from akv.v1.cluster_pb2 import CardPlace, ListCardsResponse, RegisteredCard
from controlplane.gateway.metrics import STATS_HELP, ClusterStatus, GatewayStatus, render
from controlplane.health.assessment import assess
from controlplane.health.card_cli import ListedCard
from controlplane.health.card_metrics import CardCollector, Reading
from controlplane.model.alarms import change_alarm
from controlplane.model.cards import RegistryEntry
from controlplane.model.misses import MISS_REASONS
from controlplane.model.namespace_names import full_name
from controlplane.model.nvme import DriveWarning
from controlplane.model.plan import fixed_plan
from controlplane.model.token_sources import TENANT_COUNTERS, TOKEN_SOURCES
from controlplane.server.health.metrics import render_metrics
from controlplane.server.health.snapshot import CardState, Snapshot
from dataplane._native import CARD_METRIC_HELP, COUNTER_NAMES
from tools.docs_reference.source import member_docstrings, table

# The keys of STATS that a gateway counts only for each namespace, and those that it also counts in total.
_ONLY_PER_NAMESPACE = (
    *("prompt_blocks", "prompt_hits", "reads", "read_us", "restored_tokens", "prefill_saved_ms"),
    *(f"tokens_{source}" for source in TOKEN_SOURCES),
)
_ALSO_PER_NAMESPACE = (
    *("gets", "hits", "puts", "stored", "exists_keys", "exists_present"),
    *("bytes_read", "bytes_written", "bytes_copied"),
)


def page() -> Iterator[str]:
    yield "# Metrics\n"
    yield "The guide shows how to [scrape the metrics](../guide/monitor.md#scrape-the-metrics).\n"
    yield "## The server\n\n`akv serve` exports these metrics, and those of its gateway.\n"
    yield _metrics_table(_server_metrics())
    yield "## The gateway\n"
    yield (
        "A *storage group* is a card, and the label `group` is its serial number. While the dataplane is\n"
        "down, the metrics of cards and requests are absent.\n"
    )
    yield _metrics_table(_gateway_metrics())
    yield from _engine_metrics()
    yield "## Reasons for a miss\n\n`akv stats` and the gateway's metrics of misses use these reasons.\n"
    yield table(("Reason", "Meaning"), MISS_REASONS.items())
    yield "## Counters of a client\n\n`Client.stats` and the protocol's STATS return these values.\n"
    yield table(("Name", "Meaning"), sorted(STATS_HELP.items()))


def _engine_metrics() -> Iterator[str]:
    yield "## The engines\n"
    yield (
        "These metrics have the prefix `vllm:akv_` in vLLM, unless it uses its Rust frontend, and\n"
        "`sglang:akv_` in SGLang with `--enable-metrics`. In vLLM, a block here is a chunk.\n"
    )
    counters = ((f"{name}_total", text) for name, text in COUNTERS.items())
    yield table(("Metric", "Meaning"), [*counters, *HISTOGRAMS.items()])
    yield (
        "Both engines also export `fingerprint_info{part,digest}`. SGLang counts the cached pages that it\n"
        "did not use in `abandoned_blocks_total{reason}`. vLLM sums the time for which requests have waited\n"
        "for akv in `deferred_seconds_total{reason}`:\n"
    )
    yield table(("Reason", "The request waits for"), member_docstrings(Deferral))


def _metrics_table(exposition: str) -> str:
    rows = []
    for family in text_string_to_metric_families(exposition):
        name = f"{family.name}_total" if family.type == "counter" else family.name
        labels = sorted({label for sample in family.samples for label in sample.labels} - {"le"})
        rows.append((f"{name}{{{','.join(labels)}}}" if labels else name, family.documentation))
    return table(("Metric", "Meaning"), sorted(rows))


def _server_metrics() -> str:
    stats = {"capacity": 0, "bytes": 0, "full": False, "keys": 0, "evictions": 0, "age": {"limit_ms": 1000}}
    drives = [{"path": "drive", "bytes_written": 0}]
    listed = ListedCard(
        device="xdp0",
        serial="serial",
        nqn="nqn",
        uuid="",
        state="running",
        paths=(),
        drive_error="error",
        drive_warnings=(DriveWarning("drive", "reason"),),
    )
    snapshot = Snapshot(
        host="host",
        cards=[CardState("serial", problem=None, stats=stats | {"drives": drives}, drives=())],
        gateway=None,
        listing=CardCollector(Reading(cards=(listed,), error=None, read_at=0), failures=0),
        unavailable_drives={Path("drive"): "missing"},
        peer_read_bytes={"peer": 0},
        tenant_bytes={full_name("default", "tenant"): 0},
    )
    listed_cards = ListCardsResponse(cards=[RegisteredCard(places=[CardPlace(in_use=True)])])
    return render_metrics(snapshot, [change_alarm("host", "token")], *assess([], listed_cards))


def _gateway_metrics() -> str:
    totals = STATS_HELP.keys() - _ONLY_PER_NAMESPACE
    card = pb.CardStatus(
        serial="serial",
        fault="fault",
        local_reads="on",
        metrics=dict.fromkeys(CARD_METRIC_HELP, 0),
        paths=[pb.PathStatus(fault="fault")],
    )
    namespace = pb.NamespaceStatus(counters=dict.fromkeys(_ONLY_PER_NAMESPACE + _ALSO_PER_NAMESPACE, 0))
    dataplane = pb.GetStatusResponse(
        cards=[card],
        card_metric_help=CARD_METRIC_HELP,
        counters=dict.fromkeys([*totals, *COUNTER_NAMES], 0),
        gauge_names=sorted(totals - set(COUNTER_NAMES)),
        namespaces={"default": namespace},
        tenants=[TenantCounts(name=full_name("default", "tenant"), counts=[0] * len(TENANT_COUNTERS))],
        latency=[pb.LatencyHistogram(counts=[0])],
    )
    cluster = ClusterStatus(
        stale=False,
        last_answer=0,
        slots_moved=0,
        cards_without_slot=0,
        problems=0,
        certificate_expiry={"leaf": 0},
    )
    plan = fixed_plan([(RegistryEntry(serial="serial", nqn="nqn", uuid="", join_seq=1), ())], num_dbs=1)
    status = GatewayStatus(
        plan, cluster, plan_in_sync=True, dataplane=dataplane, reload_failed=False, started=0, written=0
    )
    return render(status)
