"""A peer that has the secret, and signs whatever answer a test gives it.

Usage: python -m tests.support.broken_peer SECRET_FILE ANSWER_FILE
"""

from __future__ import annotations

import asyncio
import json
import secrets
import sys
import time
from pathlib import Path
from typing import Any

from controlplane.base.addresses import HostPort
from controlplane.base.http.messages import Request, Response
from controlplane.base.http.server import serve_http
from controlplane.base.version import package_version
from controlplane.server.peers.protocol import PEER_PORT, SIGNATURE_HEADER
from controlplane.server.peers.secret import PeerSecret


def answer_fields(**changes: Any) -> dict[str, Any]:
    """Return a valid answer without cards and clears, to which `changes` are applied."""
    fields = {"release": package_version(), "instance": "1", "host": "broken", "clears_digest": ""}
    return {**fields, "cards": [], **changes}


def _invent(fields: dict[str, Any]) -> bytes:
    """Replace a number of clears with as many new clears, and serialize the answer."""
    for key in ("clears", "relayed_clears"):
        if isinstance(count := fields.get(key), int):
            fields[key] = {secrets.token_hex(64): [time.time(), secrets.token_hex(16)] for _ in range(count)}
    return json.dumps(fields).encode()


async def _serve(secret: PeerSecret, answer_file: Path) -> None:
    async def handle(request: Request) -> Response:
        body = _invent(json.loads(await asyncio.to_thread(answer_file.read_bytes)))
        return Response(
            body, headers={SIGNATURE_HEADER: secret.sign(request.headers[SIGNATURE_HEADER], body)}
        )

    async with serve_http(HostPort("0.0.0.0", PEER_PORT), handle):
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_serve(PeerSecret.read(Path(sys.argv[1])), Path(sys.argv[2])))
