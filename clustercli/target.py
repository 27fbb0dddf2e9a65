"""Selection of the host to call and the credentials to use."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import grpc

from controlplane.base.addresses import AddressError, is_ip_address, is_loopback, parse_host_port
from controlplane.base.channels import DIRECT_OPTIONS, LARGE_RESPONSES
from controlplane.base.unix_sockets import unix_target
from controlplane.gateway.server_paths import SYSTEM_PATHS, default_paths, may_be_served
from controlplane.security.credentials import CredentialFiles, Credentials, CredentialsError
from controlplane.security.tls_channel import TLS_OPTIONS, channel_credentials

DEFAULT_PORT = 5000
LOOPBACK = "127.0.0.1"
# Default of AWC_ADMIN_SOCKET, which only root can open.
_OPTIONS = (*DIRECT_OPTIONS, LARGE_RESPONSES)
ADMIN_SOCKET = Path("/run/awide-cluster/admin.sock")
_SOCKET_SCHEME = "unix:"


class TargetError(ValueError):
    """The connection options are invalid or contradict each other."""


@dataclass(frozen=True, slots=True)
class Target:
    """A gRPC address (`HOST:PORT` or `unix:PATH`) and optional mTLS credentials.

    `is_fallback` is set if the user gave no option and no local socket was found.
    """

    address: str
    credentials: Credentials | None = None
    files: CredentialFiles | None = None
    is_fallback: bool = False

    @property
    def is_socket(self) -> bool:
        return self.address.startswith(_SOCKET_SCHEME)

    def channel(self) -> grpc.Channel:
        """Open a channel. The caller closes it."""
        if self.credentials is not None:
            secured = channel_credentials(self.credentials)
            return grpc.secure_channel(self.address, secured, options=(*_OPTIONS, *TLS_OPTIONS))
        if self.is_socket:
            local = grpc.local_channel_credentials(grpc.LocalConnectionType.UDS)
            path = self.address.removeprefix(_SOCKET_SCHEME)
            return grpc.secure_channel(unix_target(path), local, options=_OPTIONS)
        return grpc.insecure_channel(self.address, options=_OPTIONS)

    def __str__(self) -> str:
        return self.address


def read_target(
    host: str | None, ca: Path | None, cert: Path | None, key: Path | None, admin_socket: Path = ADMIN_SOCKET
) -> Target:
    """Build the target from --host, --ca, --cert and --key.

    Without options, the target is the local admin socket, or else a running `akv serve`, or else 127.0.0.1.

    Raises:
        TargetError: An option is invalid, or a non-loopback IP address was given without credentials.
    """
    files = _credential_files(ca, cert, key)
    credentials = _load(files) if files is not None else None
    if host is None:
        if credentials is None and (local := _local_socket(admin_socket)):
            return Target(f"{_SOCKET_SCHEME}{local}")
        return Target(f"{LOOPBACK}:{DEFAULT_PORT}", credentials, files, is_fallback=credentials is None)
    if host.startswith(_SOCKET_SCHEME):
        if credentials is not None:
            raise TargetError(f"--host {host} takes no certificate: omit --ca, --cert and --key")
        return Target(host)
    try:
        endpoint = parse_host_port(host, DEFAULT_PORT)
    except AddressError as error:
        raise TargetError(f"--host: {error}") from None
    if credentials is None and is_ip_address(endpoint.host) and not is_loopback(endpoint.host):
        raise TargetError(
            f"--host {host} is not a loopback address: give --ca, --cert and --key (from clustercli pki "
            "issue) to encrypt the connection"
        )
    return Target(str(endpoint), credentials, files)


def _local_socket(admin_socket: Path) -> Path | None:
    if admin_socket.is_socket():
        return admin_socket
    servers = (default_paths().api_socket, SYSTEM_PATHS.api_socket)
    return next(filter(may_be_served, servers), None)


def _credential_files(ca: Path | None, cert: Path | None, key: Path | None) -> CredentialFiles | None:
    given = {"--ca": ca, "--cert": cert, "--key": key}
    missing = [name for name, path in given.items() if path is None]
    if len(missing) == len(given):
        return None
    if ca is None or cert is None or key is None:
        raise TargetError(f"{', '.join(missing)} is missing: --ca, --cert and --key go together")
    return CredentialFiles(ca, cert, key)


def _load(files: CredentialFiles) -> Credentials:
    try:
        return files.load()
    except CredentialsError as error:
        raise TargetError(str(error)) from None
