"""Tells the peers about this server's cards, and keeps the gateway's list of their cards up to date."""

from __future__ import annotations

import asyncio
import hashlib
import json
import secrets
import socket
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from itertools import chain, islice
from pathlib import Path

import psutil

from akv.server.card import Card
from akv.server.errors import ServerError
from akv.server.gateway import Gateway, storage_devices
from akv.server.peers.messages import Answer, Failure, Inquiry, PeerCard
from akv.server.peers.names import MAX_ADDRESSES, POLL_SECONDS, PeerNames
from akv.server.peers.protocol import ask, inquiry_handler
from akv.server.peers.secret import PeerSecret
from akv.server.peers.table import Peer, update_peers
from controlplane.base.addresses import HostPort
from controlplane.base.backoff import Backoff
from controlplane.base.disk_errors import error_text
from controlplane.base.http.server import serve_http
from controlplane.base.logging import get_logger
from controlplane.base.namespaces import Clear
from controlplane.base.nvme import CardPath
from controlplane.base.tasks import until_first
from controlplane.base.version import package_version
from controlplane.gateway.dataplane import DataplaneError

log = get_logger("peers")

# Debian and Ubuntu map the host's own name to this address in /etc/hosts.
_OWN_NAME_ADDRESS = "127.0.1.1"
_FIRST_RETRY_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class PeerSettings:
    """The values of `--peers` and `--secret`."""

    names: Sequence[str]
    secret: PeerSecret


class Discovery:
    """Asks every peer for its cards at intervals, and answers the same request from the peers.

    Attributes:
        names: The peers' names and addresses.
        peers: The other servers, as of the latest round of requests.
    """

    def __init__(self, settings: PeerSettings, cards: Sequence[Card], state_dir: Path) -> None:
        self.names = PeerNames(settings.names, state_dir / "peers.json")
        self.peers: Sequence[Peer] = ()
        self._secret = settings.secret
        self._cards = cards
        self._instance = secrets.token_hex(16)
        self._addresses = _interface_addresses()
        self._asked: set[str] = set()
        self._clears: dict[str, Clear] | None = None
        self._clears_digest = ""

    @asynccontextmanager
    async def listen(self, addresses: Iterable[CardPath]) -> AsyncIterator[None]:
        """Answer the peers over TCP at `addresses` while the context is active.

        Raises:
            ServerError: An address cannot be bound.
        """
        handler = inquiry_handler(self._secret, self._describe)
        async with AsyncExitStack() as stack:
            for address in {HostPort(path.traddr, int(path.trsvcid)) for path in addresses}:
                try:
                    await stack.enter_async_context(serve_http(address, handler))
                except OSError as error:
                    raise ServerError(
                        f"--peers: cannot listen on {address}: {error.strerror}; free the port, or pass "
                        "--card-address with another address of this host"
                    ) from error
            yield

    async def run(self, gateway: Gateway) -> None:
        """Follow the peers until cancelled."""
        await until_first(self.names.run(), self._poll(gateway))

    async def peers_behind(self, gateway: Gateway) -> dict[str, bool]:
        """Return the peers that have not confirmed this server's clears.

        Returns:
            For each such address, and each name that has never resolved, whether a confirmation may follow.

        Raises:
            DataplaneError: The dataplane does not answer.
        """
        await self._merge_clears(gateway, ())
        behind = {name: name not in self.names.errors for name in self.names.unresolved}
        behind |= dict.fromkeys(self.names.members.keys() - self._asked, True)
        for peer in self.peers:
            if peer.answer is None or peer.answer.clears_digest != self._clears_digest:
                behind[peer.address] = peer.failure is None
        return behind

    async def _poll(self, gateway: Gateway) -> None:
        backoff = Backoff(_FIRST_RETRY_SECONDS, POLL_SECONDS)
        while True:
            try:
                await self._ask_peers(gateway)
            except DataplaneError:
                # Nothing changes while the state of the cards is unknown. The alarm gateway-down is active.
                await asyncio.sleep(backoff.next())
            else:
                backoff.reset()
                await self._update_gateway(gateway)
                await asyncio.sleep(POLL_SECONDS)

    async def _ask_peers(self, gateway: Gateway) -> None:
        await self._merge_clears(gateway, ())
        self._addresses = _interface_addresses()
        members = self.names.members
        addresses = dict.fromkeys([*members, *(peer.address for peer in self.peers)])
        requests = (ask(address, self._secret, self._clears_digest) for address in addresses)
        outcomes = self._without_self(dict(zip(addresses, await asyncio.gather(*requests), strict=True)))
        # Adopt a peer's clears before its cards. Otherwise, the gateway could read the peer's cleared blocks.
        await self._merge_clears(gateway, outcomes.values())
        status = await gateway.client.get_status()
        peers = update_peers(
            self.peers,
            outcomes,
            members=members,
            own_serials=[card.serial for card in self._cards],
            usable_serials={card.serial for card in status.cards if card.active},
            clears_digest=self._clears_digest,
        )
        _log_changes(self.peers, peers)
        self.peers = peers
        self._asked = set(addresses)

    def _without_self(self, outcomes: Mapping[str, Answer | Failure]) -> dict[str, Answer | Failure]:
        # With --card-address, this server does not answer at its other addresses.
        own_addresses = {_OWN_NAME_ADDRESS, *self._addresses} - {peer.address for peer in self.peers}

        def is_self(address: str, outcome: Answer | Failure) -> bool:
            if isinstance(outcome, Answer):
                return outcome.instance == self._instance
            return address in own_addresses

        return {address: outcome for address, outcome in outcomes.items() if not is_self(address, outcome)}

    async def _merge_clears(self, gateway: Gateway, outcomes: Iterable[Answer | Failure]) -> None:
        latest: dict[str, Clear] = {}
        for outcome in outcomes:
            if isinstance(outcome, Answer):
                for name, clear in outcome.clears.items():
                    latest[name] = max(clear, latest.get(name, clear))
        self._clears = await gateway.client.merge_clears(latest)
        self._clears_digest = hashlib.sha256(json.dumps(self._clears, sort_keys=True).encode()).hexdigest()

    async def _update_gateway(self, gateway: Gateway) -> None:
        cards = sorted((card for peer in self.peers for card in peer.cards), key=lambda card: card.serial)
        devices = [
            device for card in cards for device in storage_devices(card.serial, card.nqn, sorted(card.paths))
        ]
        try:
            await gateway.set_peer_devices(devices)
        except OSError as error:  # The next round tries again.
            log.warning("The gateway's list of cards cannot be updated", error=error_text(error))

    def _describe(self, inquiry: Inquiry) -> Answer | None:
        if self._clears is None:
            return None
        cards = (
            PeerCard(
                serial=card.serial, nqn=card.spec.nqn, paths=frozenset(card.addresses_at(inquiry.address))
            )
            for card in self._cards
        )
        return Answer(
            release=package_version(),
            instance=self._instance,
            host=socket.gethostname(),
            addresses=self._addresses,
            cards=tuple(cards),
            clears_digest=self._clears_digest,
            clears={} if inquiry.clears_digest == self._clears_digest else self._clears,
        )


def _interface_addresses() -> frozenset[str]:
    entries = chain.from_iterable(psutil.net_if_addrs().values())
    addresses = (entry.address for entry in entries if entry.family in (socket.AF_INET, socket.AF_INET6))
    return frozenset(islice(addresses, MAX_ADDRESSES))


def _log_changes(before: Sequence[Peer], after: Sequence[Peer]) -> None:
    old = {peer.address: peer.answer for peer in before if peer.answer}
    new = {peer.address: peer.answer for peer in after if peer.answer}
    for address in old.keys() - new.keys():
        log.info("Peer forgotten", address=address, host=old[address].host)
    for address in new.keys() - old.keys():
        log.info("Peer found", address=address, host=new[address].host, cards=len(new[address].cards))
