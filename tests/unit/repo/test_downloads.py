"""The installers of etcd's release and of the first wheel, against a local server."""

import functools
import hashlib
import platform
import re
import shutil
import subprocess
import sys
import threading
import zipfile
from collections.abc import Iterator
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import pytest

from controlplane.cluster.etcd.binary import FIXED_VERSIONS
from tests.support.paths import REPO_ROOT
from tools.install_wheel import install_from_index

INSTALL_ETCD = REPO_ROOT / "deploy/install-etcd.sh"
RELEASE = re.findall(r"^readonly release=(\S+)", INSTALL_ETCD.read_text(), re.MULTILINE)[0]
PROGRAMS = ["etcd", "etcdctl", "etcdutl"]


@pytest.fixture
def url(tmp_path: Path) -> Iterator[str]:
    """Serves `tmp_path`."""
    handler = functools.partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with HTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def sha256(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def write_etcd(directory: Path, version: str) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for name in PROGRAMS:
        (directory / name).write_text(f"#!/bin/sh\necho etcd Version: {version}\n")
        (directory / name).chmod(0o755)


@pytest.fixture
def archive(tmp_path: Path) -> Path:
    architecture = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
    folder = tmp_path / RELEASE / f"etcd-{RELEASE}-linux-{architecture}"
    write_etcd(folder, RELEASE.removeprefix("v"))
    path = Path(shutil.make_archive(str(folder), "gztar", folder.parent, folder.name))
    path.with_name("SHA256SUMS").write_text(f"{'0' * 64}  other.zip\n{sha256(path)}  {path.name}\n")
    return path


def install_etcd(url: str, home: Path, on_path: str = "3.4.30") -> subprocess.CompletedProcess[str]:
    write_etcd(home / "old", on_path)
    environment = {"PATH": f"{home}/old:{Path(sys.executable).parent}:/usr/bin:/bin", "AKV_ETCD_MIRROR": url}
    command = [INSTALL_ETCD, home / "bin"]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.usefixtures("archive")
def test_etcd_release_is_installed_if_the_one_on_path_is_too_old(url: str, tmp_path: Path) -> None:
    result = install_etcd(url, tmp_path)
    assert result.returncode == 0, result.stderr
    for name in PROGRAMS:
        assert RELEASE.removeprefix("v") in (tmp_path / "bin" / name).read_text()


@pytest.mark.parametrize("damaged", ["*.tar.gz", "SHA256SUMS"])
def test_etcd_release_must_match_its_checksum(url: str, tmp_path: Path, archive: Path, damaged: str) -> None:
    next(archive.parent.glob(damaged)).write_bytes(b"")
    result = install_etcd(url, tmp_path)
    assert result.returncode == 1
    assert "checksum" in result.stderr
    assert not (tmp_path / "bin").exists()


def test_failed_etcd_download_names_the_fix(url: str, tmp_path: Path) -> None:
    result = install_etcd(url, tmp_path)
    assert result.returncode == 1
    assert "AKV_ETCD_MIRROR" in result.stderr


def installed_version(home: Path) -> str:
    return (home / "bin/etcd").read_text().split()[-1]


@pytest.mark.usefixtures("archive")
def test_etcd_without_the_fix_is_a_fallback_until_a_mirror_has_one_with_it(tmp_path: Path) -> None:
    for _ in range(2):
        result = install_etcd(str(tmp_path / "empty"), tmp_path, "3.5.30")
        assert (result.returncode, installed_version(tmp_path)) == (0, "3.5.30")
        assert "CVE-2026-73500" in result.stderr
    result = install_etcd(str(tmp_path), tmp_path, "3.5.30")
    assert (result.stderr, f"v{installed_version(tmp_path)}") == ("", RELEASE)


@pytest.mark.parametrize(("major", "minor", "patch"), FIXED_VERSIONS)
def test_installed_etcd_only_moves_up_within_its_minor_version(
    tmp_path: Path, major: int, minor: int, patch: int
) -> None:
    def offer(version: str) -> tuple[str, bool]:
        result = install_etcd(str(tmp_path / "empty"), tmp_path, version)
        return installed_version(tmp_path), "CVE-2026-73500" in result.stderr

    unfixed, fixed = (f"{major}.{minor}.{number}" for number in (patch - 1, patch))
    for version in (unfixed, "3.5.28", "3.99.0"):
        assert offer(version) == (unfixed, True)
    for version in (fixed, unfixed):
        assert offer(version) == (fixed, False)


@pytest.mark.usefixtures("archive")
def test_supported_etcd_of_the_operator_is_kept(url: str, tmp_path: Path) -> None:
    write_etcd(tmp_path / "bin", "3.5.30")
    result = install_etcd(url, tmp_path)
    assert (result.returncode, installed_version(tmp_path)) == (0, "3.5.30")
    assert "was not installed by akv" in result.stderr


def test_etcd_of_a_release_needs_no_download_and_no_permission_to_execute(tmp_path: Path) -> None:
    write_etcd(tmp_path / "release", "3.5.32")
    (tmp_path / "release/etcd").chmod(0o644)
    command: list[str | Path] = [INSTALL_ETCD, "--prefer-local", tmp_path / "bin", tmp_path / "release"]
    result = subprocess.run(
        command, env={"PATH": "/usr/bin:/bin"}, capture_output=True, timeout=60, check=True
    )
    assert installed_version(tmp_path) == "3.5.32"
    assert b"cannot download" not in result.stderr


def test_wheel_is_installed_without_pip_only_if_its_hash_is_locked(url: str, tmp_path: Path) -> None:
    wheel = tmp_path / f"tool-1.0-cp38-abi3-manylinux_2_17_{platform.machine()}.whl"
    with zipfile.ZipFile(wheel, "w") as contents:
        contents.writestr("tool.py", "")
    (tmp_path / "tool").mkdir()
    (tmp_path / "tool/index.html").write_text(f'<a href="../{wheel.name}#sha256=0">')
    lock = tmp_path / "tool.lock"

    lock.write_text(f"tool==1.0 --hash=sha256:{'0' * 64}")
    with pytest.raises(SystemExit, match="does not match"):
        install_from_index(url, lock, tmp_path / "site")
    assert not (tmp_path / "site").exists()

    lock.write_text(f"tool==1.0 --hash=sha256:{sha256(wheel)}")
    install_from_index(url, lock, tmp_path / "site")
    assert (tmp_path / "site/tool.py").exists()
