"""Exporters over mTLS, scraped by the leader and by Prometheus."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from controlplane.cluster.doctor.local_checks import check_exporter
from controlplane.cluster.monitoring.metric_sources import (
    ExporterSource,
    HostEndpoints,
    HostSample,
    MetricsSnapshot,
    PrometheusSource,
)
from controlplane.cluster.monitoring.scrape_config import (
    HostTargets,
    prometheus_config,
    scrape_files,
    write_changed,
)
from controlplane.health.findings import Finding
from controlplane.security.credentials import CredentialFiles
from controlplane.security.exporter_tls import exporter_ca_path, scraper_tls, write_exporter_credentials
from controlplane.security.pki import Role
from tests.support.addresses import LoopbackNet
from tests.support.cluster_hosts import EXPORTER_PORT, ClusterHost, card
from tests.support.pki import TestAuthority
from tests.support.procs import mark_logs, wait_until
from tests.support.prometheus import PORT, scrape_checked, start_prometheus

SCRAPE_SECONDS = 0.5


@dataclass
class Exporter:
    """A card exporter that was started before its host had a certificate, and has one now."""

    host: ClusterHost
    authority: TestAuthority
    credentials: CredentialFiles

    @property
    def endpoint(self) -> str:
        return f"{self.host.address}:{EXPORTER_PORT}"

    def trusting(self, files: CredentialFiles) -> CredentialFiles:
        """Make a client trust this exporter, so that only the exporter can refuse the connection."""
        exporter_ca_path(files).write_bytes(exporter_ca_path(self.credentials).read_bytes())
        return files

    def renew(self) -> None:
        write_exporter_credentials(self.authority.authority, self.credentials, self.host.exporter_tls_dir)

    def read(self, files: CredentialFiles | None) -> HostSample:
        tls = scraper_tls(files) if files is not None else None
        return read(ExporterSource(30.0, tls), self.endpoint)


def read(source: ExporterSource | PrometheusSource, endpoint: str) -> HostSample:
    async def once() -> MetricsSnapshot:
        try:
            return await source.read({"s1": HostEndpoints(endpoint, tls=True)})
        finally:
            await source.close()

    return asyncio.run(once()).samples["s1"]


@pytest.fixture(scope="module")
def exporter(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Exporter]:
    directory = tmp_path_factory.mktemp("tls")
    host = ClusterHost("s1", LoopbackNet.pick().host(1), directory / "s1", secure=True)
    host.set_cards(card(0))
    host.start_exporter()
    program = host.exporter
    assert program is not None
    authority = TestAuthority(directory)
    credentials = authority.issue(Role.HOST, "s1")
    host.pki_dir.parent.mkdir(parents=True)
    credentials.key.parent.rename(host.pki_dir)
    files = CredentialFiles.in_directory(host.pki_dir)
    mark = mark_logs()
    write_exporter_credentials(authority.authority, files, host.exporter_tls_dir)
    program.wait_event("ready", 30.0, after=mark, where=lambda event: event["tls"])
    yield Exporter(host, authority, files)
    program.stop()


def test_cluster_host_can_scrape(exporter: Exporter) -> None:
    assert exporter.read(exporter.credentials).status == {"L0P0": 1.0}


def test_doctor_reports_a_tls_mismatch(exporter: Exporter, tmp_path: Path) -> None:
    def check(files: CredentialFiles | None) -> Finding:
        tls = scraper_tls(files) if files else None
        return asyncio.run(check_exporter(exporter.endpoint, tls))

    assert check(exporter.credentials).result == "ok"
    for files in (None, exporter.trusting(TestAuthority(tmp_path).issue(Role.HOST, "s1"))):
        finding = check(files)
        assert finding.result == "warning"
        assert "--tls-dir" in finding.remedy


def test_certificate_expiry_is_exported(exporter: Exporter) -> None:
    context = scraper_tls(exporter.credentials).context()
    context.check_hostname = False
    samples = dict(line.rsplit(" ", 1) for line in scrape_checked(exporter.endpoint, context).splitlines())
    served = CredentialFiles.in_directory(exporter.host.pki_dir).load().certificate
    expiry = samples['xkv_host_certificate_expiry_timestamp_seconds{certificate="leaf"}']
    assert float(expiry) == served.not_valid_after_utc.timestamp()


def test_missing_or_foreign_certificate_is_rejected(exporter: Exporter, tmp_path: Path) -> None:
    foreign = TestAuthority(tmp_path).issue(Role.HOST, "s1")
    for files in (None, exporter.trusting(foreign)):
        sample = exporter.read(files)
        assert not sample.status
        assert sample.error


def test_gateway_certificate_cannot_impersonate_exporter(
    exporter: Exporter, loopback_net: LoopbackNet
) -> None:
    files = exporter.authority.issue(Role.GATEWAY, "pod-1")
    impostor = ClusterHost("s9", loopback_net.host(9), files.key.parent / "s9", secure=True)
    impostor.set_cards(card(0))
    impostor.pki_dir.parent.mkdir(parents=True)
    files.ca.with_name("client-ca.pem").symlink_to(files.ca)
    impostor.exporter_tls_dir.symlink_to(files.key.parent)
    impostor.start_exporter()
    try:
        tls = scraper_tls(exporter.credentials)
        sample = read(ExporterSource(30.0, tls), f"{impostor.address}:{EXPORTER_PORT}")
        assert "is not a host of this cluster" in str(sample.error)
    finally:
        impostor.stop()


def test_renewed_certificate_is_loaded_and_truncated_one_ignored(exporter: Exporter) -> None:
    program = exporter.host.exporter
    assert program is not None
    certificate = exporter.host.exporter_tls_dir / "cert.pem"
    certificate.write_bytes(certificate.read_bytes()[:100])
    assert exporter.read(exporter.credentials).status == {"L0P0": 1.0}
    mark = mark_logs()
    exporter.renew()
    program.wait_event("certificate reloaded", after=mark)
    assert exporter.read(exporter.credentials).status == {"L0P0": 1.0}


def test_prometheus_scrapes_with_generated_config(
    exporter: Exporter, tmp_path: Path, loopback_net: LoopbackNet
) -> None:
    targets = [HostTargets("s1", False, exporter.endpoint, "", (), tls=True)]
    config = prometheus_config(SCRAPE_SECONDS, exporter.credentials)
    write_changed(tmp_path, {**scrape_files(targets), "prometheus.yml": config})
    server = start_prometheus(tmp_path, loopback_net.host(2), tmp_path / "data")
    try:
        url = f"http://{loopback_net.host(2)}:{PORT}"
        wait_until(
            lambda: read(PrometheusSource(url, 2.0, 5.0), exporter.endpoint).status == {"L0P0": 1.0},
            "Prometheus has scraped it",
            30.0,
            every=0.2,
        )
    finally:
        server.stop()


def test_exporter_trusts_only_the_cluster_that_its_host_has_moved_to(
    exporter: Exporter, tmp_path: Path
) -> None:
    old = exporter.authority.issue(Role.HOST, "s2")
    exporter.authority = TestAuthority(tmp_path)
    new, own = exporter.authority.issue(Role.HOST, "s1"), exporter.credentials
    for source, target in ((new.ca, own.ca), (new.key, own.key), (new.certificate, own.certificate)):
        target.write_bytes(source.read_bytes())
    exporter.renew()
    wait_until(lambda: exporter.read(own).status == {"L0P0": 1.0}, "the new cluster scrapes it", 30.0)
    assert not exporter.read(exporter.trusting(old)).status
