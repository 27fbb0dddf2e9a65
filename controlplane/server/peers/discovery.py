"""Tells the peers about this server's cards, and learns about theirs."""

from __future__ import annotations

import asyncio
import secrets
import socket
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, islice
from pathlib import Path

import psutil
from pydantic import ValidationError

from akv.v1.dataplane_pb2 import GetStatusResponse
from controlplane.base.backoff import Backoff
from controlplane.base.files import write_atomically
from controlplane.base.logging import get_logger
from controlplane.base.tasks import cancel_and_wait, take_event, until_first
from controlplane.base.version import package_version
from controlplane.gateway.dataplane import DataplaneError
from controlplane.model.namespace_names import Clear, ClearTable, is_tenant
from controlplane.server.card import Card
from controlplane.server.errors import ServerError
from controlplane.server.gateway import Gateway
from controlplane.server.peers.callers import UnlistedCallers
from controlplane.server.peers.card_health import HealthReport, PeerCardHealth, judge_card
from controlplane.server.peers.clears import (
    Digests,
    Selection,
    clears_for,
    select_clears,
    with_omitted_clears,
)
from controlplane.server.peers.listeners import Listeners
from controlplane.server.peers.messages import MAX_ADDRESSES, Answer, CardReport, Failure, Inquiry, PeerCard
from controlplane.server.peers.names import POLL_SECONDS, PeerNames
from controlplane.server.peers.protocol import ask, describe_error, inquiry_handler
from controlplane.server.peers.secret import PeerSecret
from controlplane.server.peers.table import Peer, update_peers
from dataplane.saved_generations import PeerGroup

log = get_logger("peers")

# Debian and Ubuntu map the host's own name to this address in /etc/hosts.
_OWN_NAME_ADDRESS = "127.0.1.1"
_FIRST_RETRY_SECONDS = 0.1
# After this time, a round adopts the clears that have arrived, although a dead peer delays the round's end.
_EARLY_ADOPTION_SECONDS = 0.5
# Holds the `PeerGroup` in which a peer last answered this server.
MET_PEERS_FILE = "has_met_peers"
# Holds the addresses of the peers' names. Every version has this file once it has run with `--peers`.
ADDRESSES_FILE = "peers.json"


@dataclass(frozen=True, slots=True)
class PeerSettings:
    """The values of `--peers` and `--secret`."""

    names: Sequence[str]
    secret: PeerSecret

    @property
    def group(self) -> PeerGroup:
        return PeerGroup(secret_id=self.secret.identifier(), names=frozenset(self.names))


class Discovery:
    """Asks every peer for its cards at intervals, and answers the same request from the peers.

    Attributes:
        names: The peers' names and addresses.
        peers: The other servers, as of the latest round of requests.
        updated: Set after each round.
        clears: This server's clears, or None until the dataplane has answered.
        has_asked: True once the server has the clears of the peers that answer promptly.
        unlisted: The servers that use this server's cards, but are not its peers.
        listeners: The sockets at which this server answers. The caller must open and close them.

    Raises:
        ServerError: The peers would refuse the addresses of `cards`.
    """

    def __init__(self, settings: PeerSettings, cards: Sequence[Card], state_dir: Path) -> None:
        self.names = PeerNames(settings.names, state_dir / ADDRESSES_FILE)
        self.peers: Sequence[Peer] = ()
        self.clears: ClearTable | None = None
        self.updated = asyncio.Event()
        self.has_asked = False
        self.unlisted = UnlistedCallers()
        self.listeners = Listeners(inquiry_handler(settings.secret, self._describe))
        self._met_peers = state_dir / MET_PEERS_FILE
        self._unsaved_group: PeerGroup | None = settings.group
        self._secret = settings.secret
        self._cards = cards
        self._instance = secrets.token_hex(16)
        self._addresses = _interface_addresses()
        self._asked: set[str] = set()
        self._digests = Digests()
        self._own_health = HealthReport({}, time.monotonic())
        self._peer_health: dict[str, HealthReport] = {}
        try:
            self._answer_at(_OWN_NAME_ADDRESS)
        except ValidationError as error:
            raise ServerError(
                f"the peers would refuse this server's cards ({describe_error(error)}); pass fewer or other "
                "values of --card-address"
            ) from None

    async def run(self, gateway: Gateway) -> None:
        """Follow the peers until cancelled."""
        await until_first(self.names.run(), self._poll(gateway))

    def report_health(self, cards: Mapping[str, CardReport]) -> None:
        """Give the peers this new observation of the server's cards, by serial, when they next ask."""
        self._own_health = HealthReport(cards, time.monotonic())

    def card_health(self) -> dict[str, PeerCardHealth]:
        """Return the state of each of the peers' cards according to its owner, by serial."""
        now = time.monotonic()
        return {
            card.serial: judge_card(peer, card.serial, self._peer_health[peer.address], now)
            for peer in self.peers
            for card in peer.cards
        }

    def peers_behind(self, name: str, clear: Clear) -> dict[str, bool]:
        """Return the peers that have confirmed neither `clear` of the namespace `name` nor a later clear.

        Returns:
            For each such address, and each name that has never resolved, whether a confirmation may follow.
        """
        behind = {host: host not in self.names.errors for host in self.names.unresolved}
        behind |= dict.fromkeys(self.names.members.keys() - self._asked, True)
        for peer in self.peers:
            if peer.answer is None or clear.replaces(peer.answer.clear_of(name)):
                ignores_clear = is_tenant(name) and peer.answer and peer.answer.tenant_clears_digest is None
                behind[peer.address] = peer.failure is None and not ignores_clear
        return behind

    async def merge_clears(self, gateway: Gateway, offered: dict[str, Clear]) -> ClearTable:
        """Pass the peers' clears to the dataplane, and return the clears in effect, with the clients' latest.

        Raises:
            DataplaneError: The dataplane does not answer.
        """
        self.clears = await gateway.client.merge_clears(offered)
        self._digests = Digests.of(self.clears)
        return self.clears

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
                self.updated.set()
                # Ask a new address at once, because the peer there may have a clear that this server lacks.
                await take_event(self.names.changed, POLL_SECONDS)

    async def _ask_peers(self, gateway: Gateway) -> None:
        known = (await self.merge_clears(gateway, {})).clears
        digests = self._digests
        self._addresses = _interface_addresses()
        members = self.names.members
        await self.listeners.follow(members)
        addresses = dict.fromkeys([*members, *(peer.address for peer in self.peers)])
        requests = {address: asyncio.create_task(self._ask(address, known, digests)) for address in addresses}
        try:
            if requests:
                await asyncio.wait(requests.values(), timeout=_EARLY_ADOPTION_SECONDS)
            arrived = {address: task.result() for address, task in requests.items() if task.done()}
            if len(arrived) < len(requests):
                await self._adopt(gateway, arrived, await gateway.client.get_status())
            outcomes = self._without_self({address: await task for address, task in requests.items()})
        finally:
            await cancel_and_wait(*requests.values())
        status = await gateway.client.get_status()
        # Adopt a peer's clears before its cards. Otherwise, the gateway could read the peer's cleared blocks.
        selection = await self._adopt(gateway, outcomes, status)
        peers = update_peers(
            self.peers,
            outcomes,
            members=members,
            own_serials=[card.serial for card in self._cards],
            connections=status.cards,
            refused_clears=selection.refused,
        )
        _log_changes(self.peers, peers)
        self.peers = peers
        self._peer_health = {peer.address: self._peer_health[peer.address] for peer in peers if peer.answer}
        self._asked = set(addresses)
        if self._unsaved_group is not None and any(peer.answer for peer in peers):
            with suppress(OSError):  # The next round tries again.
                write_atomically(self._met_peers, self._unsaved_group.model_dump_json(), 0o600)
                self._unsaved_group = None

    async def _adopt(
        self, gateway: Gateway, outcomes: Mapping[str, Answer | Failure], status: GetStatusResponse
    ) -> Selection:
        selection = select_clears(
            self.clears.clears if self.clears else {},
            {address: outcome for address, outcome in outcomes.items() if isinstance(outcome, Answer)},
            in_use=[*(namespace.name for namespace in status.namespace_states), *status.tenant_generations],
            now=time.time(),
        )
        await self.merge_clears(gateway, selection.adopted)
        self.has_asked = True
        return selection

    async def _ask(self, address: str, known: Mapping[str, Clear], digests: Digests) -> Answer | Failure:
        """Ask one server. An answer omits clears that equal `known`, so the result then has `known`."""
        inquiry = Inquiry(
            nonce=secrets.token_hex(16),
            address=address,
            instance=self._instance,
            host=socket.gethostname(),
            clears_digest=digests.namespaces,
            tenant_clears_digest=digests.tenants,
        )
        outcome = await ask(inquiry, self._secret)
        if isinstance(outcome, Failure):
            return outcome
        # The health takes effect at once, because a dead peer delays the round's end.
        observed_at = time.monotonic() - outcome.health_age_seconds
        self._peer_health[address] = HealthReport(outcome.health, observed_at)
        return with_omitted_clears(outcome, known, digests)

    def _without_self(self, outcomes: Mapping[str, Answer | Failure]) -> dict[str, Answer | Failure]:
        # With --card-address, this server does not answer at its other addresses.
        own_addresses = {_OWN_NAME_ADDRESS, *self._addresses} - {peer.address for peer in self.peers}

        def is_self(address: str, outcome: Answer | Failure) -> bool:
            if isinstance(outcome, Answer):
                return outcome.instance == self._instance
            return address in own_addresses

        return {address: outcome for address, outcome in outcomes.items() if not is_self(address, outcome)}

    def _describe(self, inquiry: Inquiry, caller: str) -> Answer | None:
        if self.clears is None:
            return None
        instances = (peer.answer.instance for peer in self.peers if peer.answer)
        now = time.monotonic()
        self.unlisted.record(caller, inquiry, {self._instance, *instances, *self.names.members}, now)
        changes: dict[str, object] = {"lists_caller": caller not in self.unlisted.hosts(now)}
        changes |= clears_for(inquiry, self.clears, self._digests)
        return self._answer_at(inquiry.address).model_copy(update=changes)

    def _answer_at(self, address: str) -> Answer:
        """Return the answer, without clears, for a caller that reaches this server at `address`."""
        cards = (
            PeerCard(serial=card.serial, nqn=card.spec.nqn, paths=frozenset(card.addresses_at(address)))
            for card in self._cards
        )
        return Answer(
            release=package_version(),
            instance=self._instance,
            host=socket.gethostname(),
            addresses=self._addresses,
            cards=tuple(cards),
            health=dict(self._own_health.cards or {}),
            health_age_seconds=time.monotonic() - self._own_health.observed_at,
            clears_digest=self._digests.namespaces,
            tenant_clears_digest=self._digests.tenants,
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
