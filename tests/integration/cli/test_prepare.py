"""`akv prepare` on a directory tree that stands for the host."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest

from akv.cli.commands.prepare import Account, PrepareError, prepare_agent, share_credentials
from controlplane.base.trusted_paths import UntrustedPathError

pytestmark = pytest.mark.root

ACCOUNT = Account(uid=4201, gid=4202, secret_gid=4203)
STRANGER = 4242
CERTIFICATES = "etc/akv/gateway"


@pytest.fixture
def root(short_path: Path) -> Path:
    (short_path / "var/lib/akv").mkdir(parents=True)
    return short_path


def put(path: Path, owner: int = 0) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch(0o600)
    os.chown(path, owner, owner)
    return path


def rights(path: Path) -> tuple[int, int, int]:
    status = path.lstat()
    return status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)


def test_gateway_reads_roots_files_and_owns_only_its_certificate(root: Path) -> None:
    key, certificate = put(root / CERTIFICATES / "key.pem"), put(root / CERTIFICATES / "cert.pem")
    settings, secret = put(root / f"{CERTIFICATES}.yaml"), put(root / "etc/adp/awide-cluster/card.secret")
    share_credentials("gateway", ACCOUNT, root)
    assert rights(key.parent) == (0, ACCOUNT.gid, 0o1770)
    assert rights(key) == rights(settings) == (0, ACCOUNT.gid, 0o640)
    assert rights(certificate) == (ACCOUNT.uid, ACCOUNT.gid, 0o644)
    assert rights(secret) == (0, ACCOUNT.secret_gid, 0o640)

    changed = key.stat().st_ctime_ns
    share_credentials("gateway", ACCOUNT, root)
    assert key.stat().st_ctime_ns == changed


@pytest.mark.parametrize("name", ["cert.pem", "other"])
@pytest.mark.parametrize("is_hard", [False, True], ids=["symbolic", "hard"])
def test_links_that_a_service_planted_gain_it_nothing(root: Path, name: str, is_hard: bool) -> None:
    """Threat model: a gateway cannot gain access to a file by placing a link in its certificate directory."""
    target, link = put(root / "etc/shadow"), put(root / CERTIFICATES / "key.pem").with_name(name)
    share_credentials("gateway", ACCOUNT, root)
    if is_hard:
        link.hardlink_to(target)
    else:
        link.symlink_to(target)
    share_credentials("gateway", ACCOUNT, root)
    assert rights(target) == (0, 0, 0o600)


def test_directory_without_a_certificate_stays_closed_to_writes(root: Path) -> None:
    (root / "etc/akv/agent").mkdir(parents=True)
    prepare_agent(ACCOUNT, root)
    assert rights(root / "etc/akv/agent") == (0, ACCOUNT.gid, 0o750)


@pytest.mark.parametrize(
    ("name", "error"),
    [(CERTIFICATES, PrepareError), ("etc/akv", UntrustedPathError)],
)
def test_directory_of_another_user_is_refused(root: Path, name: str, error: type[Exception]) -> None:
    key = put(root / CERTIFICATES / "key.pem")
    (root / name).mkdir(exist_ok=True)
    os.chown(root / name, STRANGER, STRANGER)
    with pytest.raises(error, match=name):
        share_credentials("gateway", ACCOUNT, root)
    assert rights(key) == (0, 0, 0o600)


def test_agent_gets_new_weights_and_management_devices_but_not_the_operators(root: Path) -> None:
    devices, weights = root / "dev/infiniband", root / "var/lib/akv/weights"
    devices.mkdir(parents=True)
    for name in ("umad0", "umad1"):
        os.mknod(devices / name, stat.S_IFCHR | 0o600, os.stat(os.devnull).st_rdev)
    os.chown(devices / "umad1", 0, STRANGER)
    prepare_agent(ACCOUNT, root)
    assert rights(devices / "umad0") == (0, ACCOUNT.gid, 0o660)
    assert rights(devices / "umad1") == (0, STRANGER, 0o600)
    assert rights(weights) == (ACCOUNT.uid, ACCOUNT.gid, 0o755)

    os.chown(weights, 0, 0)
    prepare_agent(ACCOUNT, root)
    assert rights(weights) == (0, 0, 0o755)
