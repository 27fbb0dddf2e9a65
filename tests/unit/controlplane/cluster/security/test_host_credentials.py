"""Creating the CA and renewing the host certificate."""

from __future__ import annotations

import shutil
import stat
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from controlplane.base.files import MARKER
from controlplane.base.request_errors import RequestError
from controlplane.cluster.security.host_credentials import CA_KEY_FILE, HostCredentials
from controlplane.cluster.settings import load_settings
from controlplane.security import pki
from controlplane.security.credentials import CredentialFiles
from controlplane.security.pki import Identity, Role

START = pki.utc_now()


class Clock:
    """A wall clock that the test sets."""

    def __init__(self) -> None:
        self.now = START

    def __call__(self) -> datetime:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def host_credentials(tmp_path: Path, clock: Clock) -> HostCredentials:
    settings = load_settings(tmp_path, {"AWC_HOST": "storage-1", "AWC_ADDRESS": "192.0.2.7"})
    return HostCredentials(settings, clock)


async def test_missing_certificate_error_names_the_fix(
    host_credentials: HostCredentials,
) -> None:
    assert not host_credentials.ready
    with pytest.raises(RequestError, match=r"create_cluster on the first host.*add_node -n HOST --token"):
        host_credentials.load()
    with pytest.raises(RequestError):
        host_credentials.channel("192.0.2.8:5000")


async def test_first_host_creates_the_ca(host_credentials: HostCredentials) -> None:
    host_credentials.create_authority("kv-cache", "4f8d0e1c-0000-4000-8000-000000000001")
    assert host_credentials.ready
    assert host_credentials.certificates_written == 1
    assert host_credentials.load().identity == Identity(Role.HOST, "storage-1")
    assert host_credentials.load_authority().certificate_pem == host_credentials.load().ca_pem
    private = [host_credentials.files.key, host_credentials.files.key.with_name(CA_KEY_FILE)]
    assert [stat.S_IMODE(path.stat().st_mode) for path in private] == [0o600, 0o600]
    assert stat.S_IMODE(host_credentials.files.key.parent.stat().st_mode) == 0o700


async def test_certificate_is_renewed_in_its_last_third(
    host_credentials: HostCredentials, clock: Clock
) -> None:
    host_credentials.create_authority("kv-cache", "4f8d0e1c-0000-4000-8000-000000000001")
    first = host_credentials.load()
    clock.now = START + timedelta(days=200)
    host_credentials.renew_when_due()
    assert host_credentials.load().certificate == first.certificate
    clock.now = START + timedelta(days=300)
    host_credentials.renew_when_due()
    renewed = host_credentials.load()
    assert renewed.certificate.not_valid_after_utc > first.certificate.not_valid_after_utc
    assert (renewed.identity, renewed.key_pem) == (first.identity, first.key_pem)
    assert host_credentials.certificates_written == 2


async def test_certificate_is_renewed_after_an_address_change(
    host_credentials: HostCredentials, clock: Clock, tmp_path: Path
) -> None:
    host_credentials.create_authority("kv-cache", "4f8d0e1c-0000-4000-8000-000000000001")
    assert pki.addresses_of(host_credentials.load().certificate) == {"192.0.2.7"}
    settings = load_settings(tmp_path, {"AWC_HOST": "storage-1", "AWC_ADDRESS": "2001:DB8:0::9"})
    moved = HostCredentials(settings, clock)
    moved.renew_when_due()
    assert pki.addresses_of(moved.load().certificate) == {"2001:db8::9"}
    assert moved.load().identity == host_credentials.load().identity
    assert moved.certificates_written == 1
    moved.renew_when_due()
    assert moved.certificates_written == 1, "no second renewal"


async def test_certificate_is_kept_if_the_ca_key_is_missing(
    host_credentials: HostCredentials, clock: Clock
) -> None:
    host_credentials.create_authority("kv-cache", "4f8d0e1c-0000-4000-8000-000000000001")
    host_credentials.files.key.with_name(CA_KEY_FILE).unlink()
    clock.now = START + timedelta(days=300)
    host_credentials.renew_when_due()
    assert host_credentials.load().identity.name == "storage-1"
    with pytest.raises(RequestError, match=r"storage-1 cannot sign: .*ca\.key.*use another host"):
        host_credentials.load_authority()


async def test_expired_certificate_is_rejected(host_credentials: HostCredentials, clock: Clock) -> None:
    host_credentials.create_authority("kv-cache", "4f8d0e1c-0000-4000-8000-000000000001")
    clock.now = START + timedelta(days=400)
    with pytest.raises(RequestError, match=r"cert\.pem: expired at"):
        host_credentials.load()


async def test_expired_certificate_is_renewed(host_credentials: HostCredentials, clock: Clock) -> None:
    host_credentials.create_authority("kv-cache", "4f8d0e1c-0000-4000-8000-000000000001")
    clock.now = START + timedelta(days=400)
    host_credentials.renew_when_due()
    assert host_credentials.load().identity == Identity(Role.HOST, "storage-1")


async def test_not_yet_valid_certificate_is_renewed(host_credentials: HostCredentials, clock: Clock) -> None:
    host_credentials.create_authority("kv-cache", "4f8d0e1c-0000-4000-8000-000000000001")
    clock.now = START + timedelta(days=400)
    host_credentials.renew_when_due()
    clock.now = START + timedelta(days=1)
    with pytest.raises(RequestError, match="is the clock of this machine right"):
        host_credentials.load()
    host_credentials.renew_when_due()
    assert host_credentials.load().certificate.not_valid_before_utc < clock.now
    written = host_credentials.certificates_written
    host_credentials.renew_when_due()
    assert host_credentials.certificates_written == written


async def test_renewal_failure_is_logged_once(
    host_credentials: HostCredentials, clock: Clock, capsys: pytest.CaptureFixture[str]
) -> None:
    host_credentials.create_authority("kv-cache", "4f8d0e1c-0000-4000-8000-000000000001")
    capsys.readouterr()
    clock.now = START - timedelta(days=3)
    for _ in range(3):
        host_credentials.renew_when_due()
    captured = capsys.readouterr()
    assert (captured.out + captured.err).count("certificate renewal failed") == 1


async def test_etcds_peers_are_hosts_only(host_credentials: HostCredentials) -> None:
    flags = host_credentials.etcd_flags()
    assert flags["client-cert-auth"] == flags["peer-client-cert-auth"] == "true"
    assert flags["peer-cert-allowed-hostname"] == pki.HOST_DNS_NAME
    assert flags["enable-grpc-gateway"] == "false"


async def test_insecure_loopback_needs_no_credentials(tmp_path: Path) -> None:
    host_credentials = HostCredentials(
        load_settings(tmp_path, {"AWC_HOST": "h", "AWC_SECURITY": "insecure-loopback"})
    )
    assert host_credentials.ready
    assert host_credentials.etcd_flags() == {}
    assert host_credentials.etcd_credentials() is None
    host_credentials.renew_when_due()


async def test_exporters_get_their_own_key_and_follow_renewals(
    host_credentials: HostCredentials, clock: Clock, tmp_path: Path
) -> None:
    directory = tmp_path / "state" / "exporter"
    files = CredentialFiles.in_directory(directory)
    host_credentials.create_authority("kv-cache", "4f8d0e1c-0000-4000-8000-000000000001")
    first = files.load(clock)
    assert {path.name for path in directory.iterdir() if not path.name.endswith(MARKER)} == {
        "ca.pem",
        "cert.pem",
        "key.pem",
        "client-ca.pem",
    }
    assert first.key_pem != host_credentials.load().key_pem
    host_credentials.renew_when_due()
    assert files.load(clock) == first

    clock.now = START + timedelta(days=300)
    host_credentials.renew_when_due()
    assert files.expiry_times() == host_credentials.files.expiry_times()

    shutil.rmtree(directory)
    host_credentials.renew_when_due()
    files.load(clock).certificate.verify_directly_issued_by(pki.load_certificate(first.ca_pem))
