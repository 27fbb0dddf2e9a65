"""Names, types and descriptions of the gateway's Prometheus metrics (docs/reference/metrics.md)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate

from prometheus_client import generate_latest
from prometheus_client.core import HistogramMetricFamily, Metric

from akv.v1 import dataplane_pb2
from controlplane.base.version import package_version
from controlplane.gateway.tenant_metrics import render_tenant_counters
from controlplane.model.alarms import Alarm
from controlplane.model.misses import MISS_REASONS
from controlplane.model.plan import GatewayPlan
from controlplane.model.token_sources import TOKEN_SOURCES

PREFIX = "xkv_gateway_"

Sample = tuple[dict[str, str], float]

# Maps a counter's name in the dataplane's STATS reply to its metric name. A counter that is listed neither
# here nor in `_BY_REASON` keeps its name.
_RENAMED = {
    "bytes_read": "read_bytes",
    "memory_bytes_read": "memory_read_bytes",
    "memory_bytes_reclaimed": "memory_reclaimed_bytes",
    "bytes_written": "written_bytes",
    "bytes_copied": "copied_bytes",
    "busy": "busy_refusals",
    "busy_ns": "worker_busy_ns",
    "no_memory": "arenas_reduced",
}
# Maps a total to the prefix of its per-reason counters. The total is exported with one sample for each such
# counter, and the text after the prefix becomes the label `reason`.
_BY_REASON = {"misses": "miss_", "lost_puts": "lost_"}
# The dataplane counts these misses only per namespace. The gateway's total sums the namespaces, but omits
# failed loads, because the failed GETs are already counted under their own reasons.
_PROMPT_MISSES = {f"miss_{reason}": reason for reason in MISS_REASONS}
_SUMMED_MISSES = _PROMPT_MISSES.keys() - {"miss_load_failed"}
_PROMPT_TOKENS = {f"tokens_{source}": source for source in TOKEN_SOURCES}
# Suffixes of names, with their replacements and the divisors that convert the values to base units.
_UNITS = (
    ("_ns_total", "_seconds_total", 1e9),
    ("_us_total", "_seconds_total", 1e6),
    ("_ms_total", "_seconds_total", 1e3),
    ("_ms", "_seconds", 1e3),
    ("_milli", "", 1e3),
)
# The help texts, by the name in the dataplane's STATS reply. `make docs` copies them to the reference.
STATS_HELP = {
    "gets": "Blocks that clients requested.",
    "hits": "Blocks returned to clients.",
    "misses": "Blocks that clients looked up or requested, and did not get.",
    "puts": "Blocks that clients sent.",
    "stored": "Blocks stored.",
    "lost_puts": "Blocks that did not reach a card. The reason `backlog_full` means that the cards were "
    "slower than the engines, and `behind_gap` that the block or an earlier one of its dialog left memory "
    "first.",
    "bytes_read": "Bytes returned to clients.",
    "bytes_written": "Bytes stored for clients, without the gateway's copies.",
    "bytes_copied": "Bytes that the gateway copied to a card from another card, or from the memory tier.",
    "exists_keys": "Blocks looked up.",
    "exists_present": "Blocks that a lookup found.",
    "prompt_blocks": "Blocks of prompts that were looked up.",
    "prompt_hits": "Blocks of prompts that were found.",
    "restored_tokens": "Tokens that engines loaded from the cache instead of computing them.",
    "prefill_saved_ms": "The engines' estimate of the prefill time that the restored tokens saved.",
    "tokens_engine": "Tokens of prompts that the engines found in their own caches.",
    "tokens_memory": "Tokens of prompts that the engines restored from the memory tier.",
    "tokens_drives": "Tokens of prompts that the engines restored from cards, except those of peers.",
    "tokens_peers": "Tokens of prompts that the engines restored from the cards of peers.",
    "tokens_computed": "Tokens of prompts that the engines computed.",
    "reads": "Read requests that returned at least one block.",
    "read_us": "Total duration of the read requests that returned at least one block.",
    "busy": "Requests refused for lack of credits or memory.",
    "busy_ns": "Time that workers spent neither sleeping nor polling.",
    "no_memory": "Sessions that got less shared memory than they requested.",
    "auth_failures": "Connections refused for a missing or wrong namespace secret.",
    "sessions": "Open client sessions.",
    "arena_bytes": "Shared memory granted to sessions.",
    "arena_limit_bytes": "The setting shared_memory_size, or less under a memory limit.",
    "backlog_blocks": "Blocks in the memory tier that wait to be written to a card.",
    "backlog_bytes": "Bytes in the memory tier that wait to be written to a card. A kill loses them.",
    "backlog_limit_bytes": "Limit on the bytes that may wait to be written to a card.",
    "bad_buffers": "Blocks refused because their buffer was not in the session's usable shared memory.",
    "bad_requests": "Requests refused for a malformed body or an unknown opcode.",
    "deletes": "Blocks that clients asked to delete.",
    "deletes_failed": "Blocks that could not be deleted.",
    "drained_blocks": "Blocks copied off draining cards.",
    "drain_failures": "Abandoned attempts to copy blocks off a draining card.",
    "exists_unanswered": "Blocks that a lookup reported as absent without an answer from every card.",
    "gets_too_small": "Blocks not returned because the client's buffer was too small.",
    "hits_discarded": "Returned blocks that a client discarded because its caller had stopped waiting.",
    "inline_bytes": "Memory in use for values sent over a socket, and for copies between cards.",
    "inline_entries": "Blocks sent or requested over the socket instead of through shared memory.",
    "invalid_values_removed": "Invalid or incomplete values that the gateway deleted from their card.",
    "late_releases": "Requests whose buffers were released only after the reply.",
    "lookup_timeouts": "Times that a lookup skipped a slow card.",
    "memory_bytes_read": "Bytes returned to clients from the memory tier.",
    "memory_bytes_reclaimed": "Bytes of blocks that the kernel took from the memory tier.",
    "memory_fills_skipped": "Blocks that did not enter the memory tier because no page was ready.",
    "memory_hits": "Blocks returned to clients from the memory tier.",
    "memory_tier_bytes": "Memory that the blocks in the memory tier occupy.",
    "memory_tier_limit_bytes": "Current size of the memory tier, or 0 if the tier is off.",
    "memory_tier_ready_bytes": "Free memory that the memory tier has prepared for new blocks.",
    "namespace_clears": "Requests of clients to clear their namespace.",
    "prefix_blocks_copied": "Blocks copied to a card from another card, or from the memory tier.",
    "prefix_blocks_refreshed": "Blocks touched in the background so that a card keeps them while in use.",
    "prefix_copies_failed": "Copies of a prefix, or of one block from a peer, that failed or were shed.",
    "prefix_copies_pending": "Unfinished copies of a prefix or of one block from a peer, plus the backlog.",
    "protocol_errors": "Sessions closed because the client sent an invalid or incomplete frame.",
    "puts_duplicate": "Stored blocks that the card already had.",
    "puts_too_large": "Blocks not stored because they exceed the maximum value size or do not fit a card.",
    "region_bytes": "Memory that clients have registered for direct transfers.",
    "region_limit_bytes": "Limit on the memory that clients may register.",
    "regions_broken": "Registered memory regions that became unusable because their file was truncated.",
    "regions_refused": "Memory regions that clients could not register.",
    "regions_registered": "Memory regions that clients registered.",
    "sessions_closed": "Client sessions that have ended.",
    "sessions_opened": "Client sessions that have started.",
    "sessions_refused": "Client connections refused before a session started.",
    "tenant_requests_refused": "Requests refused because too many tenants were in use or had been cleared.",
    "sessions_stalled": "Sessions closed because the client read its replies too slowly.",
}
_PATH_METRICS: dict[str, tuple[str, Callable[[dataplane_pb2.PathStatus], float]]] = {
    "up": ("1 if this address of the card is connected.", lambda path: path.state == "live"),
    "in_use": ("1 if the path is up and no other path is preferred.", lambda path: path.in_use),
    "unencrypted": (
        "1 if the path is up, and blocks leave the host on it without TLS.",
        lambda path: path.protection == "none",
    ),
    "reconnects_total": ("Reconnections of the path.", lambda path: path.reconnects),
    "read_bytes_total": ("Bytes received over the path.", lambda path: path.read_bytes),
    "written_bytes_total": ("Bytes sent over the path.", lambda path: path.written_bytes),
}


@dataclass(frozen=True, slots=True)
class ReportFailure:
    """The Unix time and the error of the first of the reports that the cluster's leader has not accepted."""

    since: float
    error: str


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The state of a gateway's connection to its cluster.

    Attributes:
        last_answer: Unix time of the last successful read, or None if there was none.
        certificate_expiry: Unix times by certificate, `leaf` or `ca`.
        error: The reason why the latest read failed, or None.
        outages: The cause and the fix for each card that the cluster keeps out of service, by serial.
        report_failure: None if the leader has accepted the latest report.
    """

    stale: bool
    last_answer: float | None
    slots_moved: int
    cards_without_slot: int
    problems: int
    certificate_expiry: Mapping[str, float]
    error: str | None = None
    outages: Mapping[str, Alarm] = field(default_factory=dict)
    report_failure: ReportFailure | None = None


@dataclass(frozen=True, slots=True)
class GatewayStatus:
    """Contents of the status file.

    Attributes:
        cluster: None if the gateway's cards come from no cluster.
        dataplane: None while the dataplane is unreachable.
        reload_failed: The control loop rejected the latest configuration.
        started: Unix time at which the control loop started.
        written: Unix time at which this status was collected.
    """

    plan: GatewayPlan | None
    cluster: ClusterStatus | None
    plan_in_sync: bool
    dataplane: dataplane_pb2.GetStatusResponse | None
    reload_failed: bool
    started: float
    written: float

    def collect(self) -> Iterator[Metric]:
        """Yield the metric families, as a prometheus-client collector."""
        if self.cluster is not None:
            yield from _cluster_metrics(self.cluster)
        if self.plan is not None:
            labels = {"fingerprint": self.plan.fingerprint}
            yield _family("cluster_slot_plan_info", "Fingerprint of the slot plan.", [(labels, 1)])
            yield _gauge("plan_in_sync", "1 if the dataplane serves this plan.", self.plan_in_sync)
        yield from _process_metrics(self)
        if self.dataplane is not None:
            yield from _card_metrics(self.dataplane, self.plan)
            yield from _path_metrics(self.dataplane.cards)
            yield from _stats_metrics(self.dataplane)
            yield from _namespace_metrics(self.dataplane.namespaces)
            yield _latency_metric(self.dataplane.latency)
        yield _gauge("status_timestamp_seconds", "Time this file was written.", self.written)


def render(status: GatewayStatus) -> str:
    """Format the status file. Unknown values are omitted, so that stale data never appears current."""
    tenants = render_tenant_counters(status.dataplane.tenants) if status.dataplane else ""
    return tenants + generate_latest(status).decode()


def _process_metrics(status: GatewayStatus) -> Iterator[Metric]:
    dataplane = status.dataplane
    processes = [("control", package_version(), status.reload_failed)]
    starts = [({"process": "control"}, status.started)]
    yield _gauge("dataplane_up", "1 if the dataplane responds.", dataplane is not None)
    if dataplane is not None:
        processes.append(("dataplane", dataplane.version, dataplane.reload_failed))
        starts.append(({"process": "dataplane"}, dataplane.start_time_seconds))
        yield _gauge(
            "worker_stall_seconds", "Age of an unanswered heartbeat.", dataplane.worker_stall_seconds
        )
    versions = [({"process": name, "version": version}, 1) for name, version, _ in processes]
    yield _family("build_info", "Version of each process.", versions)
    yield _family("start_time_seconds", "Time at which each process started.", starts)
    reloads = [({"process": name}, not failed) for name, _, failed in processes]
    yield _family("config_last_reload_successful", "0 if the latest configuration was rejected.", reloads)


def _cluster_metrics(status: ClusterStatus) -> Iterator[Metric]:
    yield _gauge("cluster_answered", "1 if the last cluster read succeeded, 0 if stale.", not status.stale)
    if status.last_answer is not None:
        yield _gauge("cluster_last_answer_timestamp_seconds", "Time of the last read.", status.last_answer)
    # Export a gauge, because operators rely on this exact name and a counter would get the suffix `_total`.
    yield _gauge("cluster_slots_moved", "Cards moved to another slot since startup.", status.slots_moved)
    yield _gauge("cluster_problems", "Current problems in the cluster's records.", status.problems)
    yield _gauge(
        "cluster_cards_without_slot", "Unused cards beyond the card limit.", status.cards_without_slot
    )
    expiry = [({"certificate": name}, time) for name, time in status.certificate_expiry.items()]
    yield _family("certificate_expiry_timestamp_seconds", "Time at which the certificate expires.", expiry)


def _card_metrics(status: dataplane_pb2.GetStatusResponse, plan: GatewayPlan | None) -> Iterator[Metric]:
    active = {card.serial: card.active for card in status.cards}
    serials = [card.serial for card in plan.cards] if plan else sorted(active)
    yield _gauge("storage_groups_active", "Cards in use.", sum(active.values()))
    in_use = [({"group": serial}, active.get(serial, False)) for serial in serials]
    yield _family("storage_group_active", "1 if the card is in use.", in_use)
    states = [({"group": card.serial, "state": card.state}, 1) for card in status.cards]
    yield _family("storage_group_state", "State of the connection to the card.", states)
    faults = [({"group": card.serial, "fault": card.fault}, 1) for card in status.cards if card.fault]
    yield _family("storage_group_fault", "Current fault of the card, if any.", faults)
    local_reads = [
        ({"group": card.serial, "state": card.local_reads}, 1) for card in status.cards if card.local_reads
    ]
    yield _family(
        "storage_group_local_reads", "Whether the gateway reads the card's drives, or why not.", local_reads
    )
    for name, description in sorted(status.card_metric_help.items()):
        samples = [
            ({"group": card.serial}, card.metrics[name]) for card in status.cards if name in card.metrics
        ]
        yield _family(f"storage_group_{name}", description, samples)


def _path_metrics(cards: Iterable[dataplane_pb2.CardStatus]) -> Iterator[Metric]:
    paths = [({"group": card.serial, "path": path.address}, path) for card in cards for path in card.paths]
    for name, (description, value) in _PATH_METRICS.items():
        samples = [(labels, value(path)) for labels, path in paths]
        yield _family(f"storage_path_{name}", description, samples)
    faults = [(labels | {"fault": path.fault}, 1) for labels, path in paths if path.fault]
    yield _family("storage_path_fault", "Reason why the path is down, if it is.", faults)


def _stats_metrics(status: dataplane_pb2.GetStatusResponse) -> Iterator[Metric]:
    totals = dict(status.counters)
    for key in _SUMMED_MISSES:
        totals[key] = sum(namespace.counters.get(key, 0) for namespace in status.namespaces.values())
    values = sorted(totals.items())
    for key, value in values:
        if key in status.gauge_names:
            yield _gauge(key, _describe(key), value)
        elif prefix := _BY_REASON.get(key):
            parts = [(name, count) for name, count in values if name.startswith(prefix) and name != key]
            yield _counter(key, [({"reason": name.removeprefix(prefix)}, count) for name, count in parts])
        elif not key.startswith(tuple(_BY_REASON.values())):
            yield _counter(key, [({}, value)])


def _namespace_metrics(namespaces: Mapping[str, dataplane_pb2.NamespaceStatus]) -> Iterator[Metric]:
    # Kubernetes service discovery already uses the label `namespace`.
    rows = [({"cache_namespace": name}, namespaces[name].counters) for name in sorted(namespaces)]
    for key in sorted({key for _, counters in rows for key in counters} - {*_PROMPT_MISSES, *_PROMPT_TOKENS}):
        yield _counter(key, [(labels, counters.get(key, 0)) for labels, counters in rows], "namespace_")
    labelled = (
        ("misses", "Blocks of prompts that engines did not get.", "reason", _PROMPT_MISSES),
        ("tokens", "Tokens of the engines' prompts, by their source.", "source", _PROMPT_TOKENS),
    )
    for name, description, label, keys in labelled:
        samples = [
            (labels | {label: value}, counters.get(key, 0))
            for labels, counters in rows
            for key, value in keys.items()
        ]
        yield _family(f"namespace_prompt_{name}_total", description, samples)


def _latency_metric(histograms: Sequence[dataplane_pb2.LatencyHistogram]) -> Metric:
    family = HistogramMetricFamily(
        f"{PREFIX}request_duration_seconds",
        "Time from a client's request to its reply.",
        labels=["operation"],
    )
    for histogram in histograms:
        buckets = zip([*map(str, histogram.bounds), "+Inf"], accumulate(histogram.counts), strict=True)
        family.add_metric([histogram.operation], list(buckets), histogram.sum_seconds)
    return family


def _counter(key: str, samples: Iterable[Sample], scope: str = "") -> Metric:
    """Build the family of a STATS counter."""
    name = _RENAMED.get(key, key)
    return _family(f"{scope}{name}_total", _describe(key), samples)


def _describe(key: str) -> str:
    # During an upgrade, the dataplane may be newer than this process.
    return STATS_HELP.get(key, f"Undescribed value {key} of a newer dataplane.")


def _gauge(name: str, description: str, value: float) -> Metric:
    return _family(name, description, [({}, value)])


def _family(name: str, description: str, samples: Iterable[Sample]) -> Metric:
    """Build a metric family: a counter if the name ends in `_total`, otherwise a gauge."""
    for suffix, replacement, divisor in _UNITS:
        if name.endswith(suffix):
            name = name.removesuffix(suffix) + replacement
            samples = [(labels, value / divisor) for labels, value in samples]
    name = PREFIX + name
    family = Metric(
        name.removesuffix("_total"), description, "counter" if name.endswith("_total") else "gauge"
    )
    for labels, value in samples:
        family.add_sample(name, labels, value)
    return family
