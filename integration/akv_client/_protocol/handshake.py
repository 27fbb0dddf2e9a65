"""The HELLO exchange: feature negotiation and mutual authentication."""

from __future__ import annotations

import hmac
import struct
from typing import NamedTuple

from akv_client._protocol import wire
from akv_client._version import RELEASE, VERSION_LINE
from akv_client.config import ClientConfig
from akv_client.errors import AuthenticationError, IncompatibleReleaseError, ProtocolError

FEATURE_ARENA = 1
FEATURE_REGIONS = 2
FEATURE_PIDFD = 4
FEATURE_RELEASE_SOCKET = 8
FEATURE_FENCE = 16
FEATURE_IMMUTABLE_VALUES = 32
FEATURE_MAX_AGE = 64
NONCE_BYTES = 32

_OLDEST_VERSION = 2  # It lacks only the memory tier, which a gateway must grant before it is used.
_VERSION = 5
BACKLOG_VERSION = 4
_MAX_FRAME = 2 << 30  # Keeps the length of any request, with its prefix, within 32 bits.
_REQUEST = struct.Struct("<HHHBBQ32s32sH")
_REPLY = struct.Struct("<H2xIQIIIIII8x32s")


class Limits(NamedTuple):
    """The features and limits that the gateway granted to a session.

    Attributes:
        features: FEATURE_* bits.
        arena_bytes: Size of the arena, or 0 without one.
        max_regions: Maximum number of registered regions.
        max_batch: Maximum number of keys per frame.
        credits: Maximum number of frames that await a reply.
        max_frame: Maximum size of a frame's body, in bytes.
        max_value: Maximum size of a value, in bytes.
        max_entries: Maximum total number of keys in the frames that await a reply.
    """

    features: int
    arena_bytes: int
    max_regions: int
    max_batch: int
    credits: int
    max_frame: int
    max_value: int
    max_entries: int


def session_mac(label: bytes, secret: bytes, nonces: bytes, namespace: bytes) -> bytes:
    """Return the 32-byte proof of `secret`. `nonces` is the client's nonce followed by the gateway's."""
    return hmac.digest(secret, label + nonces + struct.pack("<H", len(namespace)) + namespace, "sha256")


class Handshake:
    """The client's side of one handshake. Not thread-safe. `nonce` is NONCE_BYTES fresh random bytes.

    Send `hello()` and pass the reply to `receive`. Repeat until `receive` returns the limits.

    Attributes:
        version: The agreed version of the protocol, once `receive` has returned the limits.
    """

    def __init__(self, config: ClientConfig, nonce: bytes) -> None:
        self.version = 0
        self._config = config
        self._namespace = config.namespace.encode()
        self._nonce = nonce
        self._client_mac = bytes(32)
        self._server_mac: bytes | None = None
        self._features = 0
        self._arena_bytes = 0
        if config.host is None:
            self._arena_bytes = config.arena_bytes
            self._features = FEATURE_REGIONS | FEATURE_PIDFD | FEATURE_RELEASE_SOCKET | FEATURE_FENCE
            if config.arena_bytes:
                self._features |= FEATURE_ARENA
        if config.immutable_values:
            self._features |= FEATURE_IMMUTABLE_VALUES | FEATURE_MAX_AGE

    def hello(self) -> bytes:
        """Return the next HELLO frame, with its header."""
        first, second = map(int, RELEASE.split(".")[:2])
        body = _REQUEST.pack(
            _OLDEST_VERSION,
            _VERSION,
            self._features,
            second,
            first,
            self._arena_bytes,
            self._nonce,
            self._client_mac,
            len(self._namespace),
        )
        return wire.encode_frame(wire.HELLO, 0, body + self._namespace)

    def receive(self, reply: wire.Reply) -> Limits | None:
        """Return the session's limits, or None if `hello()` must be sent again to answer a challenge.

        Raises:
            AuthenticationError: The two sides do not have the same secret.
            IncompatibleReleaseError: The gateway does not support this release of the client.
            RequestRefusedError: The gateway refused the session, for example at its session limit.
            ProtocolError: The reply is malformed, or its limits are impossible.
        """
        if reply.status == wire.AUTH_REQUIRED:
            self._accept_challenge(reply.body)
            return None
        if reply.status == wire.AUTH_FAILED:
            raise AuthenticationError(
                f"gateway rejected namespace {self._config.namespace!r} ({reply.message}); "
                "check the secret on both sides"
            )
        if reply.status == wire.UNSUPPORTED:
            raise IncompatibleReleaseError(
                f"gateway replied UNSUPPORTED to {VERSION_LINE}: {reply.message}. A gateway must be at "
                "least as new as its clients; see docs/reference/compatibility.md"
            )
        if refusal := reply.refusal(wire.HELLO):
            raise refusal
        wire.check_length(reply.body, _REPLY.size)
        version, *fields, mac = _REPLY.unpack(reply.body)
        if self._config.secret and not (self._server_mac and hmac.compare_digest(mac, self._server_mac)):
            raise AuthenticationError(
                "gateway did not prove that it knows the secret; check it on both sides"
            )
        limits = Limits(*fields)
        if (
            not _OLDEST_VERSION <= version <= _VERSION
            or limits.features & ~self._features
            or bool(limits.features & FEATURE_ARENA) != bool(limits.arena_bytes)
            or 0 in (limits.max_batch, limits.credits, limits.max_value, limits.max_entries)
            or not limits.max_value + limits.max_batch * wire.ENTRY_BYTES <= limits.max_frame <= _MAX_FRAME
        ):
            raise ProtocolError(f"invalid HELLO reply: version {version}, {limits}")
        self.version = version
        return limits

    def _accept_challenge(self, server_nonce: memoryview) -> None:
        secret = self._config.secret
        if secret is None:
            raise AuthenticationError(f"namespace {self._config.namespace!r} requires a secret; pass secret=")
        if self._server_mac is not None:
            raise ProtocolError("gateway sent a second authentication challenge")
        wire.check_length(server_nonce, NONCE_BYTES)
        nonces = self._nonce + server_nonce
        self._client_mac = session_mac(b"akv-hello-1", secret, nonces, self._namespace)
        self._server_mac = session_mac(b"akv-welcome-1", secret, nonces, self._namespace)
