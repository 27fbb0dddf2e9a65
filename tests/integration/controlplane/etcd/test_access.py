"""Client certificates and role-based access control against a real etcd."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import pytest_asyncio
from cryptography import x509

from akv.etcd import etcd_pb2 as pb
from controlplane.etcd import kv, pki_records
from controlplane.etcd.access import (
    GATEWAY_ROLE,
    ROOT_ROLE,
    add_user,
    enable_access_control,
    remove_user,
)
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.errors import Refusal, RequestRefused, StoreError, StoreUnavailable
from controlplane.etcd.lease import Lease
from controlplane.etcd.membership import (
    Alarm,
    add_learner,
    compact,
    defragment,
    disarm,
    list_members,
    member_status,
)
from controlplane.etcd.pki_records import NameRecord, TokenRecord, hash_of
from controlplane.etcd.snapshot import PREFIXES, SnapshotPoller, read_snapshot
from controlplane.etcd.watch import Watch
from controlplane.security.credentials import CredentialFiles, write_file
from controlplane.security.exporter_tls import write_exporter_credentials
from controlplane.security.pki import Role, issue, load_key, to_pem, utc_now
from tests.support.pki import TestAuthority
from tests.support.tls_etcd import HOST, TlsEtcd, run_tls_etcd
from tests.support.waiting import eventually

SECONDS = 60.0


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsEtcd]:
    with run_tls_etcd(tmp_path_factory.mktemp("etcd")) as running:
        yield running


@pytest_asyncio.fixture
async def root(etcd: TlsEtcd) -> AsyncIterator[EtcdClient]:
    """A host's client. Access control is enabled twice to check that this is idempotent."""
    async with etcd.client(etcd.host_files, SECONDS) as client:
        await enable_access_control(client, HOST)
        await enable_access_control(client, HOST)
        yield client


@pytest_asyncio.fixture
async def gateway(etcd: TlsEtcd, root: EtcdClient) -> AsyncIterator[EtcdClient]:
    await add_user(root, "pod-1", GATEWAY_ROLE)
    async with etcd.client(etcd.authority.issue(Role.GATEWAY, "pod-1")) as client:
        yield client


async def refusal(client: EtcdClient, *operations: pb.RequestOp) -> Refusal:
    with pytest.raises(RequestRefused) as caught:
        await client.txn([], operations)
    return caught.value.refusal


async def outcome_of(attempt: Awaitable[object]) -> Refusal | object:
    """Return the call's result, or the reason etcd refused it."""
    try:
        return await attempt
    except RequestRefused as refused:
        return refused.refusal


async def test_host_has_full_access(root: EtcdClient) -> None:
    assert (await root.read(lambda e: e.auth.AuthStatus, pb.AuthStatusRequest())).enabled
    await root.txn([], [kv.put(b"/cluster/test", b"1"), kv.put(b"/leader-test", b"2")])
    assert [member.name for member in await list_members(root)] == [HOST]


async def test_gateway_can_read_snapshots(root: EtcdClient, gateway: EtcdClient) -> None:
    await root.txn([], [kv.put(b"/targets/h/node", b"{}")])
    snapshot = await read_snapshot(gateway)
    assert snapshot.revision > 0


async def test_gateway_can_confirm_snapshots(root: EtcdClient, gateway: EtcdClient) -> None:
    poller = SnapshotPoller(gateway)
    await poller.poll()
    written = (await root.txn([], [kv.put(b"/akv/leader", b"h")])).header.revision
    assert (await poller.poll()).revision == written


async def test_denied_status_probe_lifts_quarantine(gateway: EtcdClient) -> None:
    with pytest.raises(RequestRefused) as caught:
        await member_status(gateway, gateway.endpoints[0], seconds=SECONDS)
    assert caught.value.refusal is Refusal.PERMISSION_DENIED
    endpoint = gateway.pool.candidates()[0]
    gateway.pool.quarantine(endpoint)
    await eventually(lambda: not endpoint.quarantined, "the endpoint is probed and released", SECONDS)


async def test_gateway_can_watch_polled_prefixes(root: EtcdClient, gateway: EtcdClient) -> None:
    start = (await root.txn([], [kv.put(b"/targets/h/first", b"1")])).header.revision
    watch = Watch(gateway.pool.candidates()[0], PREFIXES, start - 1, lambda: None)
    await eventually(lambda: watch.revision == start, "the write is announced", SECONDS)
    await watch.close()


@pytest.mark.parametrize(
    "key", [b"/cluster/config", b"/targets/h/health/xdp0", b"/akv/leader", b"/akv/pki/names/x", b"anything"]
)
async def test_gateway_cannot_write(gateway: EtcdClient, key: bytes) -> None:
    assert await refusal(gateway, kv.put(key, b"x")) is Refusal.PERMISSION_DENIED
    assert await refusal(gateway, kv.delete(key)) is Refusal.PERMISSION_DENIED


async def test_gateway_cannot_read_other_prefixes(gateway: EtcdClient) -> None:
    for key in (b"/akv/pki/tokens/x", b"/akv/events/1", b"/akv/leader"):
        assert await refusal(gateway, kv.get(key)) is Refusal.PERMISSION_DENIED
    assert await refusal(gateway, kv.get_prefix(b"/")) is Refusal.PERMISSION_DENIED


async def test_gateway_cannot_change_members_or_users(gateway: EtcdClient) -> None:
    with pytest.raises(StoreError) as caught:
        await add_learner(gateway, "https://127.0.0.1:1")
    assert isinstance(caught.value, RequestRefused)
    with pytest.raises(RequestRefused):
        await add_user(gateway, "pod-1", ROOT_ROLE)


async def test_gateway_cannot_run_maintenance_or_revoke_leases(root: EtcdClient, gateway: EtcdClient) -> None:
    lease = await Lease.grant(root, 60)
    try:
        at = (await root.txn([], [kv.put(b"/leader-test", b"x", lease.id)])).header.revision
        attempts: dict[str, Callable[[], Awaitable[object]]] = {
            "revoke": lambda: gateway.write(
                lambda e: e.lease.LeaseRevoke, pb.LeaseRevokeRequest(id=lease.id)
            ),
            "compact": lambda: compact(gateway, at),
            "defragment": lambda: defragment(gateway, gateway.endpoints[0]),
            "disarm": lambda: disarm(gateway, Alarm(0, "NOSPACE")),
        }
        outcomes = {name: await outcome_of(attempt()) for name, attempt in attempts.items()}
        assert outcomes == dict.fromkeys(attempts, Refusal.PERMISSION_DENIED)
        assert await root.get(b"/leader-test") is not None
    finally:
        await lease.close()


async def test_unknown_and_removed_users_are_refused(etcd: TlsEtcd, root: EtcdClient) -> None:
    for role, name in ((Role.ADMIN, "alice"), (Role.AGENT, "gpu-1"), (Role.HOST, "storage-9")):
        async with etcd.client(etcd.authority.issue(role, name), 1.0) as client:
            with pytest.raises(StoreError):
                await client.get(b"/cluster/config")
    await add_user(root, "pod-2", GATEWAY_ROLE)
    async with etcd.client(etcd.authority.issue(Role.GATEWAY, "pod-2")) as client:
        await read_snapshot(client)
        await remove_user(root, "pod-2")
        await remove_user(root, "pod-2")
        with pytest.raises(StoreError):
            await read_snapshot(client)


async def test_foreign_certificates_cannot_connect(etcd: TlsEtcd, tmp_path: Path) -> None:
    """Threat model: a network attacker cannot call the cluster API or etcd."""
    other = TestAuthority(tmp_path / "other").issue(Role.HOST, HOST)
    ours = etcd.host_files
    mixed = CredentialFiles(ours.ca, other.certificate, other.key)
    async with etcd.client(other, 1.0) as client:
        with pytest.raises(StoreUnavailable):
            await client.get(b"/cluster/config")
    assert not _handshake(etcd.client_url, mixed)
    assert not _handshake(etcd.client_url, None, ours.ca)
    assert _handshake(etcd.client_url, ours)


async def test_etcd_picks_up_rotated_certificate(etcd: TlsEtcd) -> None:
    files = etcd.host_files
    before = files.load()
    address = str(urlsplit(etcd.client_url).hostname)
    key = load_key(before.key_pem)
    renewed = issue(
        etcd.authority.authority, key.public_key(), before.identity, utc_now(), addresses=[address]
    )
    write_file(files.certificate, to_pem(renewed), private=False)
    for url in (etcd.client_url, etcd.peer_url):
        assert _server_serial(url, files) == renewed.serial_number != before.certificate.serial_number


async def test_ports_accept_only_their_roles(etcd: TlsEtcd, root: EtcdClient) -> None:
    """The client port must reject other roles too, since granting a lease needs no etcd user.

    Threat model: an agent cannot connect to etcd, or read the model catalogue.
    """
    accepted = {
        (port, role)
        for port, url in (("peer", etcd.peer_url), ("client", etcd.client_url))
        for role in Role
        if _handshake(url, etcd.authority.issue(role, "someone"))
    }
    assert accepted == {("peer", Role.HOST), ("client", Role.HOST), ("client", Role.GATEWAY)}


async def test_exporter_is_neither_a_client_nor_a_peer(etcd: TlsEtcd, tmp_path: Path) -> None:
    """Threat model: an exporter cannot call the cluster API or etcd, or pose as a host."""
    host = etcd.authority.issue(Role.HOST, "someone")
    write_exporter_credentials(etcd.authority.authority, host, tmp_path)
    for url in (etcd.client_url, etcd.peer_url):
        assert _handshake(url, host)
        assert not _handshake(url, CredentialFiles.in_directory(tmp_path), host.ca)


async def test_token_is_single_use_and_needs_its_secret(root: EtcdClient) -> None:
    token = TokenRecord("t1", hash_of(b"secret"), 4e9)
    await pki_records.add_token(root, token)
    assert token in await pki_records.read_tokens(root)
    assert await pki_records.find_token(root, "t1", b"wrong") is None
    assert await pki_records.find_token(root, "t2", b"secret") is None
    assert await pki_records.find_token(root, "t1", b"secret") == token
    both = await asyncio.gather(*(pki_records.take_token(root, token) for _ in range(2)))
    assert sorted(both) == [False, True]
    assert await pki_records.find_token(root, "t1", b"secret") is None
    assert b"secret" not in token.secret_hash.encode()


async def test_name_is_bound_to_one_role(root: EtcdClient) -> None:
    first = NameRecord("n1", "gateway", "0a", 4e9, HOST)
    assert await pki_records.claim_name(root, first) == first
    assert await pki_records.claim_name(root, NameRecord("n1", "admin", "0b", 4e9, HOST)) == first
    renewed = NameRecord("n1", "gateway", "0c", 4e9, HOST)
    assert await pki_records.claim_name(root, renewed) == renewed
    assert await pki_records.read_name(root, "n1") == renewed
    assert renewed in await pki_records.read_names(root)


def _server_serial(url: str, files: CredentialFiles) -> int:
    """Return the serial number of the server's certificate."""
    context = ssl.create_default_context(cafile=files.ca)
    context.check_hostname = False
    context.load_cert_chain(files.certificate, files.key)
    parts = urlsplit(url)
    with (
        socket.create_connection((parts.hostname or "", parts.port or 0), timeout=SECONDS) as raw,
        context.wrap_socket(raw) as secured,
    ):
        der = secured.getpeercert(binary_form=True)
    assert der is not None
    return x509.load_der_x509_certificate(der).serial_number


def _handshake(url: str, files: CredentialFiles | None, ca: Path | None = None) -> bool:
    """Return True if a request succeeds. TLS 1.3 reports a rejected client only after the handshake."""
    context = ssl.create_default_context(cafile=ca or (files.ca if files else None))
    context.check_hostname = False
    if files is not None:
        context.load_cert_chain(files.certificate, files.key)
    parts = urlsplit(url)
    address = (parts.hostname or "", parts.port or 0)
    try:
        with (
            socket.create_connection(address, timeout=SECONDS) as raw,
            context.wrap_socket(raw) as secured,
        ):
            secured.sendall(b"GET /version HTTP/1.1\r\nHost: etcd\r\nConnection: close\r\n\r\n")
            return secured.recv(1) != b""
    except OSError:
        return False
