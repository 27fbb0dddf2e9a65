"""Individual doctor checks."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from akv.v1 import cluster_pb2 as pb
from controlplane.base.addresses import HostPort
from controlplane.base.request_errors import InvalidRequest
from controlplane.cluster.doctor.local_checks import (
    check_disk,
    check_etcd,
    check_free_space,
    check_fsync_latency,
    check_listening,
    check_port,
)
from controlplane.cluster.doctor.peer_checks import check_clock_skew, check_name_resolution, check_peer
from controlplane.health.findings import Finding
from tests.support.addresses import LoopbackNet, free_port

DATA_DIR = Path("/var/lib/etcd")


def result_and_remedy(finding: Finding) -> tuple[str, str]:
    """Return both, asserting that exactly the warnings and failures have a remedy."""
    assert bool(finding.remedy) == (finding.result in {"failed", "warning"}), finding
    return finding.result, finding.remedy


@contextlib.contextmanager
def listening(host: str) -> Iterator[int]:
    with socket.create_server((host, 0)) as server:
        yield server.getsockname()[1]


def test_port_check(loopback_net: LoopbackNet) -> None:
    host = loopback_net.host(1)
    assert (
        result_and_remedy(check_port("port-2379", HostPort(host, free_port(host)), "etcd clients"))[0] == "ok"
    )
    with listening(host) as port:
        result, remedy = result_and_remedy(check_port("port-2379", HostPort(host, port), "etcd clients"))
    assert (result, "ss -ltnp" in remedy) == ("failed", True)
    result, remedy = result_and_remedy(check_port("port-2379", HostPort("192.0.2.1", 2379), "etcd clients"))
    assert (result, "correct AWC_ADDRESS" in remedy) == ("failed", True)


def test_listening_check(loopback_net: LoopbackNet) -> None:
    host = loopback_net.host(1)

    def check(port: int) -> Finding:
        return asyncio.run(check_listening("prometheus", f"{host}:{port}", "Prometheus", "start Prometheus"))

    with listening(host) as port:
        assert result_and_remedy(check(port))[0] == "ok"
    assert result_and_remedy(check(free_port(host))) == ("warning", "start Prometheus")


def test_disk_space_and_latency_thresholds() -> None:
    assert result_and_remedy(check_free_space(DATA_DIR, 4 << 30))[0] == "ok"
    assert result_and_remedy(check_free_space(DATA_DIR, (4 << 30) - 1)) == (
        "warning",
        "free 4 GiB, or move AWC_DATA_DIR",
    )
    results = [result_and_remedy(check_fsync_latency(DATA_DIR, ms))[0] for ms in (10.0, 10.1, 100.0, 100.1)]
    assert results == ["ok", "warning", "warning", "failed"]


def test_writable_and_unwritable_data_directory(tmp_path: Path) -> None:
    assert [finding.name for finding in check_disk(tmp_path / "etcd")] == ["disk-space", "disk-latency"]
    assert not list(tmp_path.iterdir()), "no temporary file remains"
    (finding,) = check_disk(Path("/proc/etcd"))
    assert (result_and_remedy(finding)[0], "cannot write" in finding.text) == ("failed", True)


def etcd_of(directory: Path, version: str) -> Path:
    program = directory / "etcd"
    program.write_text(f"#!/bin/sh\necho 'etcd Version: {version}'\n")
    program.chmod(program.stat().st_mode | stat.S_IXUSR)
    return program


def test_etcd_binary_check(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    good, old = etcd_of(tmp_path, "3.5.30"), tmp_path / "old"
    old.mkdir()
    bad = etcd_of(old, "3.5.1")
    assert result_and_remedy(check_etcd(good))[0] == "ok"
    result, remedy = result_and_remedy(check_etcd(bad))
    assert (result, "AWC_ETCD_BINARY" in remedy) == ("failed", True)
    assert result_and_remedy(check_etcd(tmp_path / "none"))[0] == "failed"
    monkeypatch.setattr("sys.executable", str(tmp_path / "empty/python"))
    monkeypatch.setenv("PATH", str(old))
    assert result_and_remedy(check_etcd(None))[0] == "failed"
    monkeypatch.setenv("PATH", str(tmp_path / "empty"))
    result, remedy = result_and_remedy(check_etcd(None))
    assert (result, "install etcd" in remedy) == ("failed", True)


@pytest.mark.parametrize(
    ("difference", "round_trip", "result"),
    [
        (0.9, 0.0, "ok"),
        (-1.2, 0.3, "ok"),  # within the measurement uncertainty
        (1.2, 0.1, "warning"),
        (-30.2, 0.1, "failed"),
        (30.2, 0.1, "failed"),
    ],
)
def test_clock_skew(difference: float, round_trip: float, result: str) -> None:
    finding = check_clock_skew("storage-2", difference, round_trip)
    assert finding.name == "clock-storage-2"
    assert (result_and_remedy(finding)[0], "chrony" in finding.remedy) == (result, result != "ok")


def test_names_must_resolve_in_both_directions() -> None:
    assert (
        result_and_remedy(check_name_resolution("storage-1", "storage-2", ["192.0.2.2"], ["192.0.2.1"]))[0]
        == "ok"
    )
    finding = check_name_resolution("storage-1", "storage-2", [], ["192.0.2.1"])
    assert (result_and_remedy(finding)[0], "storage-2 on this host" in finding.text) == ("warning", True)
    finding = check_name_resolution("storage-1", "storage-2", ["192.0.2.2"], [])
    assert (result_and_remedy(finding)[0], "storage-1 on storage-2" in finding.text) == ("warning", True)


async def test_check_peer_reports_reachability_dns_and_time(loopback_net: LoopbackNet) -> None:
    host = loopback_net.host(1)
    closed = f"{host}:{free_port(host)}"
    with listening(host) as port:
        request = pb.CheckPeerRequest(host="localhost", endpoints=[f"{host}:{port}", closed])
        response = await check_peer("storage-2", request)
    assert [entry.endpoint for entry in response.unreachable] == [closed]
    assert response.unreachable[0].reason
    assert "127.0.0.1" in response.resolved
    assert response.time > 0
    unresolved = await check_peer("storage-2", pb.CheckPeerRequest(host="nobody.invalid"))
    assert list(unresolved.resolved) == []


@pytest.mark.parametrize("endpoints", [["storage-1"], ["a:b"], ["127.0.0.1:1"] * 9])
async def test_check_peer_rejects_invalid_or_too_many_endpoints(endpoints: list[str]) -> None:
    with pytest.raises(InvalidRequest):
        await check_peer("storage-2", pb.CheckPeerRequest(host="storage-1", endpoints=endpoints))
