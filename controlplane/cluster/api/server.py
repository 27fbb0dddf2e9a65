"""The gRPC server and the endpoints it listens on.

In insecure-loopback mode there is one plaintext listener. Under mTLS the admin socket is always open, and the
API and enrollment ports open once the host has a certificate.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Sequence
from pathlib import Path

import grpc

from controlplane.base.files import ForeignDataError
from controlplane.base.logging import ChangeDetector, get_logger
from controlplane.base.unix_sockets import unix_target
from controlplane.cluster.security.authorization import Authorizer
from controlplane.cluster.security.enrollment import EnrollServer
from controlplane.cluster.security.host_credentials import HostCredentials
from controlplane.cluster.settings import ClusterSettings
from controlplane.security.credentials import CredentialsError, CredentialsValidityError
from controlplane.security.tls import server_credentials

STOP_GRACE_SECONDS = 1.0

# Resource limits for untrusted clients. The largest legitimate messages are node inventories and fabric
# maps.
_OPTIONS: list[tuple[str, int]] = [
    ("grpc.so_reuseport", 0),
    ("grpc.max_receive_message_length", 4 << 20),
    ("grpc.max_metadata_size", 16 << 10),
    ("grpc.max_concurrent_streams", 64),
    # gRPC's overload protection also counts finished calls that are not yet freed, so it rejects legitimate
    # bursts, such as forwarded reports. `security.quotas` limits the calls of each certificate instead.
    ("grpc.http.overload_protection", 0),
    ("grpc.server_handshake_timeout_ms", 5000),
    ("grpc.keepalive_time_ms", 20000),
    ("grpc.keepalive_timeout_ms", 5000),
    ("grpc.http2.ping_timeout_ms", 5000),  # the default is one minute
    ("grpc.http2.min_ping_interval_without_data_ms", 5000),
    ("grpc.max_connection_idle_ms", 300000),
]
# The limit on concurrent calls is high, because every connected node agent keeps one call open.
_MAX_CALLS = 8192

# Adds a service to the server and returns its full name.
Registration = Callable[[grpc.aio.Server], str]

log = get_logger("cluster-api")


class ClusterServer:
    """One gRPC listener, with health checking and reflection.

    Args:
        endpoint: ADDRESS:PORT or unix:PATH.
        authorizer: Intercepts every call.
        registrations: The services to offer.
        credentials: Server credentials, or None for plaintext.
    """

    def __init__(
        self,
        endpoint: str,
        authorizer: Authorizer,
        registrations: Sequence[Registration],
        credentials: grpc.ServerCredentials | None = None,
    ) -> None:
        # These packages are optional for every program but the running cluster service.
        from grpc_health.v1 import health, health_pb2_grpc  # noqa: PLC0415
        from grpc_reflection.v1alpha import reflection  # noqa: PLC0415

        self._endpoint = endpoint
        self._credentials = credentials
        self._server = grpc.aio.server(
            options=_OPTIONS, maximum_concurrent_rpcs=_MAX_CALLS, interceptors=(authorizer,)
        )
        self._health = health.aio.HealthServicer()
        health_pb2_grpc.add_HealthServicer_to_server(self._health, self._server)
        self._names = [register(self._server) for register in registrations]
        names = (*self._names, health.SERVICE_NAME, reflection.SERVICE_NAME)
        reflection.enable_server_reflection(names, self._server)

    async def start(self) -> None:
        """Start listening.

        Raises:
            OSError: The address cannot be bound.
        """
        from grpc_health.v1 import health_pb2  # noqa: PLC0415

        try:
            port = self._bind()
        except RuntimeError as error:
            raise OSError(f"cannot bind {self._endpoint}") from error
        if port == 0:
            raise OSError(f"cannot bind {self._endpoint}")
        await self._server.start()
        for name in (*self._names, ""):
            await self._health.set(name, health_pb2.HealthCheckResponse.SERVING)
        log.info("cluster API listening", listen=self._endpoint)

    def _bind(self) -> int:
        if self._credentials is None:
            return self._server.add_insecure_port(self._endpoint)
        return self._server.add_secure_port(self._endpoint, self._credentials)

    async def stop(self) -> None:
        """Stop after a short grace period for calls in flight."""
        await self._health.enter_graceful_shutdown()
        await self._server.stop(STOP_GRACE_SECONDS)


MakeServer = Callable[[str, grpc.ServerCredentials | None], ClusterServer]


class Listeners:
    """Opens and closes all listeners of this host."""

    def __init__(
        self,
        settings: ClusterSettings,
        host_credentials: HostCredentials,
        make_server: MakeServer,
        enrollment: EnrollServer,
    ) -> None:
        self._settings = settings
        self._api_endpoint = str(settings.listen_endpoint(settings.api_port))
        self._credentials = host_credentials
        self._make_server = make_server
        self._enrollment = enrollment
        self._servers: list[ClusterServer] = []
        self._serves_api = False
        self._serves_enrollment = False
        self._certificates_seen = 0
        self._log_dedup = ChangeDetector()

    async def start(self) -> None:
        """Open the listeners that can be opened now.

        If the certificate is outside its validity period, as after booting with a wrong clock, the network
        ports stay closed, and `cycle` opens them later.

        Raises:
            OSError: An address cannot be bound.
            CredentialsError: The certificate files are invalid.
        """
        if not self._credentials.secure:
            await self._serve(self._api_endpoint, None)
            return
        self._credentials.renew_when_due()
        await self._serve_socket(self._settings.admin_socket)
        if not self._credentials.ready:
            return
        try:
            await self._open_to_network()
        except CredentialsValidityError as error:
            self._log_error(error)

    async def cycle(self) -> None:
        """Renew the certificate when due, and open the network listeners once the host has a certificate."""
        if not self._credentials.secure:
            return
        self._credentials.renew_when_due()
        has_new_certificate = self._certificates_seen != self._credentials.certificates_written
        needs_listeners = self._credentials.ready and not self._serves_enrollment
        if has_new_certificate or needs_listeners:
            self._certificates_seen = self._credentials.certificates_written
            await self._reload_certificate()

    async def stop(self) -> None:
        await asyncio.gather(*(server.stop() for server in self._servers))
        await self._enrollment.stop()
        if self._credentials.secure:
            self._settings.admin_socket.unlink(missing_ok=True)

    async def _reload_certificate(self) -> None:
        try:
            self._enrollment.renew()
            await self._open_to_network()
        except (OSError, CredentialsError) as error:
            self._log_error(error)

    def _log_error(self, error: Exception) -> None:
        if self._log_dedup.changed(str(error)):
            log.warning("network listeners not started", reason=str(error))

    async def _open_to_network(self) -> None:
        """Open the API and enrollment ports unless they are already open."""
        if not self._serves_api:
            await self._serve(self._api_endpoint, server_credentials(self._credentials.files))
            self._serves_api = True
        if not self._serves_enrollment:
            await self._enrollment.start()
            self._serves_enrollment = True

    async def _serve(self, endpoint: str, credentials: grpc.ServerCredentials | None) -> None:
        server = self._make_server(endpoint, credentials)
        await server.start()
        self._servers.append(server)

    async def _serve_socket(self, path: Path) -> None:
        """Listen on a Unix socket that only the service's user can open."""
        _require_unused(path)
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        previous_umask = os.umask(0o177)
        try:
            local = grpc.local_server_credentials(grpc.LocalConnectionType.UDS)
            await self._serve(unix_target(str(path)), local)
        finally:
            os.umask(previous_umask)


def _require_unused(path: Path) -> None:
    """Raise ForeignDataError if another program listens on `path`, because gRPC would replace its socket."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            probe.connect(str(path))
        except BlockingIOError:  # a listener exists, but its backlog is full
            pass
        except OSError:
            return
    raise ForeignDataError("AWC_ADMIN_SOCKET", path, "is in use by another program")
