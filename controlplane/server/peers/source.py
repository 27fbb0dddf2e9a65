"""The server's own cards and its peers' cards as the gateway's source of cards."""

from __future__ import annotations

from controlplane.base.tasks import take_event
from controlplane.gateway.control import CardSource, ControlLoop, plan_for_devices
from controlplane.model.plan import GatewayPlan
from controlplane.server.peers.discovery import Discovery
from controlplane.server.peers.table import peer_devices


class PeerCards(CardSource):
    """The cards in `storage_devices`, which are the server's own, and those that `discovery` has found."""

    def __init__(self, discovery: Discovery, loop: ControlLoop) -> None:
        super().__init__(loop)
        self._discovery = discovery

    async def run(self, served: GatewayPlan | None) -> None:
        del served  # The peers name their cards by IP address, so an earlier plan adds nothing.
        while True:
            config = self._loop.config
            devices = [*(config.storage_devices or ()), *peer_devices(self._discovery.peers)]
            self._loop.resolver.set_plan(plan_for_devices(devices, config.num_dbs))
            await take_event(self._discovery.updated, None)
