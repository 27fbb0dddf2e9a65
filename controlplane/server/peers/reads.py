"""Attributes the bytes that clients read to the peers whose cards delivered those bytes. No I/O."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from akv.v1 import cache_pb2, dataplane_pb2
from controlplane.health.traffic_history import OTHER
from controlplane.server.peers.table import Peer

# Peers choose their own names, so the number of sources needs a limit. Further peers are counted under OTHER.
MAX_SOURCES = 256
_HOST_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


@dataclass(slots=True)
class _Source:
    """A peer that has, or once had, cards. `address` is the peer's latest address."""

    host: str
    address: str
    read_bytes: int = 0


class PeerReads:
    """The bytes that clients have read from each peer since `akv serve` started. No amount ever decreases.

    A host name does not identify a peer, because several peers can have the same name. A peer therefore
    continues an earlier source only if the peer has that source's name, and either one of its cards or its
    address.
    """

    def __init__(self, own_serials: Collection[str]) -> None:
        self._own_serials = own_serials
        self._sources: list[_Source] = []
        self._other = _Source(OTHER, "")
        self._by_serial: dict[str, _Source] = {}
        self._previous = dataplane_pb2.GetStatusResponse()

    def update(self, status: dataplane_pb2.GetStatusResponse, peers: Sequence[Peer]) -> None:
        """Credit the reads since the previous status to the peers that have, or last had, the cards."""
        self._follow(peers, status.delivered_bytes.keys())
        restarted = status.start_time_seconds != self._previous.start_time_seconds
        for serial, total in status.delivered_bytes.items():
            if serial not in self._own_serials:
                before = 0 if restarted else self._previous.delivered_bytes.get(serial, 0)
                self._by_serial.get(serial, self._other).read_bytes += total - before
        self._previous = status
        # A peer's cards stay in the gateway for a moment after the peer has left `peers`.
        in_use = {card.serial for card in status.cards}
        in_use |= {card.serial for peer in peers for card in peer.cards}
        for serial in self._by_serial.keys() - in_use - status.delivered_bytes.keys():
            del self._by_serial[serial]

    def by_host(self) -> dict[str, int]:
        """Return the bytes by host name, including zeros. Peers with the same name share one entry."""
        totals: Counter[str] = Counter()
        for source in self._sources:
            totals[source.host] += source.read_bytes
        if self._other.read_bytes:
            totals[OTHER] = self._other.read_bytes
        return dict(totals)

    def summary(self, all_read_bytes: int) -> cache_pb2.PeerReads:
        """Return the peers' part of the `all_read_bytes` that clients have read from cards and memory."""
        sources = sorted([*self._sources, self._other], key=lambda source: -source.read_bytes)
        total = sum(source.read_bytes for source in sources)
        return cache_pb2.PeerReads(
            read_bytes=total,
            share=min(1.0, total / all_read_bytes) if all_read_bytes else None,
            sources=[
                cache_pb2.PeerSource(host=source.host, address=source.address, read_bytes=source.read_bytes)
                for source in sources
                if source.read_bytes
            ],
        )

    def _follow(self, peers: Sequence[Peer], have_delivered: Collection[str]) -> None:
        """Assign the cards of each peer to that peer's source."""
        with_cards = [peer for peer in peers if peer.cards]
        # Update the addresses first, because another peer of the same name may have taken an old address.
        for peer in with_cards:
            if source := self._find_by_card(peer):
                source.address = peer.address
        for peer in with_cards:
            serials = [card.serial for card in peer.cards]
            has_delivered = any(serial in have_delivered for serial in serials)
            source = self._find_by_card(peer) or self._find_by_address(peer) or self._add(peer, has_delivered)
            self._by_serial.update(dict.fromkeys(serials, source))

    def _find_by_card(self, peer: Peer) -> _Source | None:
        sources = (self._by_serial.get(card.serial, self._other) for card in peer.cards)
        return next((source for source in sources if source.host == _host(peer)), None)

    def _find_by_address(self, peer: Peer) -> _Source | None:
        sources = (source for source in self._sources if source.address == peer.address)
        return next((source for source in sources if source.host == _host(peer)), None)

    def _add(self, peer: Peer, has_delivered: bool) -> _Source:
        # A source starts before its first read, so that Prometheus sees that read as an increase. Half of the
        # limit is reserved for peers that have delivered blocks.
        limit = MAX_SOURCES if has_delivered else MAX_SOURCES // 2
        if len(self._sources) >= limit:
            return self._other
        self._sources.append(_Source(_host(peer), peer.address))
        return self._sources[-1]


def _host(peer: Peer) -> str:
    """Return the peer's host name, or its address if the name is not safe to display."""
    name = peer.answer.host if peer.answer else ""
    return name if _HOST_NAME.fullmatch(name) else peer.address
