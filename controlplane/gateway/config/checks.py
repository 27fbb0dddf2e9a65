"""Checks of `gateway.yaml` against this machine.

Each check returns one message per problem. At startup, `akv-control` and `akv-dataplane` each run only their
own checks, because their cpusets may differ and the dataplane may already be listening on the client port.
`--validate-config` runs every check in this module. The checks of the backend, hugepages and RDMA are in
`dataplane.resources`, and `akv-control` does not run them.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Callable, Collection
from pathlib import Path

from controlplane.base.addresses import AddressError, canonical_address, is_loopback, parse_host_port
from controlplane.base.http.server import listen
from controlplane.base.trusted_paths import user_name
from controlplane.gateway.config.namespace_secrets import load_namespace_secrets
from controlplane.gateway.config.schema import ConfigError, GatewayConfig
from controlplane.gateway.server_paths import ServerPaths
from controlplane.security.credentials import CredentialFiles, CredentialsError, CredentialsValidityError
from controlplane.security.pki import Role

Check = Callable[[GatewayConfig], list[str]]

# The settings that specify a file or a directory which engines must not access.
_PRIVATE_PATHS = (
    "dataplane_socket",
    "status_file",
    "state_dir",
    "namespace_secrets",
    "dhchap_secret_file",
    "dhchap_ctrl_secret_file",
    "cluster_ca",
    "cluster_cert",
    "cluster_key",
)


def check_security(config: GatewayConfig) -> list[str]:
    """Require namespace secrets when the gateway listens beyond loopback."""
    loopback = config.bind_address.startswith("127.") or config.bind_address == "::1"
    if config.port is None or loopback or config.namespace_secrets is not None:
        return []
    return [
        f"bind_address: {config.bind_address!r} lets every host use the cache; set namespace_secrets, or "
        "bind_address: 127.0.0.1"
    ]


def check_cluster(config: GatewayConfig) -> list[str]:
    """Check the credentials that the control process presents to the cluster."""
    # With `cluster_secret`, the credentials are fetched after startup and cannot be checked yet.
    if not config.cluster_hostname or config.cluster_secret:
        return []
    problems = list(config.security_problems(Role.GATEWAY, _may_be_loopback))
    files = config.cluster_credentials()
    return problems if problems or files is None else _certificate_problems(files)


def _certificate_problems(files: CredentialFiles) -> list[str]:
    try:
        identity = files.load(allow_expired=True).identity
    except CredentialsValidityError:
        return []  # reported by check_validity
    except CredentialsError as error:
        return [f"cluster_cert: {error}"]
    if identity.role is not Role.GATEWAY:
        return [
            f"cluster_cert: {str(files.certificate)!r} is the certificate of {identity}; a gateway needs "
            "its own: run `clustercli pki issue --role gateway`"
        ]
    return []


def check_validity(config: GatewayConfig) -> list[str]:
    """Check that the certificates are valid now.

    Startup skips this check, because a gateway with an expired certificate can still use its saved slot plan.
    """
    files = config.cluster_credentials()
    try:
        if files is not None:
            files.load()
    except CredentialsValidityError as error:
        return [f"cluster_cert: {error}"]
    except CredentialsError:
        pass  # reported by check_cluster
    return []


def _may_be_loopback(host: str) -> bool:
    """Return False for a non-loopback IP address. Host names are checked later, when they are resolved."""
    try:
        return is_loopback(canonical_address(host))
    except AddressError:
        return True


def check_cores(config: GatewayConfig) -> list[str]:
    """Check that `core_list` lies within this process's cpuset."""
    available = os.sched_getaffinity(0)
    missing = [core for core in config.cores() if core not in available]
    if not missing:
        return []
    return [
        f"core_list: {config.core_list!r} has cores that this process may not use ({_ranges(missing)}); "
        f"choose from {_ranges(sorted(available))}"
    ]


def check_port(config: GatewayConfig, held_ports: Collection[int] = ()) -> list[str]:
    """Check that the client port, if there is one, can be bound."""
    error = None if config.port is None else _listening_error(config.bind_address, config.port, held_ports)
    return [] if error is None else [_port_problem(config, error)]


def check_http_addresses(config: GatewayConfig, held_ports: Collection[int] = ()) -> list[str]:
    """Check that the addresses for metrics and health probes can be bound."""
    problems = []
    for key, text in (("metrics", config.metrics), ("dataplane_probes", config.dataplane_probes)):
        if text is None:
            continue
        address = parse_host_port(text)
        try:
            listen(address).close()
        except OSError as error:
            if error.errno == errno.EADDRINUSE and address.port in held_ports:
                continue
            reason = error.strerror or error
            problems.append(f"{key}: {text!r} can't be listened on: {reason}; choose another address or port")
    return problems


def _listening_error(address: str, port: int, held_ports: Collection[int]) -> OSError | None:
    """Try to listen on an address and return the error, if any. `held_ports` count as free."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind((address, port))
            listener.listen(1)
        except OSError as error:
            is_held = error.errno == errno.EADDRINUSE and port in held_ports
            return None if is_held else error
    return None


def _port_problem(config: GatewayConfig, error: OSError) -> str:
    if isinstance(error, PermissionError):
        return f"port: {config.port} is a privileged port; choose a port above 1023"
    if error.errno == errno.EADDRNOTAVAIL:
        return (
            f"bind_address: {config.bind_address!r} is not an address of this host; choose one that "
            "`ip addr` shows"
        )
    return (
        f"port: {config.port} on {config.bind_address} is in use; choose a free port (unless this gateway "
        "is already running)"
    )


def check_directories(config: GatewayConfig, skipped: Collection[str] = ()) -> list[str]:
    """Check that the gateway's directories are writable or can be created, except for `skipped` keys."""
    directories = {
        "status_file": Path(config.status_file).parent,
        "state_dir": Path(config.state_dir),
        "dataplane_socket": Path(config.dataplane_socket).parent,
        "client_socket": Path(config.client_socket).parent,
    }
    problems = [
        f"{key}: {getattr(config, key)!r} can't be written: {reason}; make the directory or change it"
        for key, directory in directories.items()
        if key not in skipped and (reason := _unwritable(directory))
    ]
    if Path(config.status_file).is_dir():
        problems.append(f"status_file: {config.status_file!r} is a directory; name a file in it")
    elif Path(config.status_file).exists() and not Path(config.status_file).is_file():
        problems.append(f"status_file: {config.status_file!r} would be replaced; name a regular file")
    return problems


def _unwritable(directory: Path) -> str | None:
    """Return the reason the nearest existing ancestor is not writable, or None."""
    existing = next(path for path in (directory, *directory.parents) if path.exists())
    if not existing.is_dir():
        return f"{existing} is not a directory"
    if os.statvfs(existing).f_flag & os.ST_RDONLY:
        return f"{existing} is on a read-only file system; mount it read-write"
    return None if os.access(existing, os.W_OK | os.X_OK) else f"{existing} is not writable for this user"


def check_socket_directory(config: GatewayConfig) -> list[str]:
    """Keep the gateway's files out of the directory that engines mount, since engines may run as root."""
    socket_path = Path(config.client_socket)
    mounted = os.path.realpath(socket_path.parent)
    paths = {key: getattr(config, key) for key in _PRIVATE_PATHS}
    exposed = [
        key for key, path in paths.items() if path and Path(os.path.realpath(path)).is_relative_to(mounted)
    ]
    if not exposed:
        return []
    return [
        f"client_socket: {config.client_socket!r} shares the directory that engines mount with "
        f"{', '.join(exposed)}; give the socket a directory of its own, such as "
        f"{ServerPaths.inside(socket_path.parent).bound_gateway_socket}"
    ]


def check_socket_group(config: GatewayConfig) -> list[str]:
    """Check that `client_socket_group` exists, and that this process may assign a file to that group."""
    try:
        gid = config.client_socket_gid()
    except KeyError:
        return [f"client_socket_group: {config.client_socket_group!r} does not exist; create it or use a gid"]
    if gid is None or os.geteuid() == 0 or gid in {os.getegid(), *os.getgroups()}:
        return []
    group = config.client_socket_group
    return [
        f"client_socket_group: {group!r} is not a group of this process; run `usermod -aG {group} "
        f"{user_name(os.geteuid())}`, and restart the gateway"
    ]


def check_secret_access(config: GatewayConfig) -> list[str]:
    """Check that this user may read the secret files. Their contents are validated later, during loading."""
    problems = []
    for key in ("dhchap_secret_file", "dhchap_ctrl_secret_file", "namespace_secrets"):
        path = getattr(config, key)
        if path is not None and os.path.exists(path) and not os.access(path, os.R_OK):
            problems.append(
                f"{key}: {path!r} is not readable by the user {user_name(os.geteuid())}; assign it to a "
                "group of that user with chgrp, and chmod 640 it"
            )
    return problems


def check_secrets_file(config: GatewayConfig) -> list[str]:
    """Check that the secrets file is private and valid."""
    if config.namespace_secrets is None:
        return []
    try:
        secrets = load_namespace_secrets(Path(config.namespace_secrets))
    except ConfigError as error:
        return [f"namespace_secrets: {problem}" for problem in error.problems]
    # Reject an encrypted namespace without a secret. Its name may be misspelt, which would leave the intended
    # namespace unencrypted.
    return [
        f"namespaces: {name!r} has encrypt: true but no secret; correct it or add it to namespace_secrets"
        for name in sorted(config.encrypted_namespaces() - secrets.keys())
    ]


CONTROL_CHECKS: tuple[Check, ...] = (
    check_security,
    check_cluster,
    check_directories,
)
DATAPLANE_CHECKS: tuple[Check, ...] = (
    check_security,
    check_cores,
    check_port,
    check_directories,
    check_socket_directory,
    check_socket_group,
    check_secret_access,
    check_secrets_file,
)


ALL_CHECKS: tuple[Check, ...] = (*DATAPLANE_CHECKS, check_cluster, check_validity, check_http_addresses)


def check_machine(config: GatewayConfig, checks: tuple[Check, ...] = ALL_CHECKS) -> list[str]:
    """Run `checks` and return one message per problem, with key, value and fix."""
    return [problem for check in checks for problem in check(config)]


def _ranges(cores: list[int]) -> str:
    """Format cores as ranges, such as `0-3,8`."""
    parts: list[list[int]] = []
    for core in cores:
        if parts and parts[-1][-1] == core - 1:
            parts[-1].append(core)
        else:
            parts.append([core])
    return ",".join(f"{part[0]}-{part[-1]}" if len(part) > 1 else str(part[0]) for part in parts)
