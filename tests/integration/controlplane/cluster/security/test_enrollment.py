"""The enrollment server under malformed requests."""

from __future__ import annotations

import json
import ssl
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import pytest_asyncio

from akv.v1 import cluster_pb2
from controlplane.base.addresses import HostPort
from controlplane.base.request_errors import PermissionDenied
from controlplane.cluster.security.enrollment import (
    CA_PATH,
    ENROLL_PATH,
    MAX_BYTES,
    PREFLIGHT_PATH,
    EnrollServer,
)
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.settings import load_settings
from controlplane.security.pki import Role
from tests.support.addresses import LoopbackNet, free_port
from tests.support.pki import TestAuthority

SECONDS = 30.0


@dataclass
class RecordingIssuer:
    """Fake issuer that records requests and rejects them."""

    requests: list[dict[str, str]] = field(default_factory=list)
    probed: list[str] = field(default_factory=list)

    async def enroll(self, **fields: str) -> tuple[str, str]:
        self.requests.append(fields)
        raise PermissionDenied("not known")

    async def verify_token(self, token_id: str, _secret: str) -> None:
        if token_id != "open":
            raise PermissionDenied("not known")

    async def preflight(self, request: cluster_pb2.CheckPeerRequest) -> cluster_pb2.PreflightReport:
        self.probed += [request.host, *request.endpoints]
        return cluster_pb2.PreflightReport(started_at=1.0, finished_at=2.0)


@dataclass
class Listener:
    """A running enrollment server and its issuer."""

    url: str
    endpoint: HostPort
    issuer: RecordingIssuer


@pytest_asyncio.fixture
async def listener(tmp_path: Path, loopback_net: LoopbackNet) -> AsyncIterator[Listener]:
    address = loopback_net.host(1)
    files = TestAuthority(tmp_path).issue(Role.HOST, "storage-1", addresses=[address])
    environment = {
        "AWC_HOST": "storage-1", "AWC_ADDRESS": address, "AWC_PKI_DIR": str(files.ca.parent),
    }  # fmt: skip
    endpoint, issuer = HostPort(address, free_port(address)), RecordingIssuer()
    host_credentials = HostCredentials(load_settings(tmp_path, environment))
    server = EnrollServer(endpoint, host_credentials, issuer, issuer.preflight)  # type: ignore[arg-type]
    await server.start()
    yield Listener(endpoint.url("https"), endpoint, issuer)
    await server.stop()


def unverified_tls() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


async def post(listener: Listener, body: bytes, path: str = ENROLL_PATH) -> tuple[int, str]:
    timeout = aiohttp.ClientTimeout(total=SECONDS)
    async with (
        aiohttp.ClientSession(timeout=timeout) as session,
        session.post(listener.url + path, data=body, ssl=unverified_tls()) as response,
    ):
        return response.status, await response.text("latin-1")


def body(**changes: Any) -> bytes:
    fields = {"token_id": "t", "secret": "c2VjcmV0", "host": "h", "address": "192.0.2.1", "request_pem": "p"}
    return json.dumps(fields | changes).encode()


@pytest.mark.parametrize(
    ("sent", "expected"),
    [
        (b"", "not JSON"),
        (b"\xff\xfe{", "not JSON"),
        (b"[]", "not an object"),
        (b"{}", "not an object with the string fields token_id, secret"),
        (body(host=7), "not an object with the string fields"),
        (body(secret=None), "not an object with the string fields"),
        (body(request_pem="\ud800"), "not an object with the string fields"),
        (b"[" * 8000, "not JSON"),
    ],
)
async def test_malformed_request_does_not_reach_the_issuer(
    listener: Listener, sent: bytes, expected: str
) -> None:
    code, text = await post(listener, sent)
    assert code == 400
    assert expected in json.loads(text)["error"]
    assert listener.issuer.requests == []


async def test_oversized_request_is_rejected(listener: Listener) -> None:
    code, _ = await post(listener, b"x" * (MAX_BYTES + 1))
    assert code == 413
    assert listener.issuer.requests == []


async def test_rejection_has_a_message_and_extra_fields_are_ignored(listener: Listener) -> None:
    code, text = await post(listener, body(role="admin"))
    assert (code, json.loads(text)) == (403, {"error": "not known"})
    assert set(listener.issuer.requests[0]) == {"token_id", "secret", "host", "address", "request_pem"}


async def test_preflight_requires_a_valid_token(listener: Listener) -> None:
    fields = {"token_id": "t", "secret": "s", "host": "h", "endpoints": "192.0.2.1:5000,192.0.2.1:2379"}
    code, text = await post(listener, json.dumps(fields).encode(), PREFLIGHT_PATH)
    assert (code, json.loads(text)) == (403, {"error": "not known"})
    code, text = await post(listener, json.dumps(fields | {"endpoints": []}).encode(), PREFLIGHT_PATH)
    assert code == 400
    assert listener.issuer.probed == []
    code, text = await post(listener, json.dumps(fields | {"token_id": "open"}).encode(), PREFLIGHT_PATH)
    assert code == 200
    assert cluster_pb2.PreflightReport.FromString(text.encode("latin-1")).finished_at == 2.0
    assert listener.issuer.probed == ["h", "192.0.2.1:5000", "192.0.2.1:2379"]


async def test_rejections_are_rate_limited_in_the_audit_log(
    listener: Listener, capfd: pytest.CaptureFixture[str]
) -> None:
    for number in range(20):
        assert (await post(listener, body(host=f"host-{number}", token_id=str(number))))[0] == 403
        assert (await post(listener, b"no JSON"))[0] == 400
        assert (await post(listener, body(endpoints=""), PREFLIGHT_PATH))[0] == 403
    logged = [line for line in capfd.readouterr().out.splitlines() if "audit" in line]
    assert len(logged) == 3, logged
    assert "token, as host host-0" in logged[0]


async def test_ca_certificate_is_public(listener: Listener, tmp_path: Path) -> None:
    async with (
        aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=SECONDS)) as session,
        session.get(listener.url + CA_PATH, ssl=unverified_tls()) as response,
    ):
        text = await response.text()
    assert text.encode() == (tmp_path / "host-storage-1" / "ca.pem").read_bytes()
