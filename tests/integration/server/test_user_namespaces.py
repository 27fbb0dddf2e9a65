"""The rules for paths, and the default directory, of root in a user namespace."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from controlplane.base.programs import find_program
from tests.support.other_user import open_to_others
from tests.support.procs import python_environment
from tests.support.user_namespace import ENROOT, KUBERNETES, PODMAN, REAL_ROOT, USER, in_user_namespace

pytestmark = pytest.mark.root

STRANGER = 70_000
REFUSED_PATHS = """
import sys
from pathlib import Path
from controlplane.base.trusted_paths import UntrustedPathError, require_trusted
for name in sys.argv[2:]:
    try:
        require_trusted(Path(sys.argv[1], name))
    except UntrustedPathError:
        print(name)
"""
DEFAULT_STATE = "from controlplane.gateway.server_paths import default_paths; print(default_paths().state)"


def run(*command: object) -> subprocess.CompletedProcess[str]:
    environment = python_environment({"XDG_CACHE_HOME": "/cache"})
    arguments = [*open_to_others(), *map(str, command)]
    return subprocess.run(arguments, env=environment, capture_output=True, text=True, timeout=60, check=False)


def make_directory(path: Path, owner: int, mode: int = 0o755) -> None:
    path.mkdir()
    os.chown(path, owner, owner)
    path.chmod(mode)


@pytest.fixture
def scratch(short_path: Path) -> Path:
    """A directory of the host's root, with entries of the namespace's root and of other users."""
    short_path.chmod(0o755)
    make_directory(short_path / "project", STRANGER, 0o775)
    make_directory(short_path / "project/mine", USER)
    make_directory(short_path / "shared", USER, 0o775)
    make_directory(short_path / "shared/mine", USER)
    make_directory(short_path / "neighbour", USER + 1)
    make_directory(short_path / "neighbour/mine", USER)
    (short_path / "project/mine/planted").touch()
    os.chown(short_path / "project/mine/planted", STRANGER, STRANGER)
    return short_path


@pytest.mark.parametrize(
    ("id_map", "accepted"),
    [
        (ENROOT, {"project/mine", "shared/mine", "neighbour/mine"}),
        (PODMAN, {"project/mine", "shared/mine", "neighbour/mine"}),
        (KUBERNETES, {"project/mine"}),
        (REAL_ROOT, set()),
    ],
    ids=["enroot", "podman", "kubernetes", "real root"],
)
def test_only_the_way_to_a_directory_may_belong_to_unmapped_users(
    scratch: Path, id_map: str, accepted: set[str]
) -> None:
    """Threat model: a local user cannot make `akv serve` in a user namespace keep its state in a directory of
    an unmapped user.
    """
    directories = {"project/mine", "shared/mine", "neighbour/mine"}
    names = {*directories, "project", "project/mine/planted"}
    result = run(*in_user_namespace(id_map), sys.executable, "-c", REFUSED_PATHS, scratch, *names)
    assert names - set(result.stdout.split()) == accepted, result.stderr

    def card_accepts(name: str) -> bool:
        forget = (find_program("akv-softcard"), "forget", f"--state-dir={scratch / name}", "SERIAL")
        return "who could read or replace" not in run(*in_user_namespace(id_map), *forget).stderr

    assert set(filter(card_accepts, directories)) == accepted


@pytest.mark.parametrize(
    ("id_map", "change", "expected"),
    [
        (ENROOT, "mount -o remount,ro /var/lib", "/cache/akv/server-"),
        (ENROOT, "true", "/cache/akv/server-"),
        (ENROOT, f"install -d -o {USER} -g {USER} /run/akv", "/var/lib/akv"),
        (PODMAN, "mount -o remount,ro /var/lib", "/cache/akv/server-"),
        (PODMAN, "true", "/var/lib/akv"),
        (KUBERNETES, "true", "/var/lib/akv"),
        (REAL_ROOT, "mount -o remount,ro /var/lib", "/var/lib/akv"),
    ],
)
def test_default_directory(id_map: str, change: str, expected: str) -> None:
    mounts = f"for name in /run /var/lib; do mount -t tmpfs -o uid={USER},gid={USER} image $name; done"
    image = ("unshare", "--mount", "sh", "-ec", f'{mounts}; {change}; exec "$@"', "image")
    result = run(*image, *in_user_namespace(id_map), sys.executable, "-c", DEFAULT_STATE)
    assert result.stdout.startswith(expected), result.stderr
