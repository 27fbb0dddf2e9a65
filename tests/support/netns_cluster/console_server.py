"""The process behind `Console`. It reads one JSON request per line and writes one JSON reply.

Tests poll several times a second, so commands run inside this process instead of starting a new
interpreter each time. An empty `pki` directory selects plaintext.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import ssl
import sys
import urllib.request
from pathlib import Path
from typing import Any

from controlplane.etcd import kv
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.errors import OutcomeUnknown
from controlplane.security.credentials import CredentialFiles
from controlplane.security.tls import ReloadingCredentials
from tests.support.cli import run_cli

ETCD_SECONDS = 2.0
WRITE_SECONDS = 30.0
_CONCURRENT_WRITES = 50


def run_clustercli(arguments: list[str]) -> dict[str, Any]:
    result = run_cli(*arguments)
    return {"code": result.returncode, "out": result.stdout, "err": result.stderr}


def check_etcd_health(url: str, pki: str) -> dict[str, Any]:
    """GET /health. An unreachable member gives exit code 3, as in clustercli."""
    try:
        without_proxy = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=_tls(pki))
        )
        with without_proxy.open(url, timeout=ETCD_SECONDS) as result:
            return {"code": 0, "out": result.read().decode(), "err": ""}
    except OSError as error:
        return {"code": 3, "out": "", "err": str(error)}


async def write_keys(endpoint: str, times: int, pki: str) -> dict[str, Any]:
    credentials = ReloadingCredentials(CredentialFiles.in_directory(Path(pki))) if pki else None
    puts = [kv.put(b"/load/%d" % number, b"x") for number in range(_CONCURRENT_WRITES)]
    async with EtcdClient([endpoint], call_seconds=WRITE_SECONDS, credentials=credentials) as client:
        for _ in range(0, times, _CONCURRENT_WRITES):
            # On a slow machine, the writes can cause an election, which drops some of them. That is harmless,
            # because their only purpose is to grow the log.
            with contextlib.suppress(OutcomeUnknown):
                await asyncio.gather(*(client.txn([], [put]) for put in puts))
    return {"code": 0, "out": "{}", "err": ""}


def _tls(pki: str) -> ssl.SSLContext | None:
    if not pki:
        return None
    files = CredentialFiles.in_directory(Path(pki))
    context = ssl.create_default_context(cafile=files.ca)
    context.load_cert_chain(files.certificate, files.key)
    return context


def handle(request: dict[str, Any]) -> dict[str, Any]:
    if "cli" in request:
        return run_clustercli(request["cli"])
    if "write" in request:
        return asyncio.run(write_keys(request["write"], request["times"], request["pki"]))
    return check_etcd_health(request["health"], request["pki"])


def serve() -> None:
    replies = sys.stdout  # sys.stdout is redirected while a command runs.
    for line in sys.stdin:
        request = json.loads(line)
        result = handle(request)
        replies.write(json.dumps(result) + "\n")
        replies.flush()


if __name__ == "__main__":
    serve()
