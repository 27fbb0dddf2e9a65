"""The keys and envelopes that a gateway stores on a card, and its choice of the card."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from akv_client import Client, connect

from tests.formats.recording import Format, Recording, constant, load
from tests.support.dataplane import Dataplane, TestCard
from tests.support.nvme_tcp import Queue
from tests.support.paths import REPO_ROOT
from tests.support.softcard import Card

_SECRET = bytes(range(32))
_MAX_VALUE = 4160
_ENVELOPE_BYTES = 64
# The second block needs two fragments.
BLOCKS = {b"first": b"a short value", b"second": b"0123456789" * 410}
# The sealed ones have a random nonce.
NAMESPACES = ("plain", "signed", "encrypted")


@contextmanager
def client_and_card(directory: Path, namespace: str) -> Iterator[tuple[Client, Queue]]:
    """Yield a client of a new gateway, and a queue to its only card."""
    directory = directory / namespace
    directory.mkdir()
    secret = None if namespace == "plain" else _SECRET
    settings: dict[str, object] = {"thread_pool_size": 1}
    if secret:
        secrets = directory / "secrets.yaml"
        secrets.touch(0o600)
        secrets.write_text(f'{namespace}: "{secret.hex()}"\n')
        settings["namespace_secrets"] = str(secrets)
        settings["namespaces"] = {namespace: {"encrypt": namespace == "encrypted"}}
    with (
        Dataplane(directory, None, **settings) as dataplane,
        Card(directory / "card", dataplane.host, extra=["--max-value", str(_MAX_VALUE)]) as card,
        card.host() as host,
    ):
        dataplane.apply([TestCard.of(card)])
        with connect(
            dataplane.client_socket, namespace=namespace, secret=secret, strict=True, timeout=60
        ) as client:
            yield client, host.queue()


def _stored(directory: Path, namespace: str) -> dict[str, str]:
    first, second = BLOCKS
    with client_and_card(directory, namespace) as (client, queue):
        client.put([first], [BLOCKS[first]])
        client.put([second], [BLOCKS[second]], [first], trailing=True)
        return {key.hex(): queue.retrieve(key, _MAX_VALUE).data.hex() for key in sorted(queue.list_keys())}


def _record(directory: Path) -> Recording:
    stored = {namespace: _stored(directory, namespace) for namespace in NAMESPACES}
    routing = load(REPO_ROOT / "tests/vectors/routing.json")
    exact = {
        "envelopes": {key: value[: 2 * _ENVELOPE_BYTES] for key, value in stored["plain"].items()},
        # Other tests compare the gateway with these vectors.
        "routing": hashlib.sha256(repr(routing).encode()).hexdigest(),
    }
    return {"exact": exact, "stored": stored}


_ENVELOPE = constant("dataplane/core/kv/envelope.hpp", "kEnvelopeVersion")
_LAYOUT = constant("dataplane/core/kv/keys.hpp", "kLayoutVersion")
FORMAT = Format(
    "values", f"{_ENVELOPE}.{_LAYOUT}", "kEnvelopeVersion or kLayoutVersion in dataplane/core/kv", _record
)
