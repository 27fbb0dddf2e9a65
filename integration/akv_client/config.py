"""Client settings."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address

from akv_client.discovery import default_sockets

_MAX_TIMEOUT = 1e9  # Seconds. Longer waits overflow the clocks of the threading module.


@dataclass(frozen=True, kw_only=True)
class ClientConfig:
    """The options of `connect`. Invalid values raise ValueError.

    Attributes:
        namespace: Key space, 1 to 128 bytes of UTF-8.
        socket: The gateway's Unix socket. Defaults to `$AKV_GATEWAY_SOCKET`, the socket in `$AKV_DIR`, the
            user's own `akv serve`, and then `/run/akv/gateway.sock`.
        host: IP address or `localhost`, to use TCP instead. Names are rejected because DNS can block.
        port: TCP port.
        secret: The namespace's 32-byte secret, if it has one.
        timeout: Default timeout of a call in seconds.
        arena_bytes: Size of the shared memory to request for copying buffers that are not in a region. The
            gateway may grant less. With 0, or over TCP, those buffers are sent through the socket.
        immutable_values: A promise that the value of a key never changes, as if the key were its hash.
            If other gateways share its cards, a gateway serves only such clients from its memory tier, which
            does not notice when another gateway replaces or deletes a value. `memory_only` needs it too.
        strict: Raise `ClientError` on gateway failures instead of reporting misses.
        connect_timeout: Seconds allowed for one connection attempt, including the handshake.
        unresponsive_timeout: The client reconnects if the gateway stays silent for this many seconds after a
            reply is overdue. It does not reconnect while the gateway may still access a buffer in a region.
    """

    namespace: str
    socket: str | os.PathLike[str] | None = None
    host: str | None = None
    port: int = 5557
    secret: bytes | None = field(default=None, repr=False)
    timeout: float = 6.0
    arena_bytes: int = 256 << 20
    immutable_values: bool = False
    strict: bool = False
    connect_timeout: float = 5.0
    unresponsive_timeout: float = 10.0

    def __post_init__(self) -> None:
        if not isinstance(self.namespace, str):
            raise TypeError(f"namespace must be a str, not {type(self.namespace).__name__}")
        if not 1 <= len(self.namespace.encode()) <= 128 or {"\0", "\x1f"} & set(self.namespace):
            raise ValueError(
                f"namespace must be 1 to 128 bytes without NUL or U+001F, not {self.namespace!r}"
            )
        if self.secret is not None and (not isinstance(self.secret, bytes) or len(self.secret) != 32):
            raise ValueError("secret must be a bytes object of length 32")
        if self.socket is not None and self.host is not None:
            raise ValueError("pass either socket or host, not both")
        if self.host is not None and self.host != "localhost":
            try:
                ip_address(self.host)
            except ValueError:
                raise ValueError(f"host must be an IP address or localhost, not {self.host!r}") from None
        if not 1 <= self.port <= 65535:
            raise ValueError(f"port must be between 1 and 65535, not {self.port}")
        if not isinstance(self.arena_bytes, int) or not 0 <= self.arena_bytes < 1 << 63:
            raise ValueError(f"arena_bytes must be a non-negative integer, not {self.arena_bytes}")
        for name in ("timeout", "connect_timeout", "unresponsive_timeout"):
            check_timeout(getattr(self, name), name)

    @property
    def addresses(self) -> Sequence[str | tuple[str, int]]:
        """The socket paths to try in order, or the IP address and port."""
        if self.host is not None:
            return [("127.0.0.1" if self.host == "localhost" else self.host, self.port)]
        return [os.fspath(self.socket)] if self.socket else default_sockets()


def check_timeout(seconds: float, name: str = "timeout") -> float:
    """Validate a timeout, and return it unchanged.

    Raises:
        ValueError: `seconds` is out of range. The message calls the value `name`.
    """
    if not 0 < seconds <= _MAX_TIMEOUT:
        raise ValueError(f"{name} must be above 0 and at most {_MAX_TIMEOUT:.0e} seconds, not {seconds}")
    return seconds
