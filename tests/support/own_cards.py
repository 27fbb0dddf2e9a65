"""Gateways that each have cards of their own, as on servers that share their drives."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from akv.cli.local import LocalCard, LocalCluster

_HEADER = struct.Struct("<4sIHHIQQ")
_HELLO_BODY = struct.pack("<HHIQ64xH7s", 2, 2, 0, 0, 7, b"default")
_HELLO = _HEADER.pack(b"AKV1", len(_HELLO_BODY), 1, 0, 0, 1, 0) + _HELLO_BODY
_QUARTER_HEAP = 256 << 20
_UNFINISHED_PUT = _HEADER.pack(b"AKV1", _QUARTER_HEAP, 4, 0, 1, 2, 0)


class Server:
    """A gateway and its own cards."""

    def __init__(self, cluster: LocalCluster, cards: list[LocalCard]) -> None:
        self.cluster = cluster
        self.cards = cards
        self._serials = [card.serial for card in cards]
        self.gateway = cluster.add_gateway(own_cards=self._serials)

    def network_bytes(self) -> int:
        """Return the bytes that the gateway has exchanged with the cards of other servers."""
        others = [card for card in self.gateway.status().cards if card.serial not in self._serials]
        return sum(card.metrics["read_bytes_total"] + card.metrics["written_bytes_total"] for card in others)

    def counter(self, name: str) -> int:
        return self.gateway.status().counters[name]

    def wait_for_copies(self) -> None:
        self.cluster.wait_until(lambda: not self.counter("prefix_copies_pending"), "the copies")

    def wait_for_memory_pages(self, size: int) -> None:
        """Wait until the memory tier can take `size` bytes. It prepares pages once a client has connected."""
        self.cluster.wait_until(lambda: self.counter("memory_tier_ready_bytes") >= size, "the tier's pages")

    @contextmanager
    def shedding_copies(self) -> Iterator[None]:
        """Occupy the half of the gateway's heap that copies may use, until the frame timeout of 30 s."""
        with ExitStack() as stack:
            for _ in range(2):
                session = stack.enter_context(socket.socket(socket.AF_UNIX))
                session.connect(str(self.gateway.socket))
                session.sendall(_HELLO + _UNFINISHED_PUT)
            self.cluster.wait_until(lambda: self.counter("inline_bytes") >= 2 * _QUARTER_HEAP, "a full heap")
            yield


@contextmanager
def run_servers(count: int, cards_each: int = 1, **options: Any) -> Iterator[list[Server]]:
    """Start servers that use each other's cards. `options` are passed to `LocalCluster`."""
    with LocalCluster(cards=count * cards_each, gateways=0, **options) as cluster:
        servers = [Server(cluster, cluster.cards[index::count]) for index in range(count)]
        cluster.wait_active()
        yield servers
