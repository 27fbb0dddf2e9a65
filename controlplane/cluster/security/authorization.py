"""Role-based authorization of RPCs, and the audit log.

The role comes from the caller's certificate. Unlisted methods require the admin role. Hosts may call the
fleet API because they forward administrators' calls to the leader.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Container
from contextlib import aclosing
from typing import Any

import grpc

from controlplane.base.backoff import Clock
from controlplane.base.logging import LogRateLimiter, get_logger, repeat_field
from controlplane.base.security.pki import Identity, Role
from controlplane.base.security.tls import LOCAL_ADMIN, NoPeerError, peer_identity

# Trailing metadata key that names the host that returned an error.
HOST_METADATA = "awide-host"
MAX_SUMMARY = 400
# Maximum duration of health watch and reflection streams.
STREAM_SECONDS = 600.0

_EVERYONE = frozenset(Role)
_ADMIN = frozenset({Role.ADMIN})
_HOSTS = frozenset({Role.ADMIN, Role.HOST})
_READERS = frozenset({Role.ADMIN, Role.HOST, Role.GATEWAY})
_CLUSTER, _OPERATOR = "/akv.v1.ClusterService/", "/akv.v1.OperatorService/"
_FLEET, _PKI = "/akv.v1.FleetService/", "/akv.v1.PkiService/"
_CACHE = "/akv.v1.CacheService/"
JOIN = f"{_CLUSTER}JoinCluster"
_EXCHANGE_EPOCH = "/akv.v1.RecoveryService/ExchangeEpoch"
# Exempt from STREAM_SECONDS: heartbeats detect a dead agent.
_AGENT_STREAM = "/akv.v1.AgentService/Connect"

_METHODS: dict[str, frozenset[Role]] = {
    f"{_CLUSTER}GetMembers": _READERS,
    f"{_CLUSTER}GetCluster": _READERS,
    JOIN: _HOSTS,
    f"{_CACHE}ReportGateway": frozenset({Role.GATEWAY}),
    f"{_CACHE}ForwardReport": _HOSTS,
    f"{_CACHE}SummarizeReports": _HOSTS,
    _EXCHANGE_EPOCH: _HOSTS,
    f"{_OPERATOR}ListCards": _READERS,
    f"{_OPERATOR}ShowPlan": _READERS,
    f"{_OPERATOR}ListEvents": _HOSTS,
    f"{_OPERATOR}ListAlarms": _READERS,
    f"{_OPERATOR}CheckPeer": _HOSTS,
    f"{_PKI}RenewCertificate": _EVERYONE,
    _AGENT_STREAM: frozenset({Role.AGENT}),
}
_SERVICES: dict[str, frozenset[Role]] = {
    _FLEET: _HOSTS,
    "/grpc.health.v1.Health/": _EVERYONE,
}
# Read-only and polled methods, which are audited only when denied.
_NOT_AUDITED = frozenset(
    {
        f"{_CLUSTER}GetMembers",
        f"{_CLUSTER}GetCluster",
        JOIN,
        f"{_CACHE}ListNamespaces",
        f"{_CACHE}GetDrain",
        f"{_CACHE}ReportGateway",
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
_SECRET_FIELDS = frozenset({"token", "request_pem"})

log = get_logger("audit")


def allowed_roles(method: str) -> frozenset[Role]:
    """Return the roles that may call `/SERVICE/METHOD`."""
    service = method[: method.rfind("/") + 1]
    return _METHODS.get(method, _SERVICES.get(service, _ADMIN))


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
    parts = [
        f"{field.name}={'(hidden)' if field.name in _SECRET_FIELDS else repr(value)}"
        for field, value in fields
    ]
    text = " ".join(" ".join(parts).split())
    return text if len(text) <= MAX_SUMMARY else text[: MAX_SUMMARY - 1] + "…"


class Authorizer(grpc.aio.ServerInterceptor):
    """Interceptor that authorizes every call and writes the `audit` log events.

    Args:
        host: This host's name, reported in error metadata.
        revoked: Live view of the revoked names.
        secure: If False (insecure-loopback), every call is allowed but still audited.
        clock: Monotonic clock for log rate limiting.
        stream_seconds: Maximum duration of a stream other than an agent's.
    """

    def __init__(
        self,
        host: str,
        revoked: Container[str],
        *,
        secure: bool,
        clock: Clock = time.monotonic,
        stream_seconds: float = STREAM_SECONDS,
    ) -> None:
        self._host = host
        self._revoked = revoked
        self._secure = secure
        self._stream_seconds = stream_seconds
        self._denial_limiter = LogRateLimiter(clock)

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Wrap the handler with authorization and auditing."""
        handler = await continuation(handler_call_details)
        if handler is None:
            return None
        method = str(handler_call_details.method)
        wrap = self._streaming if handler.response_streaming else self._unary
        make = {
            (False, False): grpc.unary_unary_rpc_method_handler,
            (False, True): grpc.unary_stream_rpc_method_handler,
            (True, False): grpc.stream_unary_rpc_method_handler,
            (True, True): grpc.stream_stream_rpc_method_handler,
        }[handler.request_streaming, handler.response_streaming]
        inner = handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream
        return make(wrap(method, inner), handler.request_deserializer, handler.response_serializer)

    def _unary(self, method: str, inner: Callable[[Any, Any], Awaitable[Any]]) -> Callable[[Any, Any], Any]:
        async def call(request: Any, context: Any) -> Any:
            caller = await self._authorize(method, request, context)
            if not is_audited(method):
                return await inner(request, context)
            result = "FAILED"
            try:
                response = await inner(request, context)
                result = "OK"
                return response
            finally:
                self._audit(
                    method, request, caller, result if result == "OK" else _status_name(context), context
                )

        return call

    def _streaming(self, method: str, inner: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
        limit = None if method == _AGENT_STREAM else self._stream_seconds

        async def call(request: Any, context: Any) -> AsyncIterator[Any]:
            caller = await self._authorize(method, request, context)
            if is_audited(method):
                self._audit(method, request, caller, "STARTED", context)
            try:
                async with asyncio.timeout(limit) as timeout:
                    responses = inner(request, context)
                    if not hasattr(responses, "__aiter__"):
                        await responses  # the handler uses context.write()
                        return
                    async with aclosing(responses) as stream:
                        async for response in stream:
                            yield response
            except TimeoutError:
                if not timeout.expired():
                    raise
                await self._end_stream(context)

        return call

    async def _end_stream(self, context: Any) -> None:
        reason = f"streams are limited to {self._stream_seconds:g} s: open a new one"
        await context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, reason, ((HOST_METADATA, self._host),))

    async def _authorize(self, method: str, request: Any, context: Any) -> str:
        if not self._secure:
            return "anyone (insecure-loopback)"
        try:
            identity = peer_identity(context)
        except NoPeerError as error:
            return await self._deny(
                method, request, "unknown", grpc.StatusCode.UNAUTHENTICATED, str(error), context
            )
        reason = denial_reason(method, identity, request)
        if identity != LOCAL_ADMIN and identity.name in self._revoked:
            reason = f"the certificates of {identity} were revoked: issue one under another name"
        if reason:
            code = grpc.StatusCode.PERMISSION_DENIED
            return await self._deny(method, request, str(identity), code, reason, context)
        return str(identity)

    async def _deny(
        self, method: str, request: Any, caller: str, code: grpc.StatusCode, reason: str, context: Any
    ) -> str:
        """Abort the call. Denials are audited once a minute per caller and method."""
        suppressed = self._denial_limiter.admit((caller, method))
        if suppressed is not None:
            self._audit(method, request, caller, code.name, context, suppressed)
        await context.abort(code, reason, ((HOST_METADATA, self._host),))
        raise AssertionError("abort always raises")

    def _audit(
        self, method: str, request: Any, caller: str, result: str, context: Any, suppressed: int = 0
    ) -> None:
        summary = summarize_request(request)
        log.info(
            "audit",
            who=caller,
            call=method[1:],
            what=summary,
            result=result,
            peer=context.peer(),
            **repeat_field(suppressed),
        )


def _status_name(context: Any) -> str:
    """Return the name of the handler's status code, or CANCELLED if it set none."""
    code = context.code()
    if isinstance(code, grpc.StatusCode):
        return code.name
    return next(
        (candidate.name for candidate in grpc.StatusCode if candidate.value[0] == code and code), "CANCELLED"
    )
