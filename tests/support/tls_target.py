"""Another vendor's TLS in front of a software card, and the NVMe/TCP key derivation without akv's code."""

from __future__ import annotations

import base64
import hmac
import select
import socket
import socketserver
import ssl
import subprocess
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from controlplane.base.programs import find_program
from tests.support.procs import DEFAULT_TIMEOUT


def configured_psk(secret_file: str) -> bytes:
    """Return the key that `akv-nvme derive-tls-key` prints for an administrator to install."""
    command = [find_program("akv-nvme"), "derive-tls-key", "--dhchap-secret-file", secret_file]
    text = subprocess.check_output(command, text=True, timeout=DEFAULT_TIMEOUT)
    return base64.b64decode(text.split(":")[2])[:32]


def tls_psk(configured: bytes, host_nqn: str, card_nqn: str, version: int) -> tuple[str, bytes]:
    """Derive a handshake's identity and key, as the specification does."""
    retained = _derive(configured, "HostNQN", host_nqn)
    identity = f"NVMe{version}R01 {host_nqn} {card_nqn}"
    if version == 0:
        return identity, _derive(retained, "nvme-tls-psk", identity)
    signature = hmac.digest(retained, f"{host_nqn} {card_nqn} NVMe-over-Fabrics".encode(), "sha256")
    digest = base64.b64encode(signature).decode()
    return f"{identity} {digest}", _derive(retained, "nvme-tls-psk", f"01 {digest}")


def _derive(key: bytes, label: str, context: str) -> bytes:
    fields = (f"tls13 {label}".encode(), context.encode())
    info = b"\0\x20" + b"".join(bytes([len(field)]) + field for field in fields)
    return HKDF(SHA256(), 32, None, info).derive(key)


@contextmanager
def tls_front(
    card: tuple[str, int], keys: Mapping[str, bytes], *, sends_alert: bool = True
) -> Iterator[tuple[int, list[str]]]:
    """Accept TLS on a new port of the card's address, and relay the plain text to the card.

    Args:
        card: A card in the caller's network namespace.
        keys: The known keys, by identity. The first unknown identity ends the handshake.
        sends_alert: If false, the handshake ends with a closed connection instead of an alert.

    Yields:
        The port, and the identities that hosts have offered so far.
    """
    offered: list[str] = []

    def serve(connection: socket.socket, *_: object) -> Any:
        def find_key(identity: str | None) -> bytes:
            offered.append(identity or "")
            if identity not in keys and not sends_alert:
                connection.shutdown(socket.SHUT_RDWR)
            return keys.get(identity or "", b"")

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.set_psk_server_callback(find_key)  # type: ignore[attr-defined]  # New in Python 3.13.
        with (
            suppress(OSError),
            context.wrap_socket(connection.dup(), server_side=True) as host,
            socket.create_connection(card, DEFAULT_TIMEOUT) as backend,
        ):
            _relay(host, backend)

    with socketserver.ThreadingTCPServer((card[0], 0), serve) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever).start()
        try:
            yield server.server_address[1], offered
        finally:
            server.shutdown()


def _relay(host: ssl.SSLSocket, card: socket.socket) -> None:
    while True:
        for source in select.select([host, card], [], [])[0]:
            # The size exceeds a TLS record, so OpenSSL keeps no bytes that select() would miss.
            if not (data := source.recv(1 << 16)):
                return
            (card if source is host else host).sendall(data)
