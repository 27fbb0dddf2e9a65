"""`doctor` on an etcd that lacks the fix for CVE-2026-73500."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from controlplane.cluster.doctor.etcd_release import check_etcd_release
from controlplane.cluster.settings import ETCD_IMAGE, ClusterSettings


def install(directory: Path, version: str) -> Path:
    program = directory / "etcd"
    program.write_text(f"#!/bin/sh\necho 'etcd Version: {version}'\n")
    program.chmod(0o755)
    return program


@pytest.mark.parametrize(
    ("version", "wanted"),
    [
        ("3.5.32", "3.5.33"),
        ("3.5.33", None),
        ("3.6.0", "3.6.14"),
        ("3.6.13", "3.6.14"),
        ("3.6.14", None),
        ("3.7.0-rc.1", "3.7.1"),
        ("3.10.0", None),
    ],
)
def test_remedy_names_the_fix_of_the_same_minor_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: str, wanted: str | None
) -> None:
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    install(tmp_path, version)
    for running in (None, version):
        finding = check_etcd_release(ClusterSettings(), running)
        assert finding.result == ("warning" if wanted else "ok")
        assert (f"{wanted} with `deploy/install-etcd.sh {tmp_path}`" in finding.remedy) == bool(wanted)


def test_warning_stays_until_the_new_binary_runs(tmp_path: Path) -> None:
    settings = ClusterSettings.model_validate({"AWC_ETCD_BINARY": install(tmp_path, "3.5.30")})
    assert "AWC_ETCD_BINARY" in check_etcd_release(settings, "3.5.30").remedy
    install(tmp_path, "3.5.33")
    finding = check_etcd_release(settings, "3.5.30")
    assert (finding.result, "is installed: restart" in finding.remedy) == ("warning", True)
    assert check_etcd_release(settings, "3.5.33").result == "ok"


def test_docker_runner_is_judged_by_its_running_member() -> None:
    settings = ClusterSettings.model_validate({"AWC_ETCD_RUNNER": "docker"})
    assert check_etcd_release(settings, None).result == "skipped"
    assert "AWC_ETCD_IMAGE" in check_etcd_release(settings, "3.5.30").remedy
    assert check_etcd_release(settings, ETCD_IMAGE.rpartition(":v")[2]).result == "ok"
