"""Who gets a certificate: names, roles, tokens and their end, against a real etcd under TLS."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import pytest_asyncio
from akv.v1 import cluster_pb2

from controlplane.base.addresses import HostPort
from controlplane.base.join_token import JoinToken, parse_join_token
from controlplane.base.request_errors import (
    InvalidRequest,
    NotFound,
    PermissionDenied,
    RequestError,
    Unavailable,
)
from controlplane.base.security import pki
from controlplane.base.security.credentials import write_file
from controlplane.base.security.pki import Identity, Role
from controlplane.cluster.etcd.connection import EtcdConnection
from controlplane.cluster.etcd.member_file import Membership
from controlplane.cluster.security.enrollment import EnrollServer, enroll
from controlplane.cluster.security.host_credentials import CA_KEY_FILE, HostCredentials
from controlplane.cluster.security.issuer import MAX_OPEN_TOKENS, Issuer, Revocations
from controlplane.cluster.settings import ClusterSettings, load_settings
from controlplane.model.cards import HostRecord
from controlplane.store.cluster_records import update_host
from controlplane.store.errors import StoreError
from controlplane.store.snapshot import read_snapshot
from tests.support.addresses import free_port
from tests.support.pki import TestAuthority
from tests.support.tls_etcd import HOST, TlsEtcd, run_tls_etcd


class Clock:
    """A wall clock that the test sets."""

    def __init__(self) -> None:
        self.now = pki.utc_now()

    def __call__(self) -> datetime:
        return self.now


@dataclass
class SigningHost:
    """A host that can sign, its clock and where it gives certificates."""

    issuer: Issuer
    host_credentials: HostCredentials
    clock: Clock
    settings: ClusterSettings
    connection: EtcdConnection

    async def token(self) -> JoinToken:
        return parse_join_token((await self.issuer.create_token(0)).token)


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsEtcd]:
    with run_tls_etcd(tmp_path_factory.mktemp("etcd")) as running:
        authority = running.authority.authority
        write_file(running.host_files.key.with_name(CA_KEY_FILE), pki.key_pem(authority.key), private=True)
        yield running


@pytest_asyncio.fixture
async def signer(etcd: TlsEtcd, tmp_path: Path) -> AsyncIterator[SigningHost]:
    address = str(urlsplit(etcd.client_url).hostname)
    environment = {"AWC_HOST": HOST, "AWC_ADDRESS": address, "AWC_PKI_DIR": str(etcd.host_files.key.parent)}
    settings = load_settings(tmp_path, environment | {"AWC_ENROLL_PORT": str(free_port(address))})
    clock = Clock()
    host_credentials = HostCredentials(settings)
    connection = EtcdConnection(settings.client_url, host_credentials.etcd_credentials())
    await connection.sync_membership(Membership("member", HOST, settings.peer_url, "uuid", "kv-cache", ""))
    connection.client.call_seconds = 15.0
    issuer = Issuer(settings, host_credentials, connection, clock)
    await issuer.secure_cluster(connection.client)
    yield SigningHost(issuer, host_credentials, clock, settings, connection)
    await connection.close()


@pytest_asyncio.fixture
async def enrolling_signer(signer: SigningHost) -> AsyncIterator[SigningHost]:
    """The same, with its listener for new hosts."""
    endpoint = HostPort(signer.settings.address, signer.settings.enroll_port)
    server = EnrollServer(endpoint, signer.host_credentials, signer.issuer, no_preflight)
    await server.start()
    yield signer
    await server.stop()


async def no_preflight(_request: cluster_pb2.CheckPeerRequest) -> cluster_pb2.PreflightReport:
    raise AssertionError("nobody asked for it")


def request_of(identity: Identity) -> tuple[pki.PrivateKey, str]:
    key = pki.new_key()
    return key, pki.make_request(key, identity).decode()


async def join(
    signer: SigningHost, token: JoinToken, host: str, address: str = "192.0.2.2"
) -> pki.Certificate:
    enrolled = await enroll(signer.settings.address, token, host, address)
    return pki.load_certificate(enrolled.certificate_pem)


async def test_a_gateway_gets_what_it_asked_for_and_no_more(signer: SigningHost) -> None:
    """The request itself claims to be an administrator: only its key counts."""
    key, request = request_of(Identity(Role.ADMIN, "eve"))
    response = await signer.issuer.issue("gateway", "pod-1", request, 30)
    certificate = pki.load_certificate(response.certificate_pem.encode())
    assert pki.identity_of(response.certificate_pem.encode()) == Identity(Role.GATEWAY, "pod-1")
    assert certificate.public_key() == key.public_key()
    certificate.verify_directly_issued_by(pki.load_certificate(response.ca_pem.encode()))
    overview = await signer.issuer.overview()
    assert ("gateway", "pod-1", HOST) in {(c.role, c.name, c.issued_by) for c in overview.certificates}


async def test_a_name_has_one_role_for_ever(signer: SigningHost) -> None:
    """Else a gateway of a host's name would be etcd's administrator."""
    _, request = request_of(Identity(Role.GATEWAY, HOST))
    with pytest.raises(RequestError, match=f"the name {HOST} belongs to a certificate of role host"):
        await signer.issuer.issue("gateway", HOST, request, 0)
    await signer.issuer.issue("agent", "gpu-1", request, 0)
    await signer.issuer.issue("agent", "gpu-1", request, 0)
    with pytest.raises(RequestError, match="belongs to a certificate of role agent"):
        await signer.issuer.issue("gateway", "gpu-1", request, 0)


@pytest.mark.parametrize(
    ("role", "name", "expected"),
    [
        ("host", "storage-9", "'host' is no role to issue"),
        ("root", "x", "'root' is no role"),
        ("", "x", "'' is no role"),
        ("gateway", "root", "can't be the name"),
        # Root at the socket stands in the records as this, and can't be revoked.
        ("admin", "local", "can't be the name"),
        ("gateway", "", "can't be the name"),
        ("gateway", "a/b", "can't be the name"),
    ],
)
async def test_what_nobody_gets(signer: SigningHost, role: str, name: str, expected: str) -> None:
    _, request = request_of(Identity(Role.GATEWAY, "x"))
    with pytest.raises(InvalidRequest, match=expected):
        await signer.issuer.issue(role, name, request, 0)


async def test_a_revoked_name_is_gone_for_good(signer: SigningHost, etcd: TlsEtcd) -> None:
    """Its connection to etcd ends to be of use at once, and no certificate is given for it again."""
    _, request = request_of(Identity(Role.GATEWAY, "pod-9"))
    await signer.issuer.issue("gateway", "pod-9", request, 0)
    revocations = Revocations(signer.connection)
    async with etcd.client(etcd.authority.issue(Role.GATEWAY, "pod-9"), 15.0) as client:
        await read_snapshot(client)
        assert (await signer.issuer.revoke("pod-9")).role == "gateway"
        await signer.issuer.revoke("pod-9")
        with pytest.raises(StoreError):
            await read_snapshot(client)
    assert "pod-9" not in revocations
    await revocations.cycle()
    assert "pod-9" in revocations
    assert "pod-1" not in revocations
    for attempt in (
        signer.issuer.issue("gateway", "pod-9", request, 0),
        signer.issuer.renew(Identity(Role.GATEWAY, "pod-9"), request),
    ):
        with pytest.raises(RequestError, match="the name pod-9 was revoked: choose another"):
            await attempt
    with pytest.raises(StoreError):
        async with etcd.client(etcd.authority.issue(Role.GATEWAY, "pod-9"), 15.0) as client:
            await read_snapshot(client)


async def test_who_can_not_be_revoked(signer: SigningHost) -> None:
    await update_host(signer.connection.client, HOST, lambda _: HostRecord(HOST, True, False, {}))
    with pytest.raises(InvalidRequest, match="is a host of the cluster: take it out by remove_node"):
        await signer.issuer.revoke(HOST)
    with pytest.raises(NotFound, match="nobody has a certificate of the name 'nobody'"):
        await signer.issuer.revoke("nobody")


async def test_a_host_that_was_taken_out_is_shut_out(enrolling_signer: SigningHost, etcd: TlsEtcd) -> None:
    """Its certificate was etcd's administrator; afterwards it reads nothing, and nobody gets its name."""
    await enroll(enrolling_signer.settings.address, await enrolling_signer.token(), "stolen", "192.0.2.7")
    await update_host(
        enrolling_signer.connection.client, "stolen", lambda _: HostRecord("stolen", False, False, {})
    )
    revocations = Revocations(enrolling_signer.connection)
    async with etcd.client(etcd.authority.issue(Role.HOST, "stolen"), 15.0) as client:
        await read_snapshot(client)
        assert (await enrolling_signer.issuer.revoke("stolen")).role == "host"
        with pytest.raises(StoreError):
            await read_snapshot(client)
    await revocations.cycle()
    assert "stolen" in revocations
    with pytest.raises(RequestError, match="the name stolen was revoked: choose another"):
        await join(enrolling_signer, await enrolling_signer.token(), "stolen")


async def test_renewal_is_of_what_the_caller_is(signer: SigningHost) -> None:
    _, request = request_of(Identity(Role.ADMIN, "eve"))
    response = await signer.issuer.renew(Identity(Role.AGENT, "gpu-2"), request)
    assert pki.identity_of(response.certificate_pem.encode()) == Identity(Role.AGENT, "gpu-2")
    with pytest.raises(InvalidRequest, match="renews its certificate by itself"):
        await signer.issuer.renew(Identity(Role.HOST, HOST), request)


async def test_a_token_brings_a_host_in_once(enrolling_signer: SigningHost) -> None:
    token = await enrolling_signer.token()
    enrolled = await enroll(enrolling_signer.settings.address, token, "storage-2", "192.0.2.2")
    certificate = pki.load_certificate(enrolled.certificate_pem)
    assert pki.identity_of(enrolled.certificate_pem) == Identity(Role.HOST, "storage-2")
    assert pki.load_key(enrolled.key_pem).public_key() == certificate.public_key()
    pki.load_authority(enrolled.ca_pem, enrolled.ca_key_pem, pki.utc_now())
    with pytest.raises(RequestError, match="good for one host only"):
        await join(enrolling_signer, token, "storage-3")


async def test_two_hosts_with_one_token_at_once(enrolling_signer: SigningHost) -> None:
    token = await enrolling_signer.token()
    outcomes = await asyncio.gather(
        join(enrolling_signer, token, "storage-4"),
        join(enrolling_signer, token, "storage-5"),
        return_exceptions=True,
    )
    assert sum(isinstance(outcome, RequestError) for outcome in outcomes) == 1
    assert sum(isinstance(outcome, pki.Certificate) for outcome in outcomes) == 1


async def test_an_expired_token_is_refused(enrolling_signer: SigningHost) -> None:
    token = await enrolling_signer.token()
    enrolling_signer.clock.now += timedelta(hours=25)
    secret = base64.b64encode(token.secret).decode()
    _, request = request_of(Identity(Role.HOST, "late"))
    with pytest.raises(PermissionDenied, match="has expired: make another"):
        await enrolling_signer.issuer.enroll(token.token_id, secret, "late", "192.0.2.2", request)
    assert token.token_id not in {
        overview.token_id for overview in (await enrolling_signer.issuer.overview()).tokens
    }


async def test_a_wrong_secret_costs_no_token(enrolling_signer: SigningHost) -> None:
    token = await enrolling_signer.token()
    with pytest.raises(RequestError, match="is not known"):
        await join(enrolling_signer, replace(token, secret=b"\0" * 32), "storage-6")
    with pytest.raises(RequestError, match="can't be the name"):
        await join(enrolling_signer, token, "root")
    assert await join(enrolling_signer, token, "storage-6")


async def test_the_secret_goes_to_the_right_cluster_only(
    enrolling_signer: SigningHost, tmp_path: Path
) -> None:
    """A token of another CA ends the attempt before anything but the CA's certificate was asked for."""
    token = await enrolling_signer.token()
    other = pki.fingerprint(TestAuthority(tmp_path / "other").authority.certificate)
    with pytest.raises(RequestError, match=r"not of the cluster that made the token.*find out who answers"):
        await join(enrolling_signer, replace(token, ca_fingerprint=other), "storage-7")
    assert await join(enrolling_signer, token, "storage-7")


async def test_nobody_at_the_port_is_an_outage(signer: SigningHost) -> None:
    token = await signer.token()
    with pytest.raises(Unavailable, match=r"gives no certificates .*AWC_ENROLL_PORT"):
        await join(signer, token, "storage-8")


async def test_open_tokens_are_bounded_and_expired_ones_make_room(signer: SigningHost) -> None:
    present = len((await signer.issuer.overview()).tokens)
    for _ in range(MAX_OPEN_TOKENS - present):
        await signer.issuer.create_token(60)
    with pytest.raises(RequestError, match=f"{MAX_OPEN_TOKENS} join tokens are open"):
        await signer.issuer.create_token(60)
    signer.clock.now += timedelta(days=2)
    assert await signer.issuer.create_token(60)
    assert len((await signer.issuer.overview()).tokens) == 1
    for ttl in (59, 31 * 86400):
        with pytest.raises(InvalidRequest, match="choose 60 s"):
            await signer.issuer.create_token(ttl)
