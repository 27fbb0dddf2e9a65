"""Generate prometheus.yml, the scrape targets and the ping targets from the cluster's records.

Files are replaced atomically and only when they change. They are left alone while etcd is unavailable.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from controlplane.base.addresses import AddressError, canonical_address, is_ip_address
from controlplane.base.files import claim_files, write_atomically
from controlplane.base.logging import ChangeDetector, get_logger
from controlplane.cluster.settings import ClusterSettings
from controlplane.exporters.ping_targets import PingTarget, PingTargetsError, encode_targets, ping_targets
from controlplane.model.cards import ClusterSnapshot, HostRecord
from controlplane.security.credentials import CredentialFiles
from controlplane.security.exporter_tls import exporter_ca_path
from controlplane.security.pki import HOST_DNS_NAME

CARD_JOB, PING_JOB = "akv-cards", "akv-ping"
CONFIG_FILE = "prometheus.yml"
CARD_TARGETS, PING_TARGETS = "targets/cards.json", "targets/ping.json"
# A normal scrape is a few kilobytes. These limits protect Prometheus from a broken exporter.
_BODY_LIMIT, _SAMPLE_LIMIT = "4MB", 5000
_JOBS = {CARD_JOB: CARD_TARGETS, PING_JOB: PING_TARGETS}

PING_FILE = "ping-targets.json"

log = get_logger("monitoring")


@dataclass(frozen=True, slots=True)
class HostTargets:
    """A monitored host: HOST:PORT of its exporters (empty if absent) and its data addresses."""

    host: str
    witness: bool
    cards: str
    ping: str
    data_addresses: tuple[str, ...]
    tls: bool = False


def prometheus_config(
    scrape_seconds: float, tls: CredentialFiles | None = None, *, named: bool = False
) -> str:
    """Render prometheus.yml. Target paths are relative, so the directory can be mounted anywhere.

    Args:
        scrape_seconds: Scrape interval.
        tls: Credentials for exporters that serve HTTPS. These paths are absolute.
        named: The hosts have DNS names. Prometheus then verifies each host's name against its certificate, so
            that no host is mistaken for another.
    """
    interval, timeout = round(scrape_seconds * 1000), round(scrape_seconds * 800)
    jobs = "".join(
        f"""
  - job_name: {job}
    body_size_limit: {_BODY_LIMIT}
    sample_limit: {_SAMPLE_LIMIT}
    honor_timestamps: false
    file_sd_configs:
      - files: [{file}]
        refresh_interval: 30s
{_tls_config(tls, named) if tls is not None else ""}"""
        for job, file in _JOBS.items()
    )
    return f"""# Written by awide-cluster: changes are overwritten. Put rules of your own into rules/*.yml.
global:
  scrape_interval: {interval}ms
  scrape_timeout: {timeout}ms

rule_files: [rules/*.yml]

scrape_configs:{jobs}"""


def _tls_config(files: CredentialFiles, named: bool) -> str:
    """Render a job's tls_config. The `__scheme__` label selects HTTPS per target."""
    server_name = "" if named else f"      server_name: {HOST_DNS_NAME}\n"
    return f"""    tls_config:
      ca_file: {json.dumps(str(exporter_ca_path(files)))}
      cert_file: {json.dumps(str(files.certificate))}
      key_file: {json.dumps(str(files.key))}
{server_name}"""


def host_targets(snapshot: ClusterSnapshot, previous: Iterable[HostTargets]) -> tuple[HostTargets, ...]:
    """Return the targets of all enabled hosts. A host with unreadable records keeps its previous targets."""
    unreadable = {record.host for record in snapshot.unreadable if record.kind in {"node", "card"}}
    disabled = {record.host for record in snapshot.hosts if not record.enabled}
    kept = {old.host: old for old in previous if old.host in unreadable - disabled}
    paths: dict[str, set[str]] = {}
    for card in snapshot.cards:
        paths.setdefault(card.host, set()).update(path.traddr for path in card.paths)
    current = {
        record.host: _targets(record, paths.get(record.host, set()))
        for record in snapshot.hosts
        if record.enabled
    }
    return tuple(sorted({**current, **kept}.values(), key=lambda target: target.host))


def _targets(record: HostRecord, card_addresses: set[str]) -> HostTargets:
    addresses = record.addresses
    declared = set(filter(None, map(_literal, addresses.get("data", "").split(","))))
    data = tuple(sorted(declared | card_addresses))
    return HostTargets(
        record.host,
        record.witness,
        addresses.get("exporter", ""),
        addresses.get("ping", ""),
        data,
        tls=addresses.get("metrics_scheme") == "https",
    )


def _literal(text: str) -> str | None:
    """Return the canonical form of an IP address, or None if it is invalid."""
    try:
        return canonical_address(text.strip())
    except AddressError:
        return None


def scrape_files(targets: Iterable[HostTargets]) -> Mapping[str, str]:
    """Return the contents of the file_sd target files, by relative path."""
    listed = list(targets)
    cards = [_group(target, target.cards) for target in listed if target.cards]
    ping = [_group(target, target.ping) for target in listed if target.ping]
    return {CARD_TARGETS: _json(cards), PING_TARGETS: _json(ping)}


def _group(target: HostTargets, endpoint: str) -> dict[str, object]:
    labels = {"host": target.host, "witness": str(int(target.witness))}
    if target.tls:
        labels["__scheme__"] = "https"
    return {"targets": [endpoint], "labels": labels}


def _json(value: object) -> str:
    return json.dumps(value, indent=1, sort_keys=True) + "\n"


def ping_destinations(own_host: str, targets: Iterable[HostTargets]) -> tuple[PingTarget, ...]:
    """Return the data addresses of all other hosts."""
    return tuple(
        PingTarget(target.host, address)
        for target in targets
        if target.host != own_host
        for address in target.data_addresses
    )


class ScrapeConfigWriter:
    """Keeps the files in AWC_MONITORING_DIR up to date."""

    def __init__(self, settings: ClusterSettings) -> None:
        self._settings = settings
        self._targets: tuple[HostTargets, ...] = ()
        self._log_dedup = ChangeDetector()

    async def write(self, snapshot: ClusterSnapshot) -> None:
        """Write the files that changed. A persistent error is logged once."""
        self._targets = host_targets(snapshot, self._targets)
        try:
            changed = await asyncio.to_thread(write_changed, self._settings.monitoring_dir, self._files())
        except (OSError, PingTargetsError) as error:
            if self._log_dedup.changed(str(error)):
                log.warning(
                    "cannot write monitoring files",
                    reason=str(error),
                    effect="the previous files stay in use",
                )
            return
        self._log_dedup.reset()
        if changed:
            log.info("monitoring files written", files=changed, hosts=len(self._targets))

    def _files(self) -> Mapping[str, str]:
        own = self._settings.host
        pings = encode_targets(ping_targets(own, ping_destinations(own, self._targets))).decode()
        settings = self._settings
        tls = CredentialFiles.in_directory(settings.pki_dir) if settings.exporter_tls else None
        config = prometheus_config(settings.scrape_seconds, tls, named=not is_ip_address(settings.address))
        return {**scrape_files(self._targets), PING_FILE: pings, CONFIG_FILE: config}


def write_changed(directory: Path, files: Mapping[str, str]) -> list[str]:
    """Replace the files whose content differs. They hold no secrets and are world-readable.

    Args:
        directory: An existing directory. A missing directory means that monitoring is not installed.
        files: Contents by relative path.

    Returns:
        The paths that were written.

    Raises:
        ForeignDataError: One of the files belongs to another program. No file was written.
        OSError: The directory is missing or a write failed.
    """
    if not directory.is_dir():
        raise FileNotFoundError(
            f"AWC_MONITORING_DIR={directory} is not a directory: create it, or set the directory that "
            "Prometheus reads"
        )
    claim_files(directory, files, "AWC_MONITORING_DIR")
    changed = []
    for name, content in files.items():
        path = directory / name
        if _content(path) == content.encode():
            continue
        path.parent.mkdir(exist_ok=True, mode=0o755)
        write_atomically(path, content, 0o644, durable=False)
        changed.append(name)
    return changed


def _content(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except OSError:
        return None
