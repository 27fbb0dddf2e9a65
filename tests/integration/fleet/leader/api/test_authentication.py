"""Authentication of agents by certificate."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import grpc
import pytest

from controlplane.security import pki, tls_channel
from controlplane.security.credentials import Credentials
from controlplane.security.pki import Role
from tests.support.etcd import EtcdCluster
from tests.support.fleet import FleetHost, SimAgent, leading
from tests.support.fleet_steps import wait_closed
from tests.support.pki import TestAuthority


async def refused(host: FleetHost, channel: grpc.aio.Channel) -> tuple[grpc.StatusCode, str]:
    """Try to register gpu-1, check that it is not admitted, and return the stream's status."""
    async with SimAgent("gpu-1", channel) as agent:
        await agent.connect()
        status = await wait_closed(agent)
    assert "gpu-1" not in host.term.inventory.nodes
    return status


def channel_with(host: FleetHost, credentials: grpc.ChannelCredentials) -> grpc.aio.Channel:
    return grpc.aio.secure_channel(host.api, credentials, options=list(tls_channel.TLS_OPTIONS))


def channel_as(host: FleetHost, credentials: Credentials) -> grpc.aio.Channel:
    ca = host.authority.authority.certificate_pem
    return channel_with(
        host, grpc.ssl_channel_credentials(ca, credentials.key_pem, credentials.certificate_pem)
    )


async def test_wrong_node_name_is_rejected(host: FleetHost) -> None:
    """Threat model: an agent cannot act on behalf of another node."""
    code, details = await refused(host, host.channel(Role.AGENT, "gpu-2"))
    assert code is grpc.StatusCode.PERMISSION_DENIED
    assert details == "the certificate is for agent gpu-2, not for agent gpu-1"


@pytest.mark.parametrize("role", [Role.ADMIN, Role.HOST, Role.GATEWAY])
async def test_wrong_role_is_rejected(host: FleetHost, role: Role) -> None:
    code, details = await refused(host, host.channel(role, "gpu-1"))
    assert code is grpc.StatusCode.PERMISSION_DENIED
    assert details == f"the certificate is for {role} gpu-1, not for agent gpu-1"


async def test_certificate_without_common_name_is_rejected(host: FleetHost) -> None:
    key = pki.new_key()
    pem = host.authority.issue_unchecked(
        key.public_key(), pki.Identity(Role.AGENT, "gpu-1"), common_name=False
    )
    ca = host.authority.authority.certificate_pem
    credentials = grpc.ssl_channel_credentials(ca, pki.key_pem(key), pem)
    code, details = await refused(host, channel_with(host, credentials))
    assert code is grpc.StatusCode.UNAUTHENTICATED
    assert "invalid client certificate" in details
    assert "0 common names" in details


# gRPC's message for a rejected handshake depends on timing.
HANDSHAKE_ERRORS = ("Socket closed", "Connection reset by peer", "Broken pipe", "Stream removed")


async def test_an_agent_without_a_certificate_gets_no_connection(host: FleetHost) -> None:
    """The TLS handshake fails, so the status is UNAVAILABLE and not UNAUTHENTICATED."""
    ca = host.authority.authority.certificate_pem
    code, details = await refused(host, channel_with(host, grpc.ssl_channel_credentials(ca)))
    assert code is grpc.StatusCode.UNAVAILABLE
    assert any(error in details for error in HANDSHAKE_ERRORS), details


async def test_a_certificate_of_another_ca_gets_no_connection(host: FleetHost, tmp_path: Path) -> None:
    other = TestAuthority(tmp_path).issue(Role.AGENT, "gpu-1").load()
    code, details = await refused(host, channel_as(host, other))
    assert code is grpc.StatusCode.UNAVAILABLE
    assert any(error in details for error in HANDSHAKE_ERRORS), details


async def test_agent_rejects_host_from_another_ca(host: FleetHost, tmp_path: Path) -> None:
    other = TestAuthority(tmp_path).issue(Role.AGENT, "gpu-1").load()
    code, details = await refused(host, channel_with(host, tls_channel.channel_credentials(other)))
    assert code is grpc.StatusCode.UNAVAILABLE
    assert "CERTIFICATE_VERIFY_FAILED" in details


async def test_an_expired_certificate_gets_no_connection(tmp_path: Path, etcd: EtcdCluster) -> None:
    then = pki.utc_now() - timedelta(days=1, hours=1)
    authority = TestAuthority(tmp_path, pki.create_authority("test", "a-uuid", then))
    async with leading(etcd, authority=authority) as host:
        expired = authority.issue(Role.AGENT, "gpu-1", now=then, days=1).load(lambda: then)
        code, details = await refused(host, channel_as(host, expired))
        assert code is grpc.StatusCode.UNAVAILABLE
        assert any(error in details for error in HANDSHAKE_ERRORS), details
        authority.issue(Role.AGENT, "gpu-1")
        async with host.agent() as agent:
            await agent.connect()
            await agent.receive("ack")


async def test_plaintext_is_rejected_by_default(etcd: EtcdCluster) -> None:
    async with leading(etcd, plaintext=True) as host:
        code, details = await refused(host, host.channel(Role.AGENT, "gpu-1"))
        assert code is grpc.StatusCode.UNAUTHENTICATED
        assert "client certificate is required" in details


async def test_plaintext_is_accepted_in_insecure_mode(etcd: EtcdCluster) -> None:
    async with leading(etcd, insecure=True) as host, host.agent() as agent:
        await agent.connect()
        await agent.receive("ack")
