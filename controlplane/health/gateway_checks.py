"""The `doctor` checks of the gateways' reports: their speed, and the encryption of their paths."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace

from akv.v1 import cache_pb2 as pb
from controlplane.gateway.throughput import WORKER_RATE, workers_for_rate
from controlplane.health.findings import Finding, ok, warning

PLAIN_TCP_ALLOWED = "any plain TCP that allow_plain_tcp permits on this host"
_NAME = "gateway-speed"
_MAX_FINDINGS = 8
_MAX_NAMED_HOSTS = 3
_MAX_NAMED_PATHS = 8


def check_gateway_speed(
    gateways: Iterable[pb.ConnectedGateway],
    drive_rate: float | None = None,
    setting: str = "thread_pool_size",
    worker_rate: float = WORKER_RATE,
) -> list[Finding]:
    """Check whether the gateways have enough workers, and return the findings with warnings first.

    Gateways with identical results share one finding, and gateways with outdated reports are skipped. A
    gateway that is the bottleneck gets a warning only if its host has the cores for more workers.

    Args:
        gateways: The gateways that have sent a report.
        drive_rate: Throughput of the drives on the gateway's own host in bytes per second, or 0 if unknown.
            None means that the cards are remote, so the speed of the network links applies instead.
        setting: Name of the setting that controls the number of workers, for use in the messages.
        worker_rate: Bytes per second that one worker moves.
    """
    hosts: defaultdict[Finding, list[str]] = defaultdict(list)
    for gateway in gateways:
        if gateway.capacity.workers and not gateway.late:
            hosts[_check(gateway.capacity, drive_rate, setting, worker_rate)].append(gateway.hostname)
    kinds = sorted(hosts, key=lambda finding: (finding.result == "ok", -len(hosts[finding])))
    return [replace(kind, text=f"{_names(hosts[kind])}: {kind.text}") for kind in kinds[:_MAX_FINDINGS]]


def _check(
    capacity: pb.GatewayCapacity, drive_rate: float | None, setting: str, worker_rate: float
) -> Finding:
    running = min(capacity.workers, capacity.cores)
    rate = running * worker_rate
    supply = capacity.link_bytes_per_second if drive_rate is None else drive_rate

    text = "1 worker" if capacity.workers == 1 else f"{capacity.workers} workers"
    if running < capacity.workers:
        text += f" with a CPU limit of {capacity.cores}"
    text += f" can move about {rate / 1e9:.0f} GB/s"
    if supply:
        text += f", and the {'links' if drive_rate is None else 'drives about'} {supply / 1e9:.3g} GB/s"
    if capacity.saturated:
        text += "; the gateway was fully busy a short while ago"
    elif rate < supply:
        text += "; the gateway is the limit"
    else:
        return ok(_NAME, text)

    wanted = workers_for_rate(capacity.host_cores, max(supply, 2 * rate) if capacity.saturated else supply)
    if wanted <= running:
        return ok(_NAME, f"{text}, but a higher {setting} would take cores from the engines")
    steps = []
    if capacity.workers < wanted:
        steps.append(f"set {setting} to {wanted}")
    if capacity.cores < wanted:
        steps.append(f"let the gateway use {wanted} cores (its CPU limit, cpuset or core_list)")
    return warning(_NAME, text, ", and ".join(steps))


def check_gateway_encryption(gateways: Iterable[pb.ConnectedGateway], *, allow_plain_tcp: bool) -> Finding:
    """Report the paths that a cluster's gateways use without encryption, given this host's own setting."""
    hosts: defaultdict[str, list[str]] = defaultdict(list)
    for gateway in gateways:
        for path in gateway.unencrypted_paths:
            hosts[path].append(gateway.hostname)
    unencrypted = [PLAIN_TCP_ALLOWED] if allow_plain_tcp else []
    unencrypted += (f"{path} from {_names(hosts[path])}" for path in sorted(hosts))
    return encryption_finding(unencrypted)


def encryption_finding(unencrypted: Sequence[str]) -> Finding:
    """Summarize the descriptions of the unencrypted paths. The operator chose them, so the check passes."""
    if not unencrypted:
        return ok("encryption", "all blocks between hosts are encrypted with TLS")
    text = "; ".join(unencrypted[:_MAX_NAMED_PATHS])
    if len(unencrypted) > _MAX_NAMED_PATHS:
        text += f"; and {len(unencrypted) - _MAX_NAMED_PATHS} more"
    return ok("encryption", f"not encrypted: {text}")


def _names(hosts: list[str]) -> str:
    names = ", ".join(sorted(hosts)[:_MAX_NAMED_HOSTS])
    others = len(hosts) - _MAX_NAMED_HOSTS
    return f"{names} and {others} more" if others > 0 else names
