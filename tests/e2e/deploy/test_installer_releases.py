"""The installer's check of a release, and its removal of what a release no longer has."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.installer import VENV
from tests.support.next_release import write_checksums
from tests.support.paths import REPO_ROOT

pytestmark = pytest.mark.usefixtures("installer_venv")

UNITS = "etc/systemd/system"


def run(
    tree: Path, *arguments: str | Path, name: str = "install-awide-cluster.sh"
) -> subprocess.CompletedProcess[str]:
    command = [tree / "deploy" / name, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)


@pytest.fixture
def release(tmp_path: Path) -> Path:
    """A release whose wheels are empty files."""
    release = tmp_path / "dist"
    shutil.copytree(REPO_ROOT / "deploy", release / "deploy", ignore=shutil.ignore_patterns("helm"))
    for name in ("akv-1.whl", "wheels/grpcio-1-cp31-cp31-any.whl", "etcd/etcd"):
        (release / name).parent.mkdir(exist_ok=True)
        (release / name).touch()
    write_checksums(release)
    return release


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("akv-1.whl", "other", "akv-1.whl has changed"),
        ("etcd/etcd", None, "etcd/etcd is missing"),
        ("akv-2.whl", "", "not listed: akv-2.whl"),
        ("deploy/systemd/extra.service", "", "not listed: deploy/systemd/extra.service"),
        ("SHA256SUMS", None, "SHA256SUMS is missing"),
        ("SHA256SUMS", "text", "SHA256SUMS is damaged"),
        ("SHA256SUMS.sig", "", "needs one of Python 3.1,"),
    ],
)
def test_release_is_refused_by_name(release: Path, name: str, content: str | None, cause: str) -> None:
    """Threat model: a network attacker cannot modify a Python package that the installer downloads, or modify
    a file in `dist/` without also modifying `SHA256SUMS`.
    """
    if content is None:
        (release / name).unlink()
    else:
        (release / name).write_text(content)
    for result in (run(release, "--dry-run"), run(REPO_ROOT, "--dry-run", "--from", release / "akv-1.whl")):
        assert (result.returncode, result.stdout) == (1, "")
        assert cause in result.stderr


@pytest.mark.parametrize("name", ["install-akv.sh", "install-awide-cluster.sh"])
def test_messages_use_the_name_by_which_the_installer_was_called(release: Path, name: str) -> None:
    assert run(release, "--help", name=name).stdout.startswith(f"Usage: {name} ")
    # With --from, the release's own installer finds that no Python fits.
    refused = run(REPO_ROOT, "--dry-run", "--from", release, name=name)
    assert refused.returncode == 1
    assert refused.stderr.startswith(f"{name}: this release needs one of Python")


@pytest.mark.parametrize("action", ["install", "uninstall"])
def test_only_akvs_obsolete_files_are_removed(tmp_path: Path, action: str) -> None:
    root = tmp_path / "root"
    options: list[str | Path] = ["--root", root, "--venv", VENV]
    assert run(REPO_ROOT, *options).returncode == 0
    stamped = (root / UNITS / "akv-serve.service").read_text()
    obsolete = [
        *(f"{UNITS}/{name}" for name in ("akv-old.service", "akv-old@.service", "akv-old.timer")),
        f"{UNITS}/akv-serve.service.d/old.conf",
        "usr/lib/sysusers.d/akv-old.conf",
        "usr/share/bash-completion/completions/akv-old",
    ]
    copies = [f"{UNITS}/akv-serve.service.bak", f"{UNITS}/akv-old@main.service"]
    foreign = [f"{UNITS}/akv-theirs.service", f"{UNITS}/akv-serve.service.d/override.conf"]
    for name in (*obsolete, *copies, *foreign):
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_text("[Service]\n" if name in foreign else stamped)
    obsolete_links = {
        f"{UNITS}/multi-user.target.wants/akv-old@one.service": f"/{UNITS}/akv-old@.service",
        "usr/local/bin/akv-old": f"{VENV}/bin/akv-old",
    }
    foreign_links = {
        "usr/local/bin/akv-theirs": "/opt/theirs/bin/akv-theirs",
        "usr/local/bin/pip": f"{VENV}/bin/pip",
    }
    for name, target in (obsolete_links | foreign_links).items():
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).symlink_to(target)

    def left() -> set[str]:
        names = (*obsolete, *obsolete_links, *copies, *foreign, *foreign_links)
        return {name for name in names if (root / name).exists() or (root / name).is_symlink()}

    before = left()
    assert (run(REPO_ROOT, action, *options, "--dry-run").returncode, left()) == (0, before)
    assert (run(REPO_ROOT, action, *options).returncode, left()) == (0, {*copies, *foreign, *foreign_links})
    assert "nothing to do" in run(REPO_ROOT, action, *options).stdout
