"""An HTTP server for one weights file, with fault injection."""

from __future__ import annotations

import contextlib
import hashlib
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

DATA = bytes(range(256)) * 12_000


class Store(ThreadingHTTPServer):
    """Serves DATA.

    The next `breaks` responses are cut off after 1 MiB. A nonzero `status` is returned as an error. While
    `open` is clear, responses stall after 1 MiB, and are then cut off if `cut` is set.
    """

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.breaks = 0
        self.ranges: list[str | None] = []
        self.status = 0
        self.cut = False
        self.open = threading.Event()
        self.open.set()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_address[1]}/models/tiny.gguf"


class Handler(BaseHTTPRequestHandler):
    server: Store

    def do_GET(self) -> None:
        byte_range = self.headers.get("Range")
        self.server.ranges.append(byte_range)
        if self.server.status:
            self.send_error(self.server.status)
            return
        offset = int(byte_range.removeprefix("bytes=").rstrip("-")) if byte_range else 0
        if offset >= len(DATA):
            self.send_error(416)
            return
        data = DATA[offset:]
        self.send_response(206 if byte_range else 200)
        self.send_header("content-length", str(len(data)))
        self.end_headers()
        with contextlib.suppress(OSError):  # the client disconnected
            self._send(data)

    def _send(self, data: bytes) -> None:
        self.wfile.write(data[: 1 << 20])
        self.wfile.flush()
        if self.server.breaks:
            self.server.breaks -= 1
            self.connection.shutdown(2)
            return
        self.server.open.wait(60)
        if self.server.cut:
            self.connection.shutdown(2)
            return
        self.wfile.write(data[1 << 20 :])

    def log_message(self, format: str, *args: object) -> None:
        return


@contextlib.contextmanager
def weights_store() -> Iterator[Store]:
    server = Store()
    thread = threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True)
    thread.start()
    try:
        yield server
    finally:
        server.open.set()
        server.shutdown()
        server.server_close()
        thread.join()


def digest(data: bytes = DATA) -> str:
    """Return the URL fragment with the data's SHA-256."""
    return f"#sha256={hashlib.sha256(data).hexdigest()}"
