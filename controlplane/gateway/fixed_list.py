"""Plans for the cards of `storage_devices`, whose host names are resolved here."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence

from controlplane.base.addresses import AddressError, canonical_address
from controlplane.base.config.gateway import StorageDevice
from controlplane.base.logging import get_logger
from controlplane.base.nvme import CardPath
from controlplane.base.tasks import take_event
from controlplane.model.cards import RegistryEntry
from controlplane.model.plan import GatewayPlan, fixed_plan

RESOLVE_INTERVAL_SECONDS = 5.0
# Long enough for the resolver to fall back to its third name server.
RESOLVE_SECONDS = 15.0
MAX_PATHS = 16

log = get_logger("gateway")


class FixedList:
    """Publishes a plan whenever the list or an address changes.

    A card keeps its addresses while its name does not resolve, so a DNS outage removes no card.

    Args:
        devices: The cards, with one entry per path.
        num_dbs: Partitions of a card's key space.
        previous: The plan from before a restart, which supplies addresses until the names resolve.
        publish: Receives each new plan.
    """

    def __init__(
        self,
        devices: Sequence[StorageDevice],
        num_dbs: int,
        previous: GatewayPlan | None,
        publish: Callable[[GatewayPlan], None],
    ) -> None:
        self._num_dbs = num_dbs
        self._publish = publish
        self._plan: GatewayPlan | None = None
        cards = previous.cards if previous else ()
        self._last_paths = {card.serial: card.paths for card in cards}
        self._addresses: dict[str, list[str]] = {}
        self._unresolved: set[str] = set()
        self._changed = asyncio.Event()
        self.set_devices(devices)

    def set_devices(self, devices: Sequence[StorageDevice]) -> None:
        self._devices = devices
        self._update()
        self._changed.set()

    async def run(self) -> None:
        """Resolve the host names periodically, until cancelled."""
        while True:
            await take_event(self._changed, RESOLVE_INTERVAL_SECONDS)
            await asyncio.gather(*(self._resolve(device) for device in self._devices if _has_name(device)))

    async def _resolve(self, device: StorageDevice) -> None:
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(RESOLVE_SECONDS):
                answers = await loop.getaddrinfo(device.traddr, None, type=socket.SOCK_STREAM)
        except OSError as error:
            if device.traddr not in self._unresolved:
                self._unresolved.add(device.traddr)
                reason = error.strerror or "timed out"
                log.warning("Card name not resolved", serial=device.serial, name=device.traddr, error=reason)
            return
        self._unresolved.discard(device.traddr)
        # Sorted, because name servers rotate their answers.
        self._addresses[device.traddr] = sorted({str(answer[4][0]) for answer in answers})
        self._update()

    def _update(self) -> None:
        nqns = {device.serial: device.nqn for device in self._devices}
        self._last_paths = {serial: self._paths(serial) for serial in nqns}
        cards = [
            (RegistryEntry(serial, nqn, "", number), self._last_paths[serial])
            for number, (serial, nqn) in enumerate(nqns.items())
        ]
        plan = fixed_plan(cards, self._num_dbs)
        if plan != self._plan:
            self._plan = plan
            log.info("Using a fixed list of cards", cards=len(cards), fingerprint=plan.fingerprint)
            self._publish(plan)

    def _paths(self, serial: str) -> tuple[CardPath, ...]:
        paths = dict.fromkeys(
            CardPath(device.transport, address, device.trsvcid)
            for device in self._devices
            if device.serial == serial
            for address in self._addresses_of(device)
        )
        return tuple(paths)[:MAX_PATHS]

    def _addresses_of(self, device: StorageDevice) -> list[str]:
        if not _has_name(device):
            return [device.traddr]
        last = self._last_paths.get(device.serial, ())
        return self._addresses.get(device.traddr) or [
            path.traddr for path in last if path.transport == device.transport
        ]


def _has_name(device: StorageDevice) -> bool:
    try:
        canonical_address(device.traddr)
    except AddressError:
        return True
    return False
