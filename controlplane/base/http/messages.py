"""HTTP requests, responses and routing. No I/O."""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from http import HTTPStatus

MAX_HEAD_BYTES = 16 << 10
MAX_HEADERS = 64
MAX_BODY_BYTES = 16 << 10
END_OF_HEAD = b"\r\n\r\n"

_REQUEST_LINE = re.compile(r"([A-Z]+) (/[!-~]*) HTTP/(1\.[01])")
_HEADER_NAME = re.compile(r"[!-~]+")
_LENGTH = re.compile(r"[0-9]{1,18}")


class RejectedRequestError(Exception):
    """A request is malformed or too large."""

    def __init__(self, status: HTTPStatus) -> None:
        super().__init__(status.phrase)
        self.status = status


@dataclass(frozen=True, slots=True)
class Request:
    """A request from the IP address `peer` to the IP address `destination`.

    Header names are lower case, and `path` has no query.
    """

    peer: str
    method: str
    path: str
    headers: Mapping[str, str]
    keep_alive: bool
    content_length: int
    body: bytes = b""
    destination: str = ""


@dataclass(frozen=True, slots=True)
class Response:
    """A response. Its headers are not escaped, so they must not come from a request."""

    body: bytes
    status: int = HTTPStatus.OK
    content_type: str = "text/plain; charset=utf-8"
    headers: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def json(cls, document: object, status: int = HTTPStatus.OK) -> Response:
        return cls(json.dumps(document).encode(), status, "application/json")

    @classmethod
    def error(cls, status: HTTPStatus, reason: str | None = None) -> Response:
        """Return a plain-text response with `reason`, or else the status's standard phrase."""
        return cls(f"{reason or status.phrase}\n".encode(), status)

    def head(self, *, keep_alive: bool) -> bytes:
        lines = [
            f"HTTP/1.1 {self.status:d} {HTTPStatus(self.status).phrase}",
            f"Content-Type: {self.content_type}",
            f"Content-Length: {len(self.body)}",
            f"Connection: {'keep-alive' if keep_alive else 'close'}",
            *(f"{name}: {value}" for name, value in self.headers.items()),
        ]
        return "\r\n".join(lines).encode() + END_OF_HEAD


Handler = Callable[[Request], Awaitable[Response]]


def route(handlers: Mapping[tuple[str, str], Handler]) -> Handler:
    """Combine handlers into one. HEAD goes to the handler of GET.

    Args:
        handlers: Handlers keyed by method and exact path, such as `("GET", "/metrics")`.

    Returns:
        A handler that answers 404 for an unknown path, and 405 for a known path with another method.
    """

    async def dispatch(request: Request) -> Response:
        method = "GET" if request.method == "HEAD" else request.method
        if handler := handlers.get((method, request.path)):
            return await handler(request)
        known = any(path == request.path for _, path in handlers)
        return Response.error(HTTPStatus.METHOD_NOT_ALLOWED if known else HTTPStatus.NOT_FOUND)

    return dispatch


def parse_head(head: bytes, peer: str) -> Request:
    """Parse a request up to and including `END_OF_HEAD`.

    Raises:
        RejectedRequestError: The request is malformed, exceeds a limit, or announces a chunked body.
    """
    first, *lines = head.removesuffix(END_OF_HEAD).decode("latin-1").split("\r\n", MAX_HEADERS + 1)
    if len(lines) > MAX_HEADERS:
        raise RejectedRequestError(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)
    headers = _parse_headers(lines)
    request_line = _REQUEST_LINE.fullmatch(first)
    length = headers.get("content-length", "0")
    if request_line is None or not _LENGTH.fullmatch(length):
        raise RejectedRequestError(HTTPStatus.BAD_REQUEST)
    if "transfer-encoding" in headers:
        raise RejectedRequestError(HTTPStatus.LENGTH_REQUIRED)
    if int(length) > MAX_BODY_BYTES:
        raise RejectedRequestError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
    method, target, version = request_line.groups()
    keep_alive = version == "1.1" and "close" not in headers.get("connection", "").lower()
    return Request(peer, method, target.partition("?")[0], headers, keep_alive, int(length))


def _parse_headers(lines: list[str]) -> dict[str, str]:
    """Parse header lines into values by lower-case name.

    The values of a repeated header are joined by commas, so `parse_head` rejects a repeated Content-Length.
    """
    headers: dict[str, str] = {}
    for line in lines:
        name, colon, value = line.partition(":")
        if not colon or not _HEADER_NAME.fullmatch(name):
            raise RejectedRequestError(HTTPStatus.BAD_REQUEST)
        name = name.lower()
        value = value.strip(" \t")
        headers[name] = f"{headers[name]}, {value}" if name in headers else value
    return headers
