"""Cases in which a certificate must be left alone. Renewal itself is tested end to end."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from pathlib import Path

import pytest

from controlplane.security import pki
from controlplane.security.credentials import CredentialsError, replace_certificate
from controlplane.security.renewal import CertificateRenewer
from tests.support.pki import TestAuthority
from tests.support.waiting import eventually


async def test_mounted_secret_only_warns_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    issued = pki.utc_now() - timedelta(hours=20)
    authority = TestAuthority(tmp_path, pki.create_authority("test", "uuid", issued))
    files = authority.issue(pki.Role.GATEWAY, "pod-1", now=issued, days=1)
    files.certificate.symlink_to(files.certificate.rename(tmp_path / "secret"))
    renewer = CertificateRenewer(files, [])
    for _ in range(3):
        await renewer.check()
    assert capsys.readouterr().out.count("not renewed automatically") == 1
    assert files.certificate.is_symlink()


async def test_replaced_certificate_is_checked_on_its_own_schedule(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The pause that suits the first certificate outlasts the second."""
    issued = pki.utc_now() - timedelta(days=300)
    authority = TestAuthority(tmp_path, pki.create_authority("test", "uuid", issued))
    files = authority.issue(pki.Role.GATEWAY, "pod-1", now=issued, days=365)
    task = asyncio.create_task(CertificateRenewer(files, []).run())
    try:
        await eventually(lambda: "Certificate expires soon" in capsys.readouterr().out, "the first check")
        authority.issue(pki.Role.GATEWAY, "pod-1", now=issued, days=1)
        await eventually(lambda: "expired at" in capsys.readouterr().out, "the replacement is checked")
    finally:
        task.cancel()


def test_short_certificate_is_due_only_in_its_last_third() -> None:
    now, identity = pki.utc_now(), pki.Identity(pki.Role.AGENT, "gpu-1")
    authority = pki.create_authority("test", "uuid", now)
    certificate = pki.issue(authority, pki.new_key().public_key(), identity, now, 90 / 86400)
    due = [pki.needs_renewal(certificate, now + timedelta(seconds=age)) for age in (0, 58, 62)]
    assert due == [False, False, True]


def test_unusable_replacement_is_not_stored(tmp_path: Path) -> None:
    authority = TestAuthority(tmp_path)
    files = authority.issue(pki.Role.GATEWAY, "pod-1")
    current = files.load()
    key = pki.load_key(current.key_pem).public_key()
    for replacement in (
        b"",
        authority.issue_unchecked(pki.new_key().public_key(), current.identity),
        authority.issue_unchecked(key, pki.Identity(pki.Role.GATEWAY, "pod-2")),
        authority.issue_unchecked(key, current.identity, begin=timedelta(hours=1)),
        TestAuthority(tmp_path).issue_unchecked(key, current.identity),
    ):
        with pytest.raises(CredentialsError):
            replace_certificate(files, current, replacement)
    assert files.load() == current
