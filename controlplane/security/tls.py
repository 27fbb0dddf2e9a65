"""Mutual TLS for gRPC, with certificate rotation and caller identification."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

import grpc

from controlplane.base.files import file_version
from controlplane.base.logging import ChangeDetector, get_logger
from controlplane.security.credentials import (
    CredentialFiles,
    Credentials,
    CredentialsError,
    CredentialsValidityError,
)
from controlplane.security.pki import (
    Identity,
    PkiError,
    Role,
    identity_of,
    utc_now,
)
from controlplane.security.tls_channel import channel_credentials

# Identity of callers on the admin socket, which file permissions restrict to root.
LOCAL_ADMIN = Identity(Role.ADMIN, "local")

log = get_logger("tls")


class ServerContext(Protocol):
    """The part of `grpc.aio.ServicerContext` needed to identify a caller."""

    def auth_context(self) -> Mapping[str, Sequence[bytes]]:
        """gRPC's properties of the connection."""


class NoPeerError(Exception):
    """The caller presented no valid identity. The message is safe to return to the caller."""


class ReloadingCredentials:
    """Callable that reloads client credentials for each new connection.

    While the files are invalid, a call returns the last valid credentials. If the files have never been
    valid, a call returns placeholders that fail the handshake, so the client keeps retrying.
    """

    def __init__(self, files: CredentialFiles) -> None:
        self._files = files
        self._last = grpc.ssl_channel_credentials()
        self._last_expiry = 0.0
        self._log_dedup = ChangeDetector()

    def __call__(self) -> grpc.ChannelCredentials:
        """Return the latest valid credentials, logging each load error once.

        Raises:
            CredentialsValidityError: The certificate is not valid now, and no unexpired certificate was
                loaded earlier. The caller must not connect, because gRPC logs every failed handshake on both
                sides, bypassing akv's log rate limits.
        """
        try:
            loaded = self._files.load()
        except CredentialsError as error:
            if self._log_dedup.changed(str(error)):
                log.warning("cannot load credentials", reason=str(error))
            if isinstance(error, CredentialsValidityError) and utc_now().timestamp() > self._last_expiry:
                raise
            return self._last
        self._last = channel_credentials(loaded)
        self._last_expiry = loaded.certificate.not_valid_after_utc.timestamp()
        self._log_dedup.reset()
        return self._last


def server_credentials(files: CredentialFiles) -> grpc.ServerCredentials:
    """Build server credentials that require client certificates and pick up rotated files.

    Raises:
        CredentialsError: The files are invalid at the time of the call.
    """
    source = CertificateSource(files)
    # gRPC treats None as "unchanged", which its type stubs do not allow for.
    return grpc.dynamic_ssl_server_credentials(
        source.initial,
        source.renewed,  # type: ignore[arg-type]
        require_client_authentication=True,
    )


class CertificateSource:
    """Supplies gRPC with a server certificate only when the files have changed.

    gRPC calls `renewed` on every handshake, and swaps the certificate while other handshakes may be using it.
    Returning a certificate from every call would crash the server under concurrent connections.
    """

    def __init__(self, files: CredentialFiles) -> None:
        self._files = files
        self._seen = self._state()
        self.initial = _server_configuration(files.load())

    def renewed(self) -> grpc.ServerCertificateConfiguration | None:
        """Return the new certificate, or None if the files are unchanged or invalid."""
        state = self._state()
        if state == self._seen:
            return None
        self._seen = state
        try:
            return _server_configuration(self._files.load())
        except CredentialsError as error:
            log.warning("certificate not renewed", reason=str(error))
            return None

    def _state(self) -> tuple[tuple[int, int, int] | None, ...]:
        return tuple(
            file_version(path) for path in (self._files.ca, self._files.certificate, self._files.key)
        )


def _server_configuration(credentials: Credentials) -> grpc.ServerCertificateConfiguration:
    pair = (credentials.key_pem, credentials.certificate_pem)
    return grpc.ssl_server_certificate_configuration([pair], credentials.ca_pem)


def peer_identity(context: ServerContext) -> Identity:
    """Return the verified identity of the caller.

    Raises:
        NoPeerError: The caller has no certificate, or the certificate carries no valid identity.
    """
    if b"".join(context.auth_context().get("transport_security_type", ())) == b"local":
        return LOCAL_ADMIN
    try:
        return identity_of(peer_certificate_pem(context))
    except PkiError as error:
        raise NoPeerError(f"invalid client certificate: {error}") from error


def caller_name(context: ServerContext) -> str:
    """Return an authorized caller's name, for per-caller limits. Without TLS, all callers share a name."""
    try:
        return peer_identity(context).name
    except NoPeerError:
        return LOCAL_ADMIN.name


def peer_certificate_pem(context: ServerContext) -> bytes:
    """Return the caller's verified certificate.

    Raises:
        NoPeerError: The connection does not use TLS with a client certificate.
    """
    properties = context.auth_context()
    chain = properties.get("x509_pem_cert", ())
    if b"".join(properties.get("transport_security_type", ())) != b"ssl" or len(chain) != 1:
        raise NoPeerError(
            "a TLS client certificate is required: pass --ca, --cert and --key, from clustercli pki issue"
        )
    return bytes(chain[0])
