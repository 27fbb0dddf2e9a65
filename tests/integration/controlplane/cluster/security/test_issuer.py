"""Certificate issuance, revocation and join tokens, against a real etcd with TLS."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch
from urllib.parse import urlsplit

import pytest
import pytest_asyncio

from akv.v1 import cluster_pb2
from controlplane.base.addresses import HostPort
from controlplane.base.request_errors import (
    InvalidRequest,
    NotFound,
    PermissionDenied,
    RequestError,
    Unavailable,
)
from controlplane.cluster.etcd.connection import CALL_SECONDS, EtcdConnection
from controlplane.cluster.etcd.member_file import Membership
from controlplane.cluster.kubernetes.gateways import GatewaySecrets
from controlplane.cluster.security.enrollment import EnrollServer, enroll
from controlplane.cluster.security.host_credentials import CA_KEY_FILE, CRL_FILE, HostCredentials
from controlplane.cluster.security.issuer import MAX_OPEN_TOKENS, Issuer
from controlplane.cluster.security.join_token import JoinToken, parse_join_token
from controlplane.cluster.security.revocations import Revocations
from controlplane.cluster.settings import ClusterSettings, load_settings
from controlplane.etcd import pki_records
from controlplane.etcd.cluster_records import update_host
from controlplane.etcd.errors import RequestRefused, StoreError
from controlplane.etcd.lease import Lease
from controlplane.etcd.snapshot import read_snapshot
from controlplane.model.cards import HostRecord
from controlplane.security import pki
from controlplane.security.credentials import write_file
from controlplane.security.pki import Identity, Role
from tests.support.addresses import free_port
from tests.support.kubernetes_api import FakeKubernetes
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
    """An issuer and its dependencies."""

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
    """The signing host with its enrollment server running."""
    endpoint = HostPort(signer.settings.address, signer.settings.enroll_port)
    server = EnrollServer(endpoint, signer.host_credentials, signer.issuer, no_preflight)
    await server.start()
    yield signer
    await server.stop()


async def no_preflight(_request: cluster_pb2.CheckPeerRequest) -> cluster_pb2.PreflightReport:
    raise AssertionError("unexpected preflight request")


def request_of(identity: Identity) -> tuple[pki.PrivateKey, str]:
    key = pki.new_key()
    return key, pki.make_request(key, identity).decode()


async def join(
    signer: SigningHost, token: JoinToken, host: str, address: str = "192.0.2.2"
) -> pki.Certificate:
    enrolled = await enroll(signer.settings.address, token, host, address)
    return pki.load_certificate(enrolled.certificate_pem)


async def test_identity_in_the_signing_request_is_ignored(signer: SigningHost) -> None:
    """The request claims the admin role, but only its public key is used."""
    key, request = request_of(Identity(Role.ADMIN, "eve"))
    response = await signer.issuer.issue("gateway", "pod-1", request, 30)
    certificate = pki.load_certificate(response.certificate_pem.encode())
    assert pki.identity_of(response.certificate_pem.encode()) == Identity(Role.GATEWAY, "pod-1")
    assert certificate.public_key() == key.public_key()
    certificate.verify_directly_issued_by(pki.load_certificate(response.ca_pem.encode()))
    overview = await signer.issuer.overview()
    assert ("gateway", "pod-1", HOST) in {(c.role, c.name, c.issued_by) for c in overview.certificates}


async def test_name_is_bound_to_one_role(signer: SigningHost) -> None:
    """Otherwise a gateway with a host's name would be an etcd administrator."""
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
        ("host", "storage-9", "invalid role 'host'"),
        ("root", "x", "invalid role 'root'"),
        ("", "x", "invalid role ''"),
        ("gateway", "root", "can't be the name"),
        # Reserved for callers on the admin socket, who cannot be revoked.
        ("admin", "local", "can't be the name"),
        ("gateway", "", "can't be the name"),
        ("gateway", "a/b", "can't be the name"),
    ],
)
async def test_invalid_roles_and_names_are_rejected(
    signer: SigningHost, role: str, name: str, expected: str
) -> None:
    _, request = request_of(Identity(Role.GATEWAY, "x"))
    with pytest.raises(InvalidRequest, match=expected):
        await signer.issuer.issue(role, name, request, 0)


async def test_revocation_is_immediate_in_etcd_and_permanent(
    signer: SigningHost, etcd: TlsEtcd, tmp_path: Path
) -> None:
    _, request = request_of(Identity(Role.GATEWAY, "pod-9"))
    await signer.issuer.issue("gateway", "pod-9", request, 0)
    revocations = Revocations(signer.connection, tmp_path / "revoked", etcd.host_files)
    async with etcd.client(etcd.authority.issue(Role.GATEWAY, "pod-9"), 15.0) as client:
        await read_snapshot(client)
        assert (await signer.issuer.revoke("pod-9")).role == "gateway"
        await signer.issuer.revoke("pod-9")
        with pytest.raises(StoreError):
            await read_snapshot(client)
    assert "pod-9" not in revocations
    await revocations.cycle()
    assert "pod-9" in revocations
    assert "pod-9" in Revocations(signer.connection, tmp_path / "revoked", etcd.host_files), (
        "lost by a restart"
    )
    assert "pod-1" not in revocations
    for attempt in (
        signer.issuer.issue("gateway", "pod-9", request, 0),
        signer.issuer.renew(Identity(Role.GATEWAY, "pod-9"), request, timedelta(days=1)),
    ):
        with pytest.raises(RequestError, match="the name pod-9 was revoked: choose another"):
            await attempt
    with pytest.raises(StoreError):
        async with etcd.client(etcd.authority.issue(Role.GATEWAY, "pod-9"), 1.0) as client:
            await read_snapshot(client)


async def test_revoked_gateway_keeps_only_leases_and_only_on_open_connections(
    signer: SigningHost, etcd: TlsEtcd, tmp_path: Path
) -> None:
    for name in ("pod-10", "pod-11"):
        await signer.issuer.issue("gateway", name, request_of(Identity(Role.GATEWAY, name))[1], 0)
    revocations = Revocations(signer.connection, tmp_path / "revoked", etcd.host_files)
    async with etcd.client(etcd.authority.issue(Role.GATEWAY, "pod-10"), 15.0) as connected:
        await read_snapshot(connected)
        await signer.issuer.revoke("pod-10")
        await revocations.cycle()
        await (await Lease.grant(connected, 60)).close()
    async with etcd.client(etcd.authority.issue(Role.GATEWAY, "pod-10"), 0.5) as renewed:
        with pytest.raises(StoreError):
            await Lease.grant(renewed, 60)
    async with etcd.client(etcd.authority.issue(Role.GATEWAY, "pod-11"), 15.0) as other:
        await read_snapshot(other)


@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_bytes(b"")], ids=["lost", "empty"])
async def test_a_lost_revocation_list_is_written_again(
    signer: SigningHost, etcd: TlsEtcd, tmp_path: Path, damage: Callable[[Path], object]
) -> None:
    revocations = Revocations(signer.connection, tmp_path / "revoked", etcd.host_files)
    await revocations.cycle()
    damage(etcd.host_files.ca.with_name(CRL_FILE))
    await revocations.cycle()
    async with etcd.client(etcd.host_files, 15.0) as client:
        await read_snapshot(client)


@pytest.mark.parametrize("name", ["renewed", "issued"])
async def test_a_new_certificate_cannot_outrun_the_revocation_of_its_name(
    signer: SigningHost, etcd: TlsEtcd, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """Threat model: a gateway cannot evade revocation by obtaining a new certificate or keeping a call
    open.
    """
    identity = Identity(Role.GATEWAY, name)
    _, request = request_of(identity)
    await signer.issuer.issue("gateway", name, request, 0)
    claim_name = pki_records.claim_name

    async def claim_then_revoke(*arguments: Any) -> pki_records.NameRecord:
        holder = await claim_name(*arguments)
        await signer.issuer.revoke(name)
        return holder

    monkeypatch.setattr(pki_records, "claim_name", claim_then_revoke)
    if name == "renewed":
        await signer.issuer.renew(identity, request, timedelta(days=1))
    else:
        with pytest.raises(RequestError, match="was revoked"):
            await signer.issuer.issue("gateway", name, request, 0)
    async with etcd.client(etcd.authority.issue(Role.GATEWAY, name), 15.0) as client:
        with pytest.raises(RequestRefused):
            await read_snapshot(client)


async def test_revoking_an_administrator_deletes_the_join_tokens(signer: SigningHost) -> None:
    await signer.token()
    for role, tokens_remain in ((Role.AGENT, True), (Role.ADMIN, False)):
        await signer.issuer.issue(role, f"bad-{role}", request_of(Identity(role, "any"))[1], 0)
        await signer.issuer.revoke(f"bad-{role}")
        assert bool((await signer.issuer.overview()).tokens) is tokens_remain


async def test_enabled_host_and_unknown_name_cannot_be_revoked(signer: SigningHost) -> None:
    await update_host(signer.connection.client, HOST, lambda _: HostRecord(HOST, True, False, {}))
    with pytest.raises(InvalidRequest, match="is still in the cluster: run remove_node"):
        await signer.issuer.revoke(HOST)
    with pytest.raises(NotFound, match="no certificate was issued to 'nobody'"):
        await signer.issuer.revoke("nobody")


async def test_removed_host_can_be_revoked(
    enrolling_signer: SigningHost, etcd: TlsEtcd, tmp_path: Path
) -> None:
    """It loses etcd access, and its name cannot be reused."""
    await enroll(enrolling_signer.settings.address, await enrolling_signer.token(), "stolen", "192.0.2.7")
    await update_host(
        enrolling_signer.connection.client, "stolen", lambda _: HostRecord("stolen", False, False, {})
    )
    revocations = Revocations(enrolling_signer.connection, tmp_path / "revoked", etcd.host_files)
    async with etcd.client(etcd.authority.issue(Role.HOST, "stolen"), 15.0) as client:
        await read_snapshot(client)
        assert (await enrolling_signer.issuer.revoke("stolen")).role == "host"
        with pytest.raises(StoreError):
            await read_snapshot(client)
    await revocations.cycle()
    assert "stolen" in revocations
    with pytest.raises(RequestError, match="the name stolen was revoked: choose another"):
        await join(enrolling_signer, await enrolling_signer.token(), "stolen")


async def test_renewal_keeps_the_callers_identity(signer: SigningHost) -> None:
    _, request = request_of(Identity(Role.ADMIN, "eve"))
    response = await signer.issuer.renew(Identity(Role.AGENT, "gpu-2"), request, timedelta(days=1))
    assert pki.identity_of(response.certificate_pem.encode()) == Identity(Role.AGENT, "gpu-2")
    with pytest.raises(InvalidRequest, match="renewed automatically"):
        await signer.issuer.renew(Identity(Role.HOST, HOST), request, timedelta(days=1))


async def test_requests_outlast_a_stall_of_etcd(signer: SigningHost, etcd: TlsEtcd) -> None:
    signer.connection.client.call_seconds = CALL_SECONDS
    _, request = request_of(Identity(Role.GATEWAY, "stalled"))
    etcd.program.suspend()
    asyncio.get_running_loop().call_later(2 * CALL_SECONDS, etcd.program.resume)
    await asyncio.gather(signer.token(), signer.issuer.issue("gateway", "stalled", request, 0))


async def test_token_is_single_use(enrolling_signer: SigningHost) -> None:
    token = await enrolling_signer.token()
    enrolled = await enroll(enrolling_signer.settings.address, token, "storage-2", "192.0.2.2")
    certificate = pki.load_certificate(enrolled.certificate_pem)
    assert pki.identity_of(enrolled.certificate_pem) == Identity(Role.HOST, "storage-2")
    assert pki.load_key(enrolled.key_pem).public_key() == certificate.public_key()
    pki.load_authority(enrolled.ca_pem, enrolled.ca_key_pem, pki.utc_now())
    with pytest.raises(RequestError, match="already used"):
        await join(enrolling_signer, token, "storage-3")


async def test_only_one_of_two_concurrent_token_uses_succeeds(enrolling_signer: SigningHost) -> None:
    token = await enrolling_signer.token()
    outcomes = await asyncio.gather(
        join(enrolling_signer, token, "storage-4"),
        join(enrolling_signer, token, "storage-5"),
        return_exceptions=True,
    )
    assert sum(isinstance(outcome, RequestError) for outcome in outcomes) == 1
    assert sum(isinstance(outcome, pki.Certificate) for outcome in outcomes) == 1


async def test_expired_token_is_refused(enrolling_signer: SigningHost) -> None:
    token = await enrolling_signer.token()
    enrolling_signer.clock.now += timedelta(hours=25)
    secret = base64.b64encode(token.secret).decode()
    _, request = request_of(Identity(Role.HOST, "late"))
    with pytest.raises(PermissionDenied, match="has expired: create another"):
        await enrolling_signer.issuer.enroll(token.token_id, secret, "late", "192.0.2.2", request)
    assert token.token_id not in {
        overview.token_id for overview in (await enrolling_signer.issuer.overview()).tokens
    }


async def test_invalid_request_does_not_consume_the_token(enrolling_signer: SigningHost) -> None:
    token = await enrolling_signer.token()
    with pytest.raises(RequestError, match="unknown join token"):
        await join(enrolling_signer, replace(token, secret=b"\0" * 32), "storage-6")
    with pytest.raises(RequestError, match="can't be the name"):
        await join(enrolling_signer, token, "root")
    assert await join(enrolling_signer, token, "storage-6")


async def test_secret_is_not_sent_to_another_cluster(enrolling_signer: SigningHost, tmp_path: Path) -> None:
    """A fingerprint mismatch aborts enrollment right after the CA certificate is fetched."""
    token = await enrolling_signer.token()
    other = pki.fingerprint(TestAuthority(tmp_path / "other").authority.certificate)
    with pytest.raises(RequestError, match=r"CA fingerprint mismatch.*check that this address"):
        await join(enrolling_signer, replace(token, ca_fingerprint=other), "storage-7")
    assert await join(enrolling_signer, token, "storage-7")


async def test_closed_enrollment_port_raises_unavailable(signer: SigningHost) -> None:
    token = await signer.token()
    with pytest.raises(Unavailable, match=r"cannot reach the enrollment server .*AWC_ENROLL_PORT"):
        await join(signer, token, "storage-8")


async def test_token_limit_excludes_expired_tokens(signer: SigningHost) -> None:
    present = len((await signer.issuer.overview()).tokens)
    for _ in range(MAX_OPEN_TOKENS - present):
        await signer.issuer.create_token(60)
    with pytest.raises(RequestError, match=f"{MAX_OPEN_TOKENS} unused join tokens"):
        await signer.issuer.create_token(60)
    signer.clock.now += timedelta(days=2)
    assert await signer.issuer.create_token(60)
    assert len((await signer.issuer.overview()).tokens) == 1
    for ttl in (59, 31 * 86400):
        with pytest.raises(InvalidRequest, match="choose 60 s"):
            await signer.issuer.create_token(ttl)


async def test_each_allowed_namespace_gets_only_a_gateway_certificate(signer: SigningHost) -> None:
    """Threat model: a Kubernetes namespace cannot get a host's or an administrator's certificate, or the CA
    key. A Kubernetes namespace cannot keep its certificate once it is no longer allowed.
    """
    api, long_name = FakeKubernetes(), "n" * 63
    secrets = GatewaySecrets("s", api, signer.issuer)

    async def publish(*namespaces: str) -> dict[str, Identity]:
        api.objects["configmaps/s-access"] = {"data": {"namespaces": " ".join(namespaces)}}
        for namespace in namespaces:
            api.add_secret(f"s-gateway-{namespace}")
        await secrets.publish("card key")
        identities = {}
        for namespace in namespaces:
            secret = await api.read_secret(f"s-gateway-{namespace}")
            assert secret.data.keys() == {"ca.pem", "cert.pem", "key.pem", "dhchap.key"}
            certificate = secret.data["cert.pem"].encode()
            key = pki.load_key(secret.data["key.pem"].encode())
            assert key.public_key() == pki.load_certificate(certificate).public_key()
            identities[namespace] = pki.identity_of(certificate)
        return identities

    first = await publish("a", long_name)
    assert first["a"] == Identity(Role.GATEWAY, "namespace.a.1")
    before = dict(api.objects)
    await publish("a", long_name)
    assert api.objects == before

    await publish(long_name)
    overview = await signer.issuer.overview()
    revoked = {entry.name for entry in overview.certificates if entry.revoked}
    assert revoked & {identity.name for identity in first.values()} == {"namespace.a.1"}
    assert (await publish("a", long_name))["a"].name == "namespace.a.2"


async def test_a_namespace_certificate_is_renewed_when_due(signer: SigningHost) -> None:
    api = FakeKubernetes()
    api.objects["configmaps/s-access"] = {"data": {"namespaces": "due"}}
    api.add_secret("s-gateway-due")
    secrets = GatewaySecrets("s", api, signer.issuer)
    await secrets.publish("card key")
    secret = await api.read_secret("s-gateway-due")
    old = pki.load_certificate(secret.data["cert.pem"].encode())
    with patch.object(pki, "utc_now", return_value=old.not_valid_after_utc - timedelta(days=1)):
        await secrets.publish("card key")
    renewed = await api.read_secret("s-gateway-due")
    assert renewed.data["key.pem"] != secret.data["key.pem"]
    assert pki.identity_of(renewed.data["cert.pem"].encode()).name == "namespace.due.1"
