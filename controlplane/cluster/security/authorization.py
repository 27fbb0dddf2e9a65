"""Role-based authorization of RPCs, the limits per certificate, and the audit log.

The role comes from the caller's certificate. Unlisted methods require the admin role. Hosts may call the
fleet API because they forward administrators' calls to the leader.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, NoReturn, Protocol

import grpc
from google.protobuf.message import DecodeError

from controlplane.base.logging import LogRateLimiter, get_logger, repeat_field
from controlplane.base.request_errors import (
    HOST_METADATA,
    DeadlineExceeded,
    InvalidRequest,
    PermissionDenied,
    RequestError,
    ResourceExhausted,
    Unauthenticated,
)
from controlplane.cluster.security.quotas import MAX_OPEN_CALLS, MAX_REQUEST_BYTES, CallQuota
from controlplane.security.pki import Identity, Role, expiry_of
from controlplane.security.tls import LOCAL_ADMIN, NoPeerError, peer_certificate_pem, peer_identity

MAX_SUMMARY = 400
# Maximum duration of health watch and reflection streams.
STREAM_SECONDS = 600.0
# Timeout for a caller to send the request message after opening a call.
REQUEST_SECONDS = 10.0

_EVERYONE = frozenset(Role)
_ADMIN = frozenset({Role.ADMIN})
_HOSTS = frozenset({Role.ADMIN, Role.HOST})
_READERS = frozenset({Role.ADMIN, Role.HOST, Role.GATEWAY})
_CLUSTER = "/akv.v1.ClusterService/"
_OPERATOR = "/akv.v1.OperatorService/"
_FLEET = "/akv.v1.FleetService/"
_PKI = "/akv.v1.PkiService/"
_CACHE = "/akv.v1.CacheService/"
JOIN = f"{_CLUSTER}JoinCluster"
_RENEW = f"{_PKI}RenewCertificate"
_EXCHANGE_EPOCH = "/akv.v1.RecoveryService/ExchangeEpoch"
# This stream is exempt from STREAM_SECONDS, because heartbeats already detect a dead agent.
_AGENT_STREAM = "/akv.v1.AgentService/Connect"

_METHODS: dict[str, frozenset[Role]] = {
    f"{_CLUSTER}GetMembers": _READERS,
    f"{_CLUSTER}GetCluster": _READERS,
    JOIN: _HOSTS,
    f"{_CACHE}ReportGateway": frozenset({Role.GATEWAY}),
    f"{_CACHE}ReportTenants": frozenset({Role.GATEWAY}),
    f"{_CACHE}RecordClears": frozenset({Role.GATEWAY}),
    f"{_CACHE}ForwardReport": _HOSTS,
    f"{_CACHE}SummarizeReports": _HOSTS,
    f"{_CACHE}GetTraffic": _HOSTS,
    _EXCHANGE_EPOCH: _HOSTS,
    f"{_OPERATOR}ListCards": _READERS,
    f"{_OPERATOR}ShowPlan": _READERS,
    f"{_OPERATOR}ListEvents": _HOSTS,
    f"{_OPERATOR}ListAlarms": _READERS,
    f"{_OPERATOR}CheckPeer": _HOSTS,
    _RENEW: _EVERYONE,
    _AGENT_STREAM: frozenset({Role.AGENT}),
}
_SERVICES: dict[str, frozenset[Role]] = {
    _FLEET: _HOSTS,
    "/grpc.health.v1.Health/": _EVERYONE,
}
# Rate limits per certificate name, in calls per second. Expensive calls have low limits: a status call reads
# all of etcd's records, and a renewal writes to etcd and the audit log.
_DEFAULT_RATE = 100.0
_STATUS_RATE = 5.0
_RATES = {
    f"{_CLUSTER}GetMembers": 1000.0,
    f"{_CACHE}ReportGateway": 1000.0,
    f"{_CACHE}ReportTenants": 500.0,
    f"{_CLUSTER}GetCluster": _STATUS_RATE,
    f"{_OPERATOR}ListCards": _STATUS_RATE,
    f"{_OPERATOR}ShowPlan": _STATUS_RATE,
    f"{_OPERATOR}ListAlarms": _STATUS_RATE,
    f"{_CACHE}RecordClears": 30.0,  # Each call makes every gateway read the cluster again.
    _RENEW: 1.0,
}
# Read-only and polled methods, which are audited only when denied.
_NOT_AUDITED = frozenset(
    {
        f"{_CLUSTER}GetMembers",
        f"{_CLUSTER}GetCluster",
        JOIN,
        f"{_CACHE}ListNamespaces",
        f"{_CACHE}GetDrain",
        f"{_CACHE}GetHostDrain",
        f"{_CACHE}GetTraffic",
        f"{_CACHE}ReportGateway",
        f"{_CACHE}ReportTenants",
        f"{_CACHE}ForwardReport",
        f"{_CACHE}SummarizeReports",
        _EXCHANGE_EPOCH,
        f"{_OPERATOR}ListCards",
        f"{_OPERATOR}ShowPlan",
        f"{_OPERATOR}ListEvents",
        f"{_OPERATOR}ListAlarms",
        f"{_OPERATOR}CheckHost",
        f"{_OPERATOR}CheckPeer",
        f"{_OPERATOR}GetCardUsage",
        f"{_PKI}GetPki",
        f"{_FLEET}ListNodes",
        f"{_FLEET}GetNode",
        f"{_FLEET}GetLogs",
        f"{_FLEET}ListShards",
        f"{_FLEET}GetModels",
        f"{_FLEET}ListFabrics",
        f"{_FLEET}CheckNode",
        f"{_FLEET}PairRails",
        _AGENT_STREAM,
    }
)
# Status codes with which a handler rejects the caller's input. Such calls are audited like denied calls.
_REFUSALS = frozenset({InvalidRequest.code.name, ResourceExhausted.code.name, PermissionDenied.code.name})
_SECRET_FIELDS = frozenset({"token", "request_pem"})

log = get_logger("audit")


def allowed_roles(method: str) -> frozenset[Role]:
    """Return the roles that may call `/SERVICE/METHOD`."""
    service = method[: method.rfind("/") + 1]
    return _METHODS.get(method, _SERVICES.get(service, _ADMIN))


def calls_per_second(method: str, request: Any) -> float:
    """Return the call's rate limit, which applies per host to each gateway or agent certificate name."""
    if method == f"{_CLUSTER}GetMembers" and (request.probe or not request.cached):
        return _STATUS_RATE
    return _RATES.get(method, _DEFAULT_RATE)


def is_audited(method: str) -> bool:
    """Return True if permitted calls of `method` go into the audit log."""
    return method.startswith("/akv.v1.") and method not in _NOT_AUDITED


def denial_reason(method: str, identity: Identity, request: Any) -> str | None:
    """Return the reason to deny a call, or None if it is allowed."""
    roles = allowed_roles(method)
    if identity.role not in roles:
        required = " or ".join(sorted(roles))
        return (
            f"{method[1:]} requires role {required}, but the caller is {identity}: use a certificate with "
            "that role (clustercli pki issue)"
        )
    if method == JOIN and identity.role is Role.HOST and request.host != identity.name:
        return f"{identity} cannot join as {request.host[:80]!r}: AWC_HOST must match the certificate"
    return None


def summarize_request(request: Any) -> str:
    """Format a request for the audit log, truncated and with secrets hidden."""
    fields: list[tuple[Any, Any]] = getattr(request, "ListFields", list)()
    # If a nested message has a `name` field, log only that field. The other fields, such as a fleet model's
    # profiles, may contain secrets.
    parts = [
        f"{field.name}={'(hidden)' if field.name in _SECRET_FIELDS else repr(getattr(value, 'name', value))}"
        for field, value in fields
    ]
    text = " ".join(" ".join(parts).split())
    return text if len(text) <= MAX_SUMMARY else text[: MAX_SUMMARY - 1] + "…"


class RevokedNames(Protocol):
    """This host's cached set of revoked certificate names."""

    def __contains__(self, name: object) -> bool: ...

    async def confirm(self, name: str) -> None:
        """Add `name` to the set if etcd lists it as revoked. Does nothing if etcd is unavailable."""


@dataclass(eq=False, slots=True)
class _Call:
    """An open call.

    Attributes:
        identity: None in insecure-loopback mode.
        expires: Expiry of the caller's certificate in Unix seconds.
    """

    method: str
    context: Any
    timeout: asyncio.Timeout
    caller: str = "unknown"
    identity: Identity | None = None
    expires: float = math.inf
    request: Any = None
    request_bytes: int = 0


class Authorizer(grpc.aio.ServerInterceptor):
    """Interceptor that authorizes and limits every call, and writes the `audit` log events.

    Args:
        host: This host's name, reported in error metadata.
        revoked: Live view of the revoked names.
        secure: If False (insecure-loopback), every call is allowed but still audited.
        stream_seconds: Maximum duration of a stream other than an agent's.
    """

    def __init__(
        self,
        host: str,
        revoked: RevokedNames,
        *,
        secure: bool,
        stream_seconds: float = STREAM_SECONDS,
    ) -> None:
        self._host = host
        self._revoked = revoked
        self._secure = secure
        self._stream_seconds = stream_seconds
        self._denial_limiter = LogRateLimiter()
        self._quotas: dict[Identity, CallQuota] = {}
        self._calls: set[_Call] = set()

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Wrap the method's handler with authorization, quotas and auditing.

        Every method is presented to gRPC as taking a request stream. gRPC would otherwise wait for the
        request and parse it before the call counts against the caller's quota.
        """
        handler = await continuation(handler_call_details)
        if handler is None:
            return None
        make: Any = grpc.stream_unary_rpc_method_handler
        if handler.response_streaming:
            make = grpc.stream_stream_rpc_method_handler
        serve = partial(self._serve, str(handler_call_details.method), handler)
        deserializer = handler.request_deserializer if handler.request_streaming else None
        return make(serve, deserializer, handler.response_serializer)

    async def end_unauthorized_calls(self) -> None:
        """Abort the open calls whose certificate was revoked or has expired. Must be called periodically."""
        for call in self._calls:
            if not call.timeout.expired() and self._certificate_error(call) is not None:
                call.timeout.reschedule(0)

    async def _serve(self, method: str, handler: Any, requests: Any, context: Any) -> Any:
        limited = handler.response_streaming and method != _AGENT_STREAM
        call = _Call(method, context, asyncio.timeout(self._stream_seconds if limited else None))
        try:
            async with call.timeout:
                self._calls.add(call)
                async with self._admit(call):
                    call.request = requests if handler.request_streaming else await _read(call, handler)
                    await self._authorize(call)
                    if handler.response_streaming:
                        await self._send_headers(call)
                    return await self._run(call, handler)
        except RequestError as error:
            refusal = error
        except TimeoutError:
            if not call.timeout.expired():
                raise
            refusal = self._certificate_error(call) or DeadlineExceeded(
                f"streams are limited to {self._stream_seconds:g} s: open a new one"
            )
        finally:
            self._calls.discard(call)
        return await self._deny(call, refusal)

    def _admit(self, call: _Call) -> AbstractAsyncContextManager[None]:
        """Identify the caller, and count the call against the caller's quota.

        Returns:
            A context manager that waits until the caller's concurrency limit lets the call run.

        Raises:
            RequestError: The certificate is missing, revoked or expired, or too many calls are open.
        """
        if not self._secure:
            call.caller = "anyone (insecure-loopback)"
            return nullcontext()
        try:
            call.identity = identity = peer_identity(call.context)
        except NoPeerError as error:
            raise Unauthenticated(str(error)) from error
        call.caller = str(identity)
        # Expiry is not checked here for hosts. They sign their own certificates, and a host with a wrong
        # clock must still reach its peers.
        if identity != LOCAL_ADMIN and identity.role is not Role.HOST:
            call.expires = expiry_of(peer_certificate_pem(call.context))
        if (problem := self._certificate_error(call)) is not None:
            raise problem
        if identity.role not in MAX_OPEN_CALLS:
            return nullcontext()
        if identity not in self._quotas:
            self._quotas[identity] = CallQuota(identity)
        quota = self._quotas[identity]
        quota.open_call()
        # Release the quota only when gRPC completes the call. A call stays open after its handler returns,
        # until the caller reads the response.
        call.context.add_done_callback(lambda _: quota.close_call())
        return quota.turn(call.method)

    async def _authorize(self, call: _Call) -> None:
        if call.identity is None:
            return
        if reason := denial_reason(call.method, call.identity, call.request):
            raise PermissionDenied(reason)
        if (quota := self._quotas.get(call.identity)) is not None:
            rate = calls_per_second(call.method, call.request)
            left = call.context.time_remaining()
            await quota.pace(call.method, rate, call.request_bytes, math.inf if left is None else left)
        # Check etcd for a revocation before an audited call. Otherwise a revoked administrator could issue
        # itself a certificate under another name before this host refreshes its cache.
        if is_audited(call.method) and call.identity != LOCAL_ADMIN:
            await self._revoked.confirm(call.identity.name)
        if (problem := self._certificate_error(call)) is not None:
            raise problem

    async def _send_headers(self, call: _Call) -> None:
        """Send a stream's headers, and prevent `end_unauthorized_calls` from cancelling the send.

        By default, gRPC sends the headers with the first write. If that write is cancelled, `abort` sends the
        headers again and fails, which leaves the stream open.
        """
        self._calls.discard(call)
        await call.context.send_initial_metadata(())
        self._calls.add(call)

    def _certificate_error(self, call: _Call) -> RequestError | None:
        if call.identity is not None and call.identity.name in self._revoked:
            return PermissionDenied(
                f"the certificates of {call.identity} were revoked: issue one under another name"
            )
        if time.time() > call.expires:
            return Unauthenticated(f"the certificate of {call.identity} has expired: connect with a new one")
        return None

    async def _run(self, call: _Call, handler: Any) -> Any:
        """Run the handler and audit its result."""
        audited = is_audited(call.method)
        context = call.context
        inner = handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream
        if audited and handler.response_streaming:
            self._audit(call, "STARTED")
        result = None
        try:
            outcome = inner(call.request, context)
            response = await (_write_all(outcome, context) if hasattr(outcome, "__aiter__") else outcome)
            result = "OK"
            return response
        finally:
            result = result or _status_name(context)
            if audited and not handler.response_streaming:
                self._audit(call, result)
            elif result in _REFUSALS:
                self._audit_refusal(call, result)

    async def _deny(self, call: _Call, error: RequestError) -> NoReturn:
        if not isinstance(error, DeadlineExceeded):
            self._audit_refusal(call, error.code.name)
        await call.context.abort(error.code, str(error), ((HOST_METADATA, self._host),))
        raise AssertionError("abort always raises")

    def _audit_refusal(self, call: _Call, result: str) -> None:
        """Audit a refused call, at most once a minute per caller, method and result."""
        suppressed = self._denial_limiter.admit((call.caller, call.method, result))
        if suppressed is not None:
            self._audit(call, result, suppressed)

    def _audit(self, call: _Call, result: str, suppressed: int = 0) -> None:
        log.info(
            "audit",
            who=call.caller,
            call=call.method[1:],
            what=summarize_request(call.request),
            result=result,
            peer=call.context.peer(),
            **repeat_field(suppressed),
        )


async def _read(call: _Call, handler: Any) -> Any:
    """Read and parse the only request of a call. Raises RequestError."""
    try:
        async with asyncio.timeout(REQUEST_SECONDS):
            data = await call.context.read()
    except TimeoutError:
        data = None
    if not isinstance(data, bytes):
        raise InvalidRequest(f"the caller sent no request within {REQUEST_SECONDS:g} s")
    if call.identity is not None and call.identity.role in MAX_OPEN_CALLS and len(data) > MAX_REQUEST_BYTES:
        raise ResourceExhausted(
            f"the request has {len(data)} bytes, but {call.identity} may send at most {MAX_REQUEST_BYTES}"
        )
    call.request_bytes = len(data)
    try:
        return handler.request_deserializer(data)
    except DecodeError:
        raise InvalidRequest(
            "the request is malformed: check that the caller runs the same version"
        ) from None


async def _write_all(responses: Any, context: Any) -> None:
    async with aclosing(responses) as stream:
        async for response in stream:
            await context.write(response)


def _status_name(context: Any) -> str:
    """Return the name of the handler's status code, or CANCELLED if it set none."""
    code = context.code()
    if isinstance(code, grpc.StatusCode):
        return code.name
    return next(
        (candidate.name for candidate in grpc.StatusCode if candidate.value[0] == code and code), "CANCELLED"
    )
