"""Sends and answers the request for a peer's cards, which is one signed HTTP exchange.

The request has a random nonce and the address to which it was sent, and is signed with HMAC-SHA-256. A server
answers only if the connection arrived at that address, and the answer's signature covers the request's. A
host without the secret can therefore neither replay an answer nor relay the exchange to a real peer. An
eavesdropper sees host names, addresses, serials, the cards' alarms and the names of cleared namespaces and
tenants.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from http import HTTPStatus
from itertools import islice

import aiohttp
from pydantic import ValidationError

from controlplane.base.addresses import HostPort, canonical_address
from controlplane.base.http.messages import Handler, Request, Response, route
from controlplane.base.http_connector import read_body
from controlplane.base.version import package_version
from controlplane.model.alarm_names import PeerAlarm
from controlplane.model.compatibility import refusal_between
from controlplane.server.peers.messages import MAX_CLEARS, Answer, Failure, Inquiry, Versioned
from controlplane.server.peers.secret import PeerSecret

# The port is just below the cards' ports, so that a firewall needs only one range.
PEER_PORT = 4419
PATH = "/cards"
SIGNATURE_HEADER = "akv-signature"
REQUEST_SECONDS = 5.0
# The limit leaves room for `MAX_CLEARS` clears, even if JSON must escape every character of their names.
MAX_ANSWER_BYTES = 28 << 20
# Parsing needs time and memory for each JSON value, and pydantic checks a length only afterwards. The pattern
# matches a string, or a character that introduces a value. One clear has five such tokens.
_JSON_TOKEN = re.compile(rb'"(?:[^"\\]++|\\.)*+"?|[,\[{]', re.DOTALL)
_MAX_TOKENS = 6 * MAX_CLEARS
_INQUIRY_CONTEXT = "inquiry"

_WRONG_SECRET = Failure(
    PeerAlarm.WRONG_SECRET,
    "the peer has a different secret",
    "copy one --secret file to every server, with the same encoding and line ends, and restart the servers "
    "whose file changed",
)
_NOT_A_PEER = Failure(
    PeerAlarm.DOWN,
    f"the answer on port {PEER_PORT} is not from akv serve",
    "correct --peers, or stop the program that uses the port",
)
_REFUSALS: dict[int, Failure] = {
    HTTPStatus.FORBIDDEN: _WRONG_SECRET,
    HTTPStatus.SERVICE_UNAVAILABLE: Failure(PeerAlarm.DOWN, "the peer is starting", "wait, or read its log"),
    HTTPStatus.MISDIRECTED_REQUEST: Failure(
        PeerAlarm.DOWN,
        "the address forwards connections to a server that has another address",
        "name the server's own address; a container needs the host's network, and a Service must be headless",
    ),
}


def inquiry_handler(secret: PeerSecret, describe: Callable[[Inquiry, str], Answer | None]) -> Handler:
    """Return the HTTP handler of `PEER_PORT`.

    `describe` gets the request and the caller's IP address, and returns None while the server is starting.
    """

    async def handle(request: Request) -> Response:
        signature = request.headers.get(SIGNATURE_HEADER, "")
        if not secret.verify(_INQUIRY_CONTEXT, request.body, signature):
            return Response.error(HTTPStatus.FORBIDDEN)
        try:
            inquiry = Inquiry.model_validate_json(request.body)
        except ValidationError:
            return Response.error(HTTPStatus.BAD_REQUEST)
        # Otherwise, a host without the secret could relay the exchange, and so attract the cards' traffic.
        if inquiry.address != canonical_address(request.destination):
            return Response.error(HTTPStatus.MISDIRECTED_REQUEST)
        answer = describe(inquiry, canonical_address(request.peer))
        if answer is None:
            return Response.error(HTTPStatus.SERVICE_UNAVAILABLE)
        body = answer.model_dump_json().encode()
        headers = {SIGNATURE_HEADER: secret.sign(signature, body)}
        return Response(body, content_type="application/json", headers=headers)

    return route({("POST", PATH): handle})


async def ask(inquiry: Inquiry, secret: PeerSecret) -> Answer | Failure:
    """Ask the server at `inquiry.address` for its cards. Returns within `REQUEST_SECONDS`."""
    try:
        return await _exchange(inquiry, secret)
    except TimeoutError:
        return _unreachable(f"no answer within {REQUEST_SECONDS:g} s")
    except OSError as error:
        return _unreachable(os.strerror(error.errno) if error.errno else "the connection failed")
    except aiohttp.ClientConnectionError:
        return _unreachable("the connection was closed")
    except aiohttp.ClientError:
        return _NOT_A_PEER


def _unreachable(cause: str) -> Failure:
    return Failure(
        PeerAlarm.DOWN,
        f"port {PEER_PORT} is closed or unreachable ({cause})",
        f"check that `akv serve --peers` runs there, and that TCP port {PEER_PORT} is open; a server with "
        "--card-address listens only at those addresses and on the network of its own --peers",
    )


async def _exchange(inquiry: Inquiry, secret: PeerSecret) -> Answer | Failure:
    request = inquiry.model_dump_json().encode()
    signature = secret.sign(_INQUIRY_CONTEXT, request)
    async with aiohttp.request(
        "POST",
        HostPort(inquiry.address, PEER_PORT).url("http") + PATH,
        data=request,
        headers={SIGNATURE_HEADER: signature},
        allow_redirects=False,
        auto_decompress=False,
        timeout=aiohttp.ClientTimeout(REQUEST_SECONDS),
    ) as response:
        if response.status != HTTPStatus.OK:
            return _REFUSALS.get(response.status, _NOT_A_PEER)
        body = await read_body(response, MAX_ANSWER_BYTES)
    # The request's signature is the context, which ties the answer to this request's nonce and address.
    if body is None or not secret.verify(signature, body, response.headers.get(SIGNATURE_HEADER, "")):
        return _NOT_A_PEER
    return read_answer(body)


def read_answer(body: bytes) -> Answer | Failure:
    """Parse an answer whose signature is valid."""
    if any(islice(_JSON_TOKEN.finditer(body), _MAX_TOKENS, None)):
        return _invalid("it has too many values")
    try:
        release = Versioned.model_validate_json(body).release
        if refusal := refusal_between(("this server", package_version()), ("the peer", release)):
            return Failure(PeerAlarm.INCOMPATIBLE, refusal, "see docs/reference/compatibility.md")
        return Answer.model_validate_json(body)
    except ValidationError as error:
        return _invalid(describe_error(error))


def describe_error(error: ValidationError) -> str:
    """Return the first problem of a message, in a form that is safe to print."""
    first = error.errors(include_url=False, include_context=False, include_input=False)[0]
    # Print only the first part of the location, because the peer chooses the dictionaries' keys.
    field = first["loc"][0] if first["loc"] else "answer"
    cause = first["msg"].removeprefix("Value error, ")
    return f"{field}: {cause!a:.200}"


def _invalid(cause: str) -> Failure:
    return Failure(
        PeerAlarm.INVALID,
        f"the peer's answer is ignored, because it is invalid ({cause})",
        "stop that server, and install the same release as on the others",
    )
