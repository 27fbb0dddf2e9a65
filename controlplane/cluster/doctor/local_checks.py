"""Checks of the local host: ports, exporter, disk, etcd binary, card CLI and serials."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import socket
import tempfile
import time
from pathlib import Path

from controlplane.base.addresses import HostPort
from controlplane.cluster.etcd.binary import EtcdBinaryError, find_etcd, install_hint
from controlplane.cluster.monitoring.metric_sources import MAX_EXPORTER_BYTES, HttpReader, HttpReadError
from controlplane.cluster.settings import DOCKER, ClusterSettings
from controlplane.health.card_cli import CardCli, CardCliError, ListedCard
from controlplane.health.findings import Finding, failed, ok, skipped, warning
from controlplane.health.identify import CardIdentifier, IdentifyError, SubsystemIdentity
from controlplane.model.alarms import drive_alarms
from controlplane.security.http_tls import HttpTls

# etcd recommends a p99 fdatasync latency below 10 ms. A latency above the 100 ms heartbeat interval causes
# leader elections.
FSYNC_GOOD_MS, FSYNC_BAD_MS = 10.0, 100.0
FSYNC_BYTES, FSYNC_WRITES, FSYNC_SECONDS = 2300, 200, 3.0
MIN_FREE_BYTES = 4 << 30
CONNECT_SECONDS = 2.0
SCRAPE_SECONDS = 5.0


def check_port(name: str, endpoint: HostPort, service: str) -> Finding:
    """Check that `endpoint` can be bound for `service`, and return the finding under the ID `name`."""
    family = socket.AF_INET6 if ":" in endpoint.host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            sock.bind((endpoint.host, endpoint.port))
        except OSError as error:
            remedy = f"stop the process that uses it (see ss -ltnp), or choose another port for {service}"
            if error.errno == errno.EADDRNOTAVAIL:
                remedy = "correct AWC_ADDRESS or AWC_LISTEN_ADDRESS: it must be an address of this host"
            return failed(name, f"cannot bind {endpoint} for {service}: {error.strerror}", remedy)
    return ok(name, f"{endpoint} is free for {service}")


async def check_listening(name: str, endpoint: str, service: str, remedy: str) -> Finding:
    """Warn if `endpoint` does not accept TCP connections."""
    reason = await connect_error(endpoint)
    return (
        warning(name, f"{service} at {endpoint}: {reason}", remedy)
        if reason
        else ok(name, f"{service} is listening on {endpoint}")
    )


async def check_exporter(endpoint: str, tls: HttpTls | None) -> Finding:
    """Warn unless the exporter at `endpoint` can be scraped, over HTTPS if `tls` is given."""
    subject = f"card or witness exporter at {endpoint}"
    if reason := await connect_error(endpoint):
        remedy = (
            "start `akv-exporter card`, or `akv-exporter witness` on a witness; "
            "card health is unknown without it"
        )
        return warning("exporter", f"{subject}: {reason}", remedy)
    scheme = "https" if tls else "http"
    reader = HttpReader(SCRAPE_SECONDS, MAX_EXPORTER_BYTES, tls)
    try:
        await reader.get(f"{scheme}://{endpoint}/metrics")
    except HttpReadError as error:
        remedy = (
            "see its log; it needs --tls-dir set to AWC_EXPORTER_TLS_DIR if AWC_EXPORTER_TLS=1, "
            "and no --tls-dir otherwise"
        )
        return warning("exporter", f"{subject} is listening, but over {scheme} it {error}", remedy)
    finally:
        await reader.close()
    return ok("exporter", f"{subject} serves metrics over {scheme}")


async def connect_error(endpoint: str) -> str | None:
    """Try a TCP connection to ADDRESS:PORT. Return the error, or None on success."""
    host, _, port = endpoint.rpartition(":")
    try:
        async with asyncio.timeout(CONNECT_SECONDS):
            _, writer = await asyncio.open_connection(host.strip("[]"), int(port))
    except TimeoutError:
        return f"timed out after {CONNECT_SECONDS:g} s"
    except (OSError, ValueError) as error:
        return (error.strerror if isinstance(error, OSError) and error.strerror else str(error)) or "refused"
    writer.close()
    return None


def check_disk(data_dir: Path) -> list[Finding]:
    """Check free space and fdatasync latency for etcd's data. Blocks for about 3 s at most."""
    directory = _nearest_directory(data_dir)
    try:
        free = shutil.disk_usage(directory).free
        p99_ms = _fsync_ms(directory)
    except OSError as error:
        remedy = f"make {data_dir} writable for the service's user"
        return [failed("disk-latency", f"cannot write to {directory}: {error}", remedy)]
    return [check_free_space(directory, free), check_fsync_latency(directory, p99_ms)]


def check_free_space(directory: Path, free: int) -> Finding:
    """Warn unless `free` bytes can hold etcd's data and one archived copy."""
    text = f"{free / 2**30:.1f} GiB free in {directory}"
    if free >= MIN_FREE_BYTES:
        return ok("disk-space", text)
    return warning("disk-space", text, f"free {MIN_FREE_BYTES >> 30} GiB, or move AWC_DATA_DIR")


def check_fsync_latency(directory: Path, milliseconds: float) -> Finding:
    """Grade a p99 fdatasync latency against etcd's requirements."""
    text = f"p99 fdatasync latency in {directory} is {milliseconds:.1f} ms"
    remedy = "put AWC_DATA_DIR on a dedicated local SSD"
    if milliseconds > FSYNC_BAD_MS:
        return failed("disk-latency", f"{text}, etcd needs {FSYNC_BAD_MS:g} ms at most", remedy)
    if milliseconds > FSYNC_GOOD_MS:
        return warning("disk-latency", f"{text}, {FSYNC_GOOD_MS:g} ms or less is recommended", remedy)
    return ok("disk-latency", text)


def _nearest_directory(path: Path) -> Path:
    return next(directory for directory in (path, *path.parents) if directory.is_dir())


def _fsync_ms(directory: Path) -> float:
    """Measure the p99 latency, in milliseconds, of appending and syncing a typical WAL entry."""
    latencies: list[float] = []
    deadline = time.monotonic() + FSYNC_SECONDS
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        while len(latencies) < FSYNC_WRITES and time.monotonic() < deadline:
            started_at = time.monotonic()
            file.write(bytes(FSYNC_BYTES))
            os.fdatasync(file.fileno())
            latencies.append((time.monotonic() - started_at) * 1000)
    return sorted(latencies)[max(0, int(len(latencies) * 0.99) - 1)]


def check_runner(settings: ClusterSettings) -> Finding:
    """Check the etcd binary or Docker, depending on AWC_ETCD_RUNNER. Blocking."""
    if settings.etcd_runner == DOCKER:
        from controlplane.cluster.doctor.docker_check import check_docker  # noqa: PLC0415 - slow import

        return check_docker(settings.docker_socket, settings.etcd_image)
    return check_etcd(settings.etcd_binary)


def check_etcd(configured: Path | None) -> Finding:
    """Check that a supported etcd binary is installed. Blocking."""
    try:
        binary = find_etcd(configured)
    except EtcdBinaryError as error:
        return failed("etcd-binary", str(error), install_hint())
    return ok("etcd-binary", f"{binary.path} is etcd {binary.version_text}")


async def check_cards(settings: ClusterSettings, cli: CardCli) -> tuple[list[Finding], list[ListedCard]]:
    """Run the card CLI and verify each serial. Return the findings and the listed cards."""
    try:
        cards = await cli.list_cards()
    except CardCliError as error:
        if settings.witness:
            return [skipped("card-cli", f"not required on a witness host ({error})")], []
        remedy = "correct AWC_CARD_CLI; this host's cards cannot be discovered without it"
        return [failed("card-cli", str(error), remedy)], []
    findings = [ok("card-cli", f"cards listed: {len(cards)}")]
    if not cards and not settings.witness:
        findings = [warning("card-cli", "no cards listed", "start the cards, or set AWC_WITNESS=1")]
    findings += [
        failed(f"drive-{card.device}", f"{card.serial}: {card.drive_error}", "repair or replace the drive")
        for card in cards
        if card.drive_error
    ]
    findings += [
        warning(alarm.name, f"{alarm.subject}: {alarm.text}", alarm.remedy)
        for card in cards
        for alarm in drive_alarms(card.serial, card.drive_warnings)
    ]
    identify = settings.card_identifier()
    checks = [_check_serial(card, settings.xdp_serials.get(card.device), identify) for card in cards]
    return findings + list(await asyncio.gather(*checks)), list(cards)


async def _check_serial(card: ListedCard, override: str | None, identify: CardIdentifier) -> Finding:
    name, serial = f"serial-{card.device}", override or card.serial
    if card.state != "running" or not card.paths:
        return warning(
            name, f"{card.device} ({serial}) is not running", "start the card to verify its serial"
        )
    # Prefer TCP, because in a storage pod only the cards have RDMA devices, and this service has none.
    path = next((path for path in card.paths if path.transport == "tcp"), card.paths[0])
    try:
        identity: SubsystemIdentity = await identify.identify(path, card.nqn)
    except IdentifyError as error:
        remedy = (
            "check NVMe-oF connectivity and AWC_DHCHAP_SECRET_FILE; after AWC_CARD_CHECK_SECONDS the card is "
            "registered unverified"
        )
        return warning(name, f"cannot identify {card.device} ({serial}): {error}", remedy)
    if identity.serial != serial:
        text = f"{card.device} is listed as {serial} but reports serial {identity.serial}"
        remedy = f"set AWC_XDP_SERIALS={card.device}:{identity.serial} in adpcli_compat.env and restart"
        return failed(name, text, remedy)
    return ok(name, f"{card.device} reports serial {serial}")
