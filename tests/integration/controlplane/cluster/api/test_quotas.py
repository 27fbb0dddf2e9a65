"""One certificate cannot use up the API, and loses its open calls when it is revoked or expires."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from grpc import StatusCode

from akv.v1 import cluster_pb2, pki_pb2
from controlplane.cluster.api.handlers import cluster_service, pki_service
from controlplane.cluster.api.server import ClusterServer
from controlplane.cluster.security import authorization, quotas
from controlplane.cluster.security.authorization import Authorizer
from controlplane.security.pki import Role
from controlplane.security.tls import server_credentials
from controlplane.security.tls_channel import TLS_OPTIONS, channel_credentials
from tests.support.addresses import LoopbackNet, free_port
from tests.support.pki import RevokedSet, TestAuthority
from tests.support.waiting import eventually

SECONDS = 60.0
MEMBERS, CLUSTER = "/akv.v1.ClusterService/GetMembers", "/akv.v1.ClusterService/GetCluster"
RENEW, TOKEN = "/akv.v1.PkiService/RenewCertificate", "/akv.v1.PkiService/CreateToken"
WATCH = "/grpc.health.v1.Health/Watch"


class Api:
    """An API server under mTLS, whose GetCluster waits for `release`."""

    def __init__(self, directory: Path, address: str) -> None:
        self.authority, self.revoked, self.stack = TestAuthority(directory), RevokedSet(), AsyncExitStack()
        self.endpoint = f"{address}:{free_port(address)}"
        self.authorizer = Authorizer("host-1", self.revoked, secure=True)
        self.release, self.running = asyncio.Event(), 0
        handlers: Any = self
        self.server = ClusterServer(
            self.endpoint,
            self.authorizer,
            [
                cluster_service("host-1", handlers, handlers, handlers).register,
                pki_service("host-1", handlers).register,
                self._register_stream,
            ],
            server_credentials(self.authority.issue(Role.HOST, "host-1")),
        )

    def _register_stream(self, server: grpc.aio.Server) -> str:
        async def revoke_and_write(_request: bytes, context: Any) -> None:
            self.revoked.add("mallory")
            await self.authorizer.end_unauthorized_calls()
            await context.write(b"")
            await self.release.wait()

        methods: Any = {"RevokeAndWrite": grpc.unary_stream_rpc_method_handler(revoke_and_write, bytes)}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Test", methods)])
        return "Test"

    async def connect(self, role: Role, name: str) -> Any:
        credentials = channel_credentials(self.authority.issue(role, name).load())
        options = (*TLS_OPTIONS, ("grpc.use_local_subchannel_pool", 1))
        return await self.stack.enter_async_context(
            grpc.aio.secure_channel(self.endpoint, credentials, options)
        )

    async def get_members(self, _request: object) -> cluster_pb2.GetMembersResponse:
        return cluster_pb2.GetMembersResponse()

    async def get_cluster(self) -> cluster_pb2.GetClusterResponse:
        self.running += 1
        await self.release.wait()
        return cluster_pb2.GetClusterResponse()

    async def renew(self, *_: object) -> pki_pb2.RenewCertificateResponse:
        return pki_pb2.RenewCertificateResponse()

    async def create_token(self, _ttl: int) -> pki_pb2.CreateTokenResponse:
        return pki_pb2.CreateTokenResponse()


@pytest.fixture
async def api(
    tmp_path: Path, loopback_net: LoopbackNet, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Api]:
    monkeypatch.setattr("controlplane.cluster.api.handlers.READ_SECONDS", SECONDS)
    api = Api(tmp_path, loopback_net.host(1))
    await api.server.start()
    async with api.stack:
        yield api
    await api.server.stop()


@pytest.fixture
def unpaced(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let GetCluster stand in for a call with a high rate."""
    monkeypatch.setattr(authorization, "calls_per_second", lambda *_: 1e6)


async def status(channel: Any, method: str, request: bytes = b"") -> StatusCode:
    code: StatusCode = await channel.unary_unary(method)(request, timeout=SECONDS).code()
    return code


@pytest.mark.usefixtures("unpaced")
async def test_excess_calls_wait_behind_their_own_certificate(api: Api) -> None:
    """Threat model: a gateway cannot displace other gateways' reports or calls, or make the cluster appear to
    have lost its quorum.
    """
    greedy, other = await api.connect(Role.GATEWAY, "greedy"), await api.connect(Role.GATEWAY, "other")
    calls = asyncio.gather(*(status(greedy, CLUSTER) for _ in range(40)))
    await eventually(lambda: api.running >= quotas.MAX_RUNNING_CALLS, "the first calls run")
    assert await status(greedy, MEMBERS) is StatusCode.OK
    assert api.running == quotas.MAX_RUNNING_CALLS
    others = asyncio.create_task(status(other, CLUSTER))
    await eventually(lambda: api.running > quotas.MAX_RUNNING_CALLS, "the other certificate's call runs")
    api.release.set()
    assert {*await calls, await others} == {StatusCode.OK}


@pytest.mark.usefixtures("unpaced")
async def test_a_thousand_gateways_can_call_at_once_with_one_certificate(api: Api) -> None:
    channels = [await api.connect(Role.GATEWAY, "shared") for _ in range(20)]
    calls = asyncio.gather(*(status(channel, CLUSTER) for channel in channels for _ in range(50)))
    assert {await status(channel, MEMBERS) for channel in channels} == {StatusCode.OK}
    api.release.set()
    assert set(await calls) == {StatusCode.OK}


async def test_a_burst_on_one_connection_is_served(api: Api) -> None:
    channel = await api.connect(Role.HOST, "host-2")
    assert set(await asyncio.gather(*(status(channel, MEMBERS) for _ in range(500)))) == {StatusCode.OK}


async def test_calls_without_a_request_count_against_their_certificate(api: Api) -> None:
    greedy, other = await api.connect(Role.AGENT, "greedy"), await api.connect(Role.AGENT, "other")
    silent = [greedy.stream_unary(RENEW)(timeout=SECONDS) for _ in range(quotas.MAX_OPEN_CALLS[Role.AGENT])]
    await asyncio.gather(*(call.wait_for_connection() for call in silent))
    assert await status(greedy, RENEW) is StatusCode.RESOURCE_EXHAUSTED
    assert await status(other, RENEW) is StatusCode.OK
    for call in silent:
        call.cancel()
    async with asyncio.timeout(SECONDS):
        while await status(greedy, "/grpc.health.v1.Health/Check") is not StatusCode.OK:
            pass


async def test_a_call_without_a_request_is_ended(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authorization, "REQUEST_SECONDS", 0.05)
    channel = await api.connect(Role.ADMIN, "alice")
    assert await channel.stream_unary(MEMBERS)(timeout=SECONDS).code() is StatusCode.INVALID_ARGUMENT


async def test_oversized_and_malformed_requests_are_refused(api: Api) -> None:
    large = pki_pb2.RenewCertificateRequest(request_pem="x" * quotas.MAX_REQUEST_BYTES).SerializeToString()
    for role in (Role.GATEWAY, Role.AGENT):
        channel = await api.connect(role, role.value)
        assert await status(channel, RENEW, large) is StatusCode.RESOURCE_EXHAUSTED
        assert await status(channel, RENEW, b"\xff") is StatusCode.INVALID_ARGUMENT
    assert await status(await api.connect(Role.ADMIN, "alice"), RENEW, large) is StatusCode.OK


@pytest.mark.parametrize("method", [RENEW, CLUSTER, MEMBERS])
async def test_costly_calls_are_paced_per_certificate(
    api: Api, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    monkeypatch.setattr(quotas, "BURST_SECONDS", 0.0)
    monkeypatch.setattr(quotas, "time", SimpleNamespace(monotonic=lambda: 1.0))
    api.release.set()
    greedy, other = await api.connect(Role.GATEWAY, "greedy"), await api.connect(Role.GATEWAY, "other")
    assert await status(greedy, method) is StatusCode.OK
    waiting = asyncio.create_task(status(greedy, method))
    assert await status(other, method) is StatusCode.OK
    assert not waiting.done()
    monkeypatch.setattr(quotas, "time", SimpleNamespace(monotonic=lambda: 2.0))
    assert await waiting is StatusCode.OK


async def test_the_rate_is_not_spent_on_calls_without_time_to_finish(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quotas, "BURST_SECONDS", 0.0)
    monkeypatch.setattr(quotas, "FINISH_SECONDS", 2 * SECONDS)
    monkeypatch.setattr(quotas, "time", SimpleNamespace(monotonic=lambda: 1.0))
    gateway = await api.connect(Role.GATEWAY, "pod-1")
    assert await status(gateway, RENEW) is StatusCode.OK
    assert await status(gateway, RENEW) is StatusCode.RESOURCE_EXHAUSTED
    monkeypatch.setattr(quotas, "time", SimpleNamespace(monotonic=lambda: 2.0))
    assert await status(gateway, RENEW) is StatusCode.OK


async def test_revocation_ends_open_calls_and_streams(api: Api) -> None:
    """Threat model: a gateway cannot evade revocation by obtaining a new certificate or keeping a call
    open.
    """
    revoked, other = await api.connect(Role.ADMIN, "mallory"), await api.connect(Role.ADMIN, "alice")
    stream = revoked.unary_stream(WATCH)(b"", timeout=SECONDS)
    await stream.read()
    calls = [asyncio.create_task(status(channel, CLUSTER)) for channel in (revoked, other)]
    await eventually(lambda: api.running == 2, "both calls run")
    api.revoked.add("mallory")
    await api.authorizer.end_unauthorized_calls()
    assert (await calls[0], await stream.code()) == (StatusCode.PERMISSION_DENIED,) * 2
    api.release.set()
    assert await calls[1] is StatusCode.OK


async def test_revocation_ends_a_stream_during_its_first_write(api: Api) -> None:
    channel = await api.connect(Role.ADMIN, "mallory")
    stream = channel.unary_stream("/Test/RevokeAndWrite")(b"", timeout=SECONDS)
    with pytest.raises(grpc.aio.AioRpcError) as ended:
        _ = [message async for message in stream]
    assert ended.value.code() is StatusCode.PERMISSION_DENIED


async def test_expiry_ends_streams_and_calls_on_an_open_connection(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    channel = await api.connect(Role.GATEWAY, "pod-1")
    stream = channel.unary_stream(WATCH)(b"", timeout=SECONDS)
    await stream.read()
    later = api.authority.authority.certificate.not_valid_after_utc + timedelta(days=1)
    monkeypatch.setattr(authorization, "time", SimpleNamespace(time=later.timestamp))
    await api.authorizer.end_unauthorized_calls()
    assert (await stream.code(), await status(channel, MEMBERS)) == (StatusCode.UNAUTHENTICATED,) * 2


async def test_a_revoked_administrator_cannot_act_before_the_host_has_noticed(api: Api) -> None:
    channel = await api.connect(Role.ADMIN, "mallory")
    assert await status(channel, TOKEN) is StatusCode.OK
    api.revoked.unread.add("mallory")
    assert await status(channel, TOKEN) is StatusCode.PERMISSION_DENIED
