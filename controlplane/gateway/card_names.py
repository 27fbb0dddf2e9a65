"""Replaces the host names in a plan with IP addresses, so that the dataplane never waits for DNS."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import replace

from controlplane.base.addresses import is_ip_address
from controlplane.base.backoff import Deadline
from controlplane.base.logging import get_logger
from controlplane.base.resolver import ResolveError, resolve
from controlplane.base.tasks import take_event
from controlplane.model.nvme import CardPath
from controlplane.model.plan import GatewayPlan, PlannedCard, UnroutableReason

# The names of disconnected cards are resolved every RETRY_SECONDS, and all names every REFRESH_SECONDS.
RETRY_SECONDS = 1.0
REFRESH_SECONDS = 30.0
# The timeout is long enough for the resolver to fall back to its third name server.
RESOLVE_SECONDS = 15.0
MAX_PATHS = 16

log = get_logger("gateway")


class CardResolver:
    """Publishes a plan with resolved addresses whenever the input plan or a DNS answer changes.

    A card keeps its addresses while its name does not resolve, so a DNS outage removes no card. An outdated
    address is harmless, because the dataplane checks the NQN and the serial on every connection.
    """

    def __init__(self, publish: Callable[[GatewayPlan], None]) -> None:
        self._publish = publish
        self._named: GatewayPlan | None = None
        self._published: GatewayPlan | None = None
        self._last_paths: dict[str, tuple[CardPath, ...]] = {}
        self._addresses: dict[str, list[str]] = {}
        self._failing: set[str] = set()
        self._connected: frozenset[str] = frozenset()
        self._changed = asyncio.Event()

    def remember(self, plan: GatewayPlan | None) -> None:
        """Use the addresses in an earlier plan for cards whose names have not resolved yet."""
        self._last_paths = {card.serial: card.paths for card in (plan.cards if plan is not None else ())}

    def set_plan(self, plan: GatewayPlan) -> None:
        """Publish `plan` immediately with the addresses resolved so far, and have `run` resolve new names."""
        self._named = plan
        names = _names(plan.cards)
        self._addresses = {name: found for name, found in self._addresses.items() if name in names}
        self._failing &= names
        self._update()
        self._changed.set()

    def set_connected(self, serials: Iterable[str]) -> None:
        """Record the connected cards. Disconnected cards may have moved, so `run` resolves them often."""
        self._connected = frozenset(serials)

    async def run(self) -> None:
        """Resolve the names that are due, until cancelled."""
        refresh = Deadline(REFRESH_SECONDS)
        while True:
            await take_event(self._changed, RETRY_SECONDS)
            cards = self._named.cards if self._named is not None else ()
            due = _names(cards)
            if refresh.expired:
                refresh = Deadline(REFRESH_SECONDS)
            else:
                due -= self._addresses.keys()
                due |= _names(card for card in cards if card.serial not in self._connected)
            await asyncio.gather(*map(self._resolve, due))

    async def _resolve(self, name: str) -> None:
        try:
            addresses = await resolve(name, RESOLVE_SECONDS)
        except ResolveError as error:
            if name not in self._failing:
                self._failing.add(name)
                log.warning("Card name not resolved", name=name, error=str(error))
            return
        self._failing.discard(name)
        # Sort before comparing, because name servers rotate the order of their answers.
        if self._addresses.get(name) != sorted(addresses):
            self._addresses[name] = sorted(addresses)
            log.info("Card name resolved", name=name, addresses=self._addresses[name])
            self._update()

    def _update(self) -> None:
        assert self._named is not None, "set by set_plan()"
        plan = replace(self._named, cards=tuple(map(self._with_addresses, self._named.cards)))
        self.remember(plan)
        if plan != self._published:
            self._published = plan
            self._publish(plan)

    def _with_addresses(self, card: PlannedCard) -> PlannedCard:
        paths = dict.fromkeys(
            replace(path, traddr=address)
            for path in card.paths
            for address in self._addresses_of(card.serial, path)
        )
        reason = card.reason or (None if paths else UnroutableReason.ABSENT)
        return replace(card, paths=tuple(paths)[:MAX_PATHS], reason=reason)

    def _addresses_of(self, serial: str, path: CardPath) -> list[str]:
        if is_ip_address(path.traddr):
            return [path.traddr]
        last = self._last_paths.get(serial, ())
        return self._addresses.get(path.traddr) or [
            old.traddr for old in last if old.transport == path.transport
        ]


def _names(cards: Iterable[PlannedCard]) -> set[str]:
    return {path.traddr for card in cards for path in card.paths if not is_ip_address(path.traddr)}
