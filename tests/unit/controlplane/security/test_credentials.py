"""Validation of credential files."""

from __future__ import annotations

import shutil
import stat
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest

from controlplane.security.credentials import CredentialFiles, CredentialsError, write_file
from controlplane.security.http_tls import HttpTls
from controlplane.security.pki import Identity, Role, utc_now
from tests.support.pki import TestAuthority
from tests.support.saved_files import SAVED_AS, each_way_to_save


@pytest.fixture
def authority(tmp_path: Path) -> TestAuthority:
    return TestAuthority(tmp_path)


def test_round_trip(authority: TestAuthority) -> None:
    files = authority.issue(Role.GATEWAY, "pod-1")
    assert files.exist()
    loaded = files.load()
    assert loaded.identity == Identity(Role.GATEWAY, "pod-1")
    assert not loaded.renewal_due(utc_now())
    assert loaded.renewal_due(utc_now() + timedelta(days=25))
    modes = [stat.S_IMODE(path.stat().st_mode) for path in (files.ca, files.certificate, files.key)]
    assert modes == [0o644, 0o644, 0o600]


@each_way_to_save(but=("utf-16",))
def test_files_are_read_as_editors_save_them(authority: TestAuthority, save: Callable[[str], bytes]) -> None:
    files = authority.issue(Role.GATEWAY, "pod-1")
    clean = files.load()
    for path in (files.ca, files.certificate, files.key):
        path.write_bytes(save("Müller's\n" + path.read_text()))
    assert files.load() == clean


@pytest.mark.parametrize(("way", "cause"), [("utf-16", "is not UTF-8 text"), ("cr", "LF line ends")])
def test_key_that_openssl_cannot_read_is_named(authority: TestAuthority, way: str, cause: str) -> None:
    files = authority.issue(Role.HOST, "storage-1")
    files.key.write_bytes(SAVED_AS[way](files.key.read_text()))
    with pytest.raises(CredentialsError, match=rf"key\.pem .*{cause}"):
        HttpTls(files, server=True).context()


@pytest.mark.parametrize("mode", [0o644, 0o660, 0o602])
def test_only_the_group_may_read_a_key(authority: TestAuthority, mode: int) -> None:
    files = authority.issue(Role.GATEWAY, "pod-1")
    files.key.chmod(0o440)
    files.load()
    files.key.chmod(mode)
    with pytest.raises(
        CredentialsError, match=rf"key\.pem is open to others \(mode {mode:o}\); chmod 600 it"
    ):
        files.load()


def test_validity_period_is_enforced(authority: TestAuthority) -> None:
    files = authority.issue(Role.GATEWAY, "pod-1", days=30)
    with pytest.raises(CredentialsError, match=r"cert\.pem: expired at .*pki renew --dir"):
        files.load(lambda: utc_now() + timedelta(days=31))
    with pytest.raises(CredentialsError, match=r"ca\.pem: not valid before"):
        files.load(lambda: utc_now() - timedelta(days=1))


def test_mismatched_files_are_rejected(authority: TestAuthority, tmp_path: Path) -> None:
    ours = authority.issue(Role.HOST, "storage-1")
    peer = authority.issue(Role.HOST, "storage-2")
    other = TestAuthority(tmp_path / "other").issue(Role.HOST, "storage-1")
    with pytest.raises(CredentialsError, match=r"was not issued by the CA in"):
        CredentialFiles(other.ca, ours.certificate, ours.key).load()
    with pytest.raises(CredentialsError, match=r"key\.pem is not the key of"):
        CredentialFiles(ours.ca, ours.certificate, peer.key).load()
    with pytest.raises(CredentialsError, match=r"is not a CA certificate: use the cluster's CA"):
        CredentialFiles(peer.certificate, ours.certificate, ours.key).load()
    peer.certificate.chmod(0o600)
    with pytest.raises(CredentialsError, match=r"cert\.pem: not a private key"):
        CredentialFiles(ours.ca, ours.certificate, peer.certificate).load()


def test_missing_file_and_device_are_rejected(authority: TestAuthority, tmp_path: Path) -> None:
    ours = authority.issue(Role.HOST, "storage-1")
    with pytest.raises(CredentialsError, match="nowhere can't be read: No such file"):
        CredentialFiles(tmp_path / "nowhere", ours.certificate, ours.key).load()
    with pytest.raises(CredentialsError, match="is a pipe or a device"):
        CredentialFiles(Path("/dev/zero"), ours.certificate, ours.key).load()


def test_errors_do_not_leak_keys(authority: TestAuthority) -> None:
    files = authority.issue(Role.HOST, "storage-1")
    shutil.copy(files.key, files.certificate)
    with pytest.raises(CredentialsError) as caught:
        files.load()
    assert "PRIVATE KEY" not in str(caught.value)


def test_write_file_restores_private_mode(tmp_path: Path) -> None:
    path = tmp_path / "deep" / "key.pem"
    write_file(path, b"one", private=True)
    path.chmod(0o644)
    write_file(path, b"two", private=True)
    assert path.read_bytes() == b"two"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
    assert [found.name for found in path.parent.iterdir()] == ["key.pem"]
