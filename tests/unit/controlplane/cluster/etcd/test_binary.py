"""Finding, version-checking and installing the etcd binary."""

import stat
import subprocess
import sys
from pathlib import Path

import pytest

from controlplane.cluster.etcd.binary import MIN_VERSION, EtcdBinaryError, find_etcd
from tests.support.paths import REPO_ROOT


def program(directory: Path, version: str, name: str = "etcd") -> Path:
    """Create a script that prints an etcd version."""
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / name
    path.write_text(f"#!/bin/sh\necho 'etcd Version: {version}'\necho 'Git SHA: x'\n")
    path.chmod(path.stat().st_mode | stat.S_IXUSR)
    return path


@pytest.mark.parametrize("version", ["3.5.28", "3.5.30", "3.6.0", "3.10.1"])
def test_supported_versions(tmp_path: Path, version: str) -> None:
    found = find_etcd(program(tmp_path, version))
    assert found.version_text == version


@pytest.mark.parametrize(
    ("version", "why"),
    [
        ("3.4.23", "membership"),
        ("3.5.0", "corrupt"),
        ("3.5.1", "corrupt"),
        ("3.5.17", "fixes"),
        ("3.5.27", "fixes"),
        ("2.3.8", "membership"),
    ],
)
def test_old_versions_are_rejected_with_the_fix(tmp_path: Path, version: str, why: str) -> None:
    with pytest.raises(EtcdBinaryError, match=f"etcd {version}, which is too old.*{why}.*use 3.5.28"):
        find_etcd(program(tmp_path, version))


def test_configured_path_has_no_fallback(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(program(tmp_path / "bin", "3.5.30").parent))
    with pytest.raises(EtcdBinaryError, match="cannot run"):
        find_etcd(tmp_path / "missing")


def test_other_programs_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(EtcdBinaryError, match="is not an etcd server"):
        find_etcd(program(tmp_path, "unknown"))
    broken = program(tmp_path, "3.5.30", "broken")
    broken.write_text("#!/bin/sh\necho no >&2\nexit 3\n")
    with pytest.raises(EtcdBinaryError, match="failed: no"):
        find_etcd(broken)


def test_search_order_is_virtual_environment_then_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "executable", str(tmp_path / "venv/python"))
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    with pytest.raises(EtcdBinaryError, match="not found"):
        find_etcd()
    on_path = program(tmp_path / "bin", "3.5.28")
    assert find_etcd().path == on_path
    in_venv = program(tmp_path / "venv", "3.5.29")
    assert find_etcd().path == in_venv


def test_install_script_replaces_only_its_own_old_etcd(tmp_path: Path) -> None:
    def install(*options: str) -> int:
        command = [str(REPO_ROOT / "deploy/install-etcd.sh"), *options, str(tmp_path / "venv")]
        environment = {"PATH": f"{tmp_path / 'bin'}:/usr/bin:/bin", "AKV_ETCD_MIRROR": str(tmp_path)}
        return subprocess.run(command, env=environment, timeout=60, check=False).returncode

    major, minor, patch = MIN_VERSION
    target = program(tmp_path / "venv", f"{major}.{minor}.{patch - 1}")
    for name in ("etcd", "etcdctl", "etcdutl"):
        program(tmp_path / "bin", f"{major}.{minor}.{patch}", name)
    foreign = target.read_text()
    assert (install(), target.read_text()) == (1, foreign)
    target.unlink()
    assert install() == 0
    target.write_text(foreign)
    assert [install("--check"), install(), install("--check")] == [1, 0, 0]
    assert find_etcd(target).version == MIN_VERSION
    assert target.with_name("etcdctl").exists()
