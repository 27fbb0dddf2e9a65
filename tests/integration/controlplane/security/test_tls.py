"""Mutual TLS over real gRPC connections."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest
import pytest_asyncio

from controlplane.security import pki, tls, tls_channel
from controlplane.security.credentials import CredentialFiles
from controlplane.security.exporter_tls import write_exporter_credentials
from controlplane.security.pki import Role
from tests.support.pki import TestAuthority

SECONDS = 60.0
WHO = "/test.Who/Are"
OWN_CONNECTION = [*tls_channel.TLS_OPTIONS, ("grpc.use_local_subchannel_pool", 1)]


class IdentityEcho(grpc.GenericRpcHandler):
    """One method, which answers with the caller's identity."""

    def service(self, details: Any) -> Any:
        assert details.method == WHO
        return grpc.unary_unary_rpc_method_handler(self._answer)

    async def _answer(self, request: bytes, context: Any) -> bytes:
        try:
            return str(tls.peer_identity(context)).encode()
        except tls.NoPeerError as error:
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, str(error))
            raise AssertionError("abort raises") from error


@dataclass
class TlsServer:
    """A server with the credentials of host storage-1."""

    authority: TestAuthority
    files: CredentialFiles
    target: str
    socket: str


@asynccontextmanager
async def serving(files: CredentialFiles, socket: str | None = None) -> AsyncIterator[str]:
    """Run a server, optionally also on a Unix socket, and yield its HOST:PORT."""
    server = grpc.aio.server()
    server.add_generic_rpc_handlers((IdentityEcho(),))
    port = server.add_secure_port("127.0.0.1:0", tls.server_credentials(files))
    if socket is not None:
        server.add_secure_port(socket, grpc.local_server_credentials(grpc.LocalConnectionType.UDS))
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(0)


@pytest_asyncio.fixture
async def tls_server(tmp_path: Path) -> AsyncIterator[TlsServer]:
    authority = TestAuthority(tmp_path)
    files = authority.issue(Role.HOST, "storage-1")
    socket = f"unix:{tmp_path}/admin.sock"
    async with serving(files, socket) as target:
        yield TlsServer(authority, files, target, socket)


async def whoami(target: str, credentials: grpc.ChannelCredentials) -> str:
    async with grpc.aio.secure_channel(target, credentials, options=OWN_CONNECTION) as channel:
        who: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(WHO)
        return (await who(b"", timeout=SECONDS)).decode()


async def refusal(target: str, credentials: grpc.ChannelCredentials) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await whoami(target, credentials)
    return caught.value.code(), caught.value.details() or ""


@pytest.mark.parametrize("role", list(Role))
async def test_certificate_identifies_each_role(tls_server: TlsServer, role: Role) -> None:
    files = tls_server.authority.issue(role, "someone")
    assert await whoami(tls_server.target, tls_channel.channel_credentials(files.load())) == f"{role} someone"


async def test_exporter_can_neither_call_the_api_nor_pose_as_it(
    tls_server: TlsServer, tmp_path: Path
) -> None:
    """Threat model: an exporter cannot call the cluster API or etcd, or pose as a host."""
    host = tls_server.authority.issue(Role.HOST, "someone")
    write_exporter_credentials(tls_server.authority.authority, host, tmp_path)
    exporter = CredentialFiles.in_directory(tmp_path)
    stolen = replace(exporter.load(), ca_pem=host.load().ca_pem)
    with pytest.raises(grpc.aio.AioRpcError):
        await whoami(tls_server.target, tls_channel.channel_credentials(stolen))
    async with serving(exporter) as target:
        with pytest.raises(grpc.aio.AioRpcError, match="CERTIFICATE_VERIFY_FAILED"):
            await whoami(target, tls_channel.channel_credentials(host.load()))


async def test_unix_socket_caller_is_local_admin(tls_server: TlsServer) -> None:
    local = grpc.local_channel_credentials(grpc.LocalConnectionType.UDS)
    assert await whoami(tls_server.socket, local) == "admin local"


async def test_client_certificate_is_required(tls_server: TlsServer) -> None:
    only_ca = grpc.ssl_channel_credentials(tls_server.authority.authority.certificate_pem)
    code, _ = await refusal(tls_server.target, only_ca)
    assert code is grpc.StatusCode.UNAVAILABLE


async def test_foreign_certificate_is_rejected(tls_server: TlsServer, tmp_path: Path) -> None:
    other = TestAuthority(tmp_path / "other").issue(Role.ADMIN, "eve").load()
    mixed = grpc.ssl_channel_credentials(
        tls_server.authority.authority.certificate_pem, other.key_pem, other.certificate_pem
    )
    code, _ = await refusal(tls_server.target, mixed)
    assert code is grpc.StatusCode.UNAVAILABLE
    code, details = await refusal(tls_server.target, tls_channel.channel_credentials(other))
    assert code is grpc.StatusCode.UNAVAILABLE
    assert "CERTIFICATE_VERIFY_FAILED" in details


async def test_expired_certificate_is_rejected(tmp_path: Path) -> None:
    """The same CA, key and name twice: once valid, once expired an hour ago."""
    then = pki.utc_now() - timedelta(days=1, hours=1)
    authority = TestAuthority(tmp_path, pki.create_authority("test", "a-uuid", then))
    files = authority.issue(Role.HOST, "storage-1")
    async with serving(files) as target:
        valid = authority.issue(Role.ADMIN, "a")
        assert await whoami(target, tls_channel.channel_credentials(valid.load())) == "admin a"
        expired = authority.issue(Role.ADMIN, "a", now=then, days=1)
        code, _ = await refusal(target, tls_channel.channel_credentials(expired.load(lambda: then)))
        assert code is grpc.StatusCode.UNAVAILABLE


async def test_certificate_without_identity_is_unauthenticated(tls_server: TlsServer) -> None:
    """The chain is valid, but the common name is missing."""
    key = pki.new_key()
    eve = pki.Identity(Role.ADMIN, "eve")
    pem = tls_server.authority.issue_unchecked(key.public_key(), eve, common_name=False)
    credentials = grpc.ssl_channel_credentials(
        tls_server.authority.authority.certificate_pem, pki.key_pem(key), pem
    )
    code, details = await refusal(tls_server.target, credentials)
    assert code is grpc.StatusCode.UNAUTHENTICATED
    assert "0 common names" in details


async def test_gateway_cannot_impersonate_a_host(tmp_path: Path) -> None:
    """Its certificate is of the right CA, but not a host's."""
    authority = TestAuthority(tmp_path)
    client = tls_channel.channel_credentials(authority.issue(Role.ADMIN, "a").load())
    async with serving(authority.issue(Role.GATEWAY, "pod-1")) as target:
        code, details = await refusal(target, client)
    assert code is grpc.StatusCode.UNAVAILABLE
    assert "verif" in details.lower()


async def test_server_picks_up_rotated_certificate(tls_server: TlsServer, tmp_path: Path) -> None:
    admin = tls_channel.channel_credentials(tls_server.authority.issue(Role.ADMIN, "a").load())
    assert await whoami(tls_server.target, admin) == "admin a"
    other = TestAuthority(tmp_path / "other")
    fresh = other.issue(Role.HOST, "storage-1")
    for new, old in (
        (fresh.ca, tls_server.files.ca),
        (fresh.certificate, tls_server.files.certificate),
        (fresh.key, tls_server.files.key),
    ):
        os.replace(new, old)
    code, _ = await refusal(tls_server.target, admin)
    assert code is grpc.StatusCode.UNAVAILABLE
    assert (
        await whoami(tls_server.target, tls_channel.channel_credentials(other.issue(Role.ADMIN, "b").load()))
        == "admin b"
    )


async def test_server_keeps_last_valid_certificate(tls_server: TlsServer) -> None:
    admin = tls_channel.channel_credentials(tls_server.authority.issue(Role.ADMIN, "a").load())
    tls_server.files.certificate.write_bytes(b"half a certif")
    assert await whoami(tls_server.target, admin) == "admin a"


async def test_client_keeps_last_valid_credentials_and_warns_once(
    tls_server: TlsServer, capsys: pytest.CaptureFixture[str]
) -> None:
    files = tls_server.authority.issue(Role.GATEWAY, "pod-1")
    reloading = tls.ReloadingCredentials(files)
    assert await whoami(tls_server.target, reloading()) == "gateway pod-1"
    whole = files.certificate.read_bytes()
    files.certificate.write_bytes(whole[:100])
    for _ in range(2):
        assert await whoami(tls_server.target, reloading()) == "gateway pod-1"
    assert capsys.readouterr().out.count("cannot load credentials") == 1


async def test_client_without_credentials_cannot_connect(tls_server: TlsServer, tmp_path: Path) -> None:
    reloading = tls.ReloadingCredentials(CredentialFiles.in_directory(tmp_path / "none"))
    code, _ = await refusal(tls_server.target, reloading())
    assert code is grpc.StatusCode.UNAVAILABLE


async def test_certificate_source_reports_only_changes(tls_server: TlsServer) -> None:
    """gRPC crashes under concurrent handshakes if each one swaps the certificate."""
    source = tls.CertificateSource(tls_server.files)
    assert [source.renewed() for _ in range(3)] == [None] * 3
    key = tls_server.files.key.read_bytes()
    os.replace(tls_server.authority.issue(Role.HOST, "storage-2").key, tls_server.files.key)
    assert source.renewed() is None  # the key does not match the certificate
    tls_server.files.key.write_bytes(key)
    assert source.renewed() is not None
    assert source.renewed() is None


async def test_concurrent_handshakes(tls_server: TlsServer) -> None:
    credentials = tls_channel.channel_credentials(tls_server.authority.issue(Role.ADMIN, "a").load())
    answers = await asyncio.gather(*(whoami(tls_server.target, credentials) for _ in range(100)))
    assert set(answers) == {"admin a"}


async def test_grpc_hides_optional_client_certificates(tmp_path: Path) -> None:
    """This is why servers reject anonymous clients in the handshake and not with a status."""
    authority = TestAuthority(tmp_path)
    host = authority.issue(Role.HOST, "storage-1").load()
    admin = authority.issue(Role.ADMIN, "op").load()
    server = grpc.aio.server()
    server.add_generic_rpc_handlers((IdentityEcho(),))
    optional = grpc.ssl_server_credentials([(host.key_pem, host.certificate_pem)], host.ca_pem, False)
    port = server.add_secure_port("127.0.0.1:0", optional)
    await server.start()
    try:
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await whoami(f"127.0.0.1:{port}", tls_channel.channel_credentials(admin))
    finally:
        await server.stop(0)
    assert refused.value.code() is grpc.StatusCode.UNAUTHENTICATED
