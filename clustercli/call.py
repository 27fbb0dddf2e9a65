"""gRPC calls to a cluster host, with failures mapped to messages and exit codes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import grpc

from clustercli.target import Target
from controlplane.base.request_errors import HOST_METADATA

EXIT_FAILED, EXIT_USAGE, EXIT_UNREACHABLE = 1, 2, 3


# A retry may succeed once the host, leader or node is available again.
_TRANSIENT_CODES = {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED}


class CallError(Exception):
    """A failed command.

    Attributes:
        exit_code: Exit status for the process.
        transient: True if a retry may succeed.
    """

    def __init__(self, message: str, exit_code: int, *, transient: bool = False) -> None:
        super().__init__(message)
        self.exit_code = exit_code
        self.transient = transient


class UnsupportedCallError(CallError):
    """The target does not implement the RPC, as when a cluster-only command is sent to `akv serve`."""


@contextmanager
def connect(target: Target, timeout: float, action: str | None) -> Iterator[grpc.Channel]:
    """Open a channel, and convert gRPC errors raised in the `with` block to CallError.

    Args:
        target: Host to call.
        timeout: The calls' deadline in seconds, for error messages.
        action: Command name, used as the prefix of error messages. None gives only the cause.
    """
    with target.channel() as channel:
        try:
            yield channel
        except grpc.RpcError as error:
            raise _to_call_error(error, target, timeout, action) from None


def _to_call_error(error: grpc.RpcError, target: Target, timeout: float, action: str | None) -> CallError:
    assert isinstance(error, grpc.Call)
    code, details = error.code(), error.details() or ""
    host = dict(error.trailing_metadata() or ()).get(HOST_METADATA)
    if host is not None:
        subject = f"{action} failed on {host}" if action else host
        return CallError(f"{subject}: {details}", EXIT_FAILED, transient=code in _TRANSIENT_CODES)
    prefix = f"{action}: " if action else ""
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return CallError(
            f"{prefix}{target} did not respond within {timeout:g} s; "
            "see its log, or allow more time with --timeout",
            EXIT_UNREACHABLE,
            transient=True,
        )
    if code is grpc.StatusCode.UNAVAILABLE:
        return CallError(
            f"{prefix}{_describe_connection_failure(target, details)}", EXIT_UNREACHABLE, transient=True
        )
    if code is grpc.StatusCode.UNIMPLEMENTED and target.is_socket:
        return UnsupportedCallError(
            f"{prefix}this needs a cluster host, but {target} belongs to `akv serve`; run clustercli on a "
            "cluster host, or pass its --host",
            EXIT_FAILED,
        )
    return CallError(f"{prefix}{target} returned {code.name}: {details}", EXIT_FAILED)


def _describe_connection_failure(target: Target, details: str) -> str:
    """Describe the likely cause of a failed connection, and the fix.

    The cause is inferred from the error text, because gRPC reports TLS failures as plain UNAVAILABLE.
    """
    lowered = details.lower()
    if target.is_socket and "permission denied" in lowered:
        return f"no permission to use {target}; run clustercli as root, or as a user who may write to it"
    if target.credentials is None and ("socket closed" in lowered or "reset" in lowered):
        return (
            f"{target} closed the connection; if it runs with AWC_SECURITY=mtls, pass --ca, --cert and "
            "--key, or run clustercli on that host as root"
        )
    if target.credentials is not None and any(word in lowered for word in ("verif", "handshake", "ssl")):
        return (
            f"{target} did not present a host certificate of this cluster ({details[:200]}); "
            "check --host and --ca"
        )
    if target.credentials is not None and "socket closed" in lowered:
        return f"{target} rejected the certificate of {target.credentials.identity}; see its log"
    if target.is_fallback:
        return (
            "found no running `akv serve` or awide-cluster on this machine; start one (if installed, with "
            "systemctl), or pass --host, which is unix:DIR/server.sock for `akv serve --dir DIR`"
        )
    return f"cannot connect to {target}; start awide-cluster or `akv serve` there, or pass another --host"


def require_utf8(arguments: Sequence[str], environment: Mapping[str, str]) -> None:
    """Raise CallError for input that cannot be encoded in a protobuf string."""
    variables = {name: value for name, value in environment.items() if name.startswith("CLUSTERCLI_")}
    for source, word in [*(("the argument", word) for word in arguments), *variables.items()]:
        try:
            word.encode()
        except UnicodeEncodeError:
            raise CallError(f"{source} is not valid UTF-8: {word[:80]!a}", EXIT_USAGE) from None
