"""Enrollment: a new host exchanges a join token for a certificate, over HTTPS on AWC_ENROLL_PORT.

The client fetches the CA certificate over an unverified connection and compares it with the fingerprint in
the token. Only then does it send the secret, over a connection verified against that CA. The same port serves
the preflight checks of `clustercli doctor`, which do not consume the token.
"""

from __future__ import annotations

import asyncio
import base64
import json
import ssl
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any

import aiohttp
import grpc
from google.protobuf.message import DecodeError

from akv.v1 import cluster_pb2
from controlplane.base.addresses import HostPort
from controlplane.base.http.messages import Handler, Request, Response, route
from controlplane.base.http.server import serve_http
from controlplane.base.http_connector import read_body
from controlplane.base.logging import LogRateLimiter, get_logger, repeat_field
from controlplane.base.request_errors import InvalidRequest, RequestError, Unavailable
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.security.issuer import Issuer
from controlplane.cluster.security.join_token import JoinToken
from controlplane.security import pki
from controlplane.security.pki import HOST_DNS_NAME, Identity, PkiError, Role

CA_PATH, ENROLL_PATH, PREFLIGHT_PATH = "/v1/ca", "/v1/enroll", "/v1/preflight"
CALL_SECONDS = 10.0
MAX_BYTES, MAX_REPORT_BYTES = 16 << 10, 1 << 20
_FIELDS = ("token_id", "secret", "host", "address", "request_pem")
_PREFLIGHT_FIELDS = ("token_id", "secret", "host", "endpoints")
_STATUS = {
    grpc.StatusCode.INVALID_ARGUMENT: 400,
    grpc.StatusCode.PERMISSION_DENIED: 403,
    grpc.StatusCode.FAILED_PRECONDITION: 409,
    grpc.StatusCode.UNAVAILABLE: 503,
    grpc.StatusCode.DEADLINE_EXCEEDED: 503,
}

# A callback that makes every cluster host probe the reachability of a joining host. Raises RequestError.
Preflight = Callable[[cluster_pb2.CheckPeerRequest], Awaitable[cluster_pb2.PreflightReport]]

log = get_logger("enrollment")


class EnrollServer:
    """The enrollment listener. Token secrets are 32 random bytes, so guessing is not a concern."""

    def __init__(
        self, endpoint: HostPort, host_credentials: HostCredentials, issuer: Issuer, preflight: Preflight
    ) -> None:
        self._endpoint = endpoint
        self._credentials = host_credentials
        self._issuer = issuer
        self._preflight = preflight
        self._serving = AsyncExitStack()
        self._context: ssl.SSLContext | None = None
        self._rejection_limiter = LogRateLimiter()

    async def start(self) -> None:
        """Start listening.

        Raises:
            OSError: The address cannot be bound, or the certificate cannot be loaded.
        """
        handlers: dict[tuple[str, str], Handler] = {
            ("GET", CA_PATH): self._handle_ca,
            ("POST", ENROLL_PATH): self._handle_enroll,
            ("POST", PREFLIGHT_PATH): self._handle_preflight,
        }
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.minimum_version = ssl.TLSVersion.TLSv1_3
        self.renew()
        server = serve_http(self._endpoint, route(handlers), lambda: self._context)
        await self._serving.enter_async_context(server)
        log.info("enrollment server listening", listen=str(self._endpoint))

    def renew(self) -> None:
        """Reload the certificate from disk. Raises OSError, including ssl.SSLError."""
        if self._context is not None:
            self._context.load_cert_chain(self._credentials.files.certificate, self._credentials.files.key)

    async def stop(self) -> None:
        await self._serving.aclose()

    async def _handle_ca(self, _request: Request) -> Response:
        try:
            return Response(self._credentials.load().ca_pem)
        except RequestError as error:
            return Response(str(error).encode(), status=503)

    async def _handle_enroll(self, request: Request) -> Response:
        async def work(fields: dict[str, str]) -> Response:
            certificate, ca_key = await self._issuer.enroll(**fields)
            log.info(
                "audit",
                who=f"token {fields['token_id'][:12]}",
                call="enroll",
                what=f"host={fields['host'][:80]!r}",
                result="OK",
                peer=request.peer,
            )
            return Response.json({"certificate_pem": certificate, "ca_key_pem": ca_key})

        return await self._respond(request, _FIELDS, work)

    async def _handle_preflight(self, request: Request) -> Response:
        """Verify the token, then have the cluster's hosts probe the caller."""

        async def work(fields: dict[str, str]) -> Response:
            await self._issuer.verify_token(fields["token_id"], fields["secret"])
            endpoints = filter(None, fields["endpoints"].split(","))
            report = await self._preflight(
                cluster_pb2.CheckPeerRequest(host=fields["host"], endpoints=endpoints)
            )
            return Response(report.SerializeToString(), content_type="application/octet-stream")

        return await self._respond(request, _PREFLIGHT_FIELDS, work)

    async def _respond(
        self,
        request: Request,
        names: Sequence[str],
        work: Callable[[dict[str, str]], Awaitable[Response]],
    ) -> Response:
        """Parse the request and run `work` within CALL_SECONDS, mapping errors to HTTP responses."""
        host = "unknown"
        try:
            async with asyncio.timeout(CALL_SECONDS):
                fields = _parse_fields(request.body, names)
                host = fields["host"][:80]
                return await work(fields)
        except RequestError as error:
            code, message = error.code, str(error)
        except TimeoutError:
            code = grpc.StatusCode.DEADLINE_EXCEEDED
            message = f"timed out after {CALL_SECONDS:g} s; try again"
        self._audit_rejection(request, host, code)
        return Response.json({"error": message}, status=_STATUS.get(code, 500))

    def _audit_rejection(self, request: Request, host: str, code: grpc.StatusCode) -> None:
        """Audit a rejection, rate-limited per address, call and status to prevent log flooding."""
        peer, call = request.peer, request.path.rpartition("/")[2]
        suppressed = self._rejection_limiter.admit((peer, call, code))
        if suppressed is not None:
            who = f"token, as host {host}"
            log.warning("audit", who=who, call=call, result=code.name, peer=peer, **repeat_field(suppressed))


def _parse_fields(body: bytes, names: Sequence[str]) -> dict[str, str]:
    try:
        document = json.loads(body)
    except (ValueError, RecursionError) as error:
        raise InvalidRequest("the request is not JSON") from error
    if not isinstance(document, dict) or not all(map(_is_text, map(document.get, names))):
        raise InvalidRequest(f"the request is not an object with the string fields {', '.join(names)}")
    return {name: document[name] for name in names}


def _is_text(value: Any) -> bool:
    """Return True for a string without lone surrogates, which JSON allows but UTF-8 cannot encode."""
    return isinstance(value, str) and not any("\ud800" <= character <= "\udfff" for character in value)


@dataclass(frozen=True, slots=True)
class EnrollmentResult:
    """A new host's credentials in PEM. `key_pem` is generated locally and never transmitted."""

    ca_pem: bytes
    certificate_pem: bytes
    key_pem: bytes
    ca_key_pem: bytes


async def enroll(via_host: str, token: JoinToken, host: str, address: str) -> EnrollmentResult:
    """Exchange a join token for this host's certificate and the CA key.

    Args:
        via_host: A host of the cluster. The port comes from the token.
        token: The join token, which is consumed.
        host: This host's name.
        address: This host's IP address or DNS name.

    Raises:
        Unavailable: The other host or its etcd is unavailable.
        RequestError: The token was rejected, or the response failed verification.
    """
    via = HostPort(via_host, token.port)
    key = pki.new_key()
    identity = Identity(Role.HOST, host)
    try:
        request_pem = pki.make_request(key, identity).decode()
        ca_pem = await _fetch_ca(via, token.ca_fingerprint)
        body = {**_token_fields(token), "host": host, "address": address, "request_pem": request_pem}
        response = await _post(via, ca_pem, ENROLL_PATH, body, MAX_BYTES)
        return _verify_enrollment(_parse_object(response), ca_pem, key, identity)
    except PkiError as error:
        raise RequestError(f"{via} returned an invalid certificate: {error}") from error
    except (aiohttp.ClientError, OSError, TimeoutError) as error:
        raise _unreachable_error(via, error) from error


@dataclass(frozen=True, slots=True)
class PreflightResult:
    """A preflight report, with the local send and receive times in Unix seconds."""

    report: cluster_pb2.PreflightReport
    sent_at: float
    received_at: float


async def request_preflight(
    via_host: str, token: JoinToken, host: str, endpoints: Sequence[str]
) -> PreflightResult:
    """Have the cluster's hosts probe the reachability of this host's `endpoints` (ADDRESS:PORT).

    Raises:
        Unavailable: `via_host` or its etcd is unavailable, or the report is malformed.
        RequestError: The token was rejected, or `via_host` failed verification.
    """
    via = HostPort(via_host, token.port)
    try:
        ca_pem = await _fetch_ca(via, token.ca_fingerprint)
        body = {**_token_fields(token), "host": host, "endpoints": ",".join(endpoints)}
        sent_at = time.time()
        response = await _post(via, ca_pem, PREFLIGHT_PATH, body, MAX_REPORT_BYTES)
        return PreflightResult(cluster_pb2.PreflightReport.FromString(response), sent_at, time.time())
    except PkiError as error:
        raise RequestError(f"cannot verify {via}: {error}") from error
    except DecodeError as error:
        raise Unavailable(
            f"{via} returned a malformed report: check that it runs the same version"
        ) from error
    except (aiohttp.ClientError, OSError, TimeoutError) as error:
        raise _unreachable_error(via, error) from error


def _token_fields(token: JoinToken) -> dict[str, str]:
    return {"token_id": token.token_id, "secret": base64.b64encode(token.secret).decode()}


def _unreachable_error(via: HostPort, error: Exception) -> Unavailable:
    return Unavailable(
        f"cannot reach the enrollment server at {via} ({str(error) or type(error).__name__}): specify a "
        "host of the cluster, check that it was installed with --address, and open its AWC_ENROLL_PORT"
    )


async def _fetch_ca(via: HostPort, fingerprint: str) -> bytes:
    """Fetch the CA certificate, and return it in PEM.

    Raises:
        RequestError: The certificate does not have `fingerprint`.
    """
    unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE
    async with (
        _session() as session,
        session.get(_url(via, CA_PATH), ssl=unverified, allow_redirects=False) as response,
    ):
        ca_pem = await _read_bounded(response, MAX_BYTES)
    certificate = pki.load_authority_certificate(ca_pem, pki.utc_now())
    actual = pki.fingerprint(certificate)
    if actual != fingerprint:
        raise RequestError(
            f"CA fingerprint mismatch: {via} has {actual[:16]}…, the token expects {fingerprint[:16]}…; "
            "check that this address belongs to the cluster that issued the token"
        )
    return pki.to_pem(certificate)


async def _post(via: HostPort, ca_pem: bytes, path: str, body: dict[str, str], limit: int) -> bytes:
    """POST over TLS verified against `ca_pem`, and return the body.

    Raises:
        RequestError: The server rejected the request.
    """
    verified = ssl.create_default_context(cadata=ca_pem.decode())
    async with (
        _session() as session,
        session.post(
            _url(via, path), json=body, ssl=verified, server_hostname=HOST_DNS_NAME, allow_redirects=False
        ) as response,
    ):
        data = await _read_bounded(response, limit)
        status = response.status
    if status == 200:
        return data
    document = _parse_object(data)
    if "error" not in document:
        raise Unavailable(f"{via} returned HTTP {status} without an error message")
    reason = f"{via} rejected the request: {document['error']}"
    raise Unavailable(reason) if status == 503 else RequestError(reason)


def _parse_object(data: bytes) -> dict[str, Any]:
    """Parse a JSON object. Return an empty dict for anything else."""
    try:
        document = json.loads(data)
    except (ValueError, RecursionError):
        return {}
    return document if isinstance(document, dict) else {}


def _verify_enrollment(
    response: dict[str, Any], ca_pem: bytes, key: pki.PrivateKey, identity: Identity
) -> EnrollmentResult:
    """Check that the certificate has this host's name and key, and that the CA key matches the CA.

    Raises:
        PkiError: The response is malformed or does not match.
    """
    certificate_pem = str(response.get("certificate_pem", "")).encode()
    ca_key_pem = str(response.get("ca_key_pem", "")).encode()
    certificate = pki.load_certificate(certificate_pem)
    pki.load_authority(ca_pem, ca_key_pem, pki.utc_now())
    if pki.identity_of(certificate_pem) != identity or certificate.public_key() != key.public_key():
        raise PkiError("the certificate does not match this host's name and key")
    return EnrollmentResult(ca_pem, certificate_pem, pki.key_pem(key), ca_key_pem)


def _session() -> aiohttp.ClientSession:
    return aiohttp.ClientSession(
        timeout=aiohttp.ClientTimeout(total=CALL_SECONDS), auto_decompress=False, trust_env=False
    )


async def _read_bounded(response: aiohttp.ClientResponse, limit: int) -> bytes:
    if (body := await read_body(response, limit)) is None:
        raise OSError(f"response exceeds {limit} bytes")
    return body


def _url(via: HostPort, path: str) -> str:
    return via.url("https") + path
