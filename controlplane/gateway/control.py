"""The gateway's control loop: pushes the plans of a source of cards to the dataplane, and writes the status.

`akv-control` runs the loop for a pod, and `akv serve` runs it in its own process.
"""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path

from akv.v1 import dataplane_pb2
from controlplane.base.backoff import Backoff
from controlplane.base.logging import get_logger
from controlplane.base.probes import Watchdog
from controlplane.base.tasks import until_first
from controlplane.gateway.card_names import CardResolver
from controlplane.gateway.config.checks import CONTROL_CHECKS, check_machine, check_validity
from controlplane.gateway.config.reload import ConfigSource
from controlplane.gateway.config.schema import ConfigError, GatewayConfig, StorageDevice
from controlplane.gateway.dataplane import CALL_SECONDS, DataplaneClient, DataplaneError
from controlplane.gateway.metrics import ClusterStatus, GatewayStatus
from controlplane.gateway.pusher import PlanPusher
from controlplane.gateway.saved_plan import SavedPlan
from controlplane.gateway.state import StateDir
from controlplane.gateway.status import IDLE_SECONDS, StatusWriter
from controlplane.model.cards import RegistryEntry
from controlplane.model.nvme import CardPath
from controlplane.model.plan import GatewayPlan, fixed_plan

log = get_logger("gateway")

# Time to wait at startup for the dataplane's current plan.
ADOPT_SECONDS = 2.0
# The liveness probe fails if a periodic task exceeds its longest expected cycle by this many seconds.
STALL_SECONDS = 30.0


class CardSource(ABC):
    """Tells a control loop which cards the gateway uses."""

    def __init__(self, loop: ControlLoop) -> None:
        self._loop = loop

    @abstractmethod
    async def run(self, served: GatewayPlan | None) -> None:
        """Pass each new plan to the loop's resolver, until cancelled.

        Args:
            served: The plan that the dataplane served when the loop started, if any.
        """

    def reload(self, config: GatewayConfig) -> None:  # noqa: B027 - optional
        """Apply reloaded settings or credentials. The loop still has the previous settings."""

    def on_status(self, status: dataplane_pb2.GetStatusResponse) -> None:  # noqa: B027 - optional
        """Receive each status that the dataplane returns."""

    def cluster_status(self) -> ClusterStatus | None:
        """Return the state of the connection to the cluster, or None if the cards come from no cluster."""
        return None


SourceFactory = Callable[["ControlLoop"], CardSource]


class ControlLoop:
    """The control loop of one gateway.

    Args:
        settings: The gateway's configuration, which the loop keeps up to date.
        state: The locked `state_dir`.
        dataplane: The client that pushes plans and polls the status. The caller must close it.
        new_source: Creates the source of the cards.

    Attributes:
        plan: The latest plan, with resolved addresses.
        resolver: Receives the source's plans, whose cards may have host names.
        watchdog: Tells whether one of the loop's periodic tasks has stalled.

    Raises:
        StateError: The source cannot read its files in `state_dir`.
    """

    def __init__(
        self, settings: ConfigSource, state: StateDir, dataplane: DataplaneClient, new_source: SourceFactory
    ) -> None:
        config = settings.config
        self.settings = settings
        self.state = state
        self.dataplane = dataplane
        self.plan: GatewayPlan | None = None
        self.status = StatusWriter(Path(config.status_file), dataplane, self.build_status, self._on_status)
        self.pusher = PlanPusher(dataplane, Backoff(0.1, 5.0), config.accept_cluster_uuid, self.status.touch)
        self.resolver = CardResolver(self._publish)
        self.saved_plan = SavedPlan(Path(config.state_dir))
        self.watchdog = Watchdog()
        self._started = time.time()
        self._source = new_source(self)

    @property
    def config(self) -> GatewayConfig:
        return self.settings.config

    async def run(self) -> None:
        """Run until cancelled."""
        await until_first(
            self._source.run(await self._served_plan()),
            self.resolver.run(),
            self.pusher.run(),
            self.status.run(),
            self.saved_plan.run(),
            self.settings.watch(self._reload),
        )

    async def _served_plan(self) -> GatewayPlan | None:
        try:
            return (await self.dataplane.get_plan(ADOPT_SECONDS)).plan
        except DataplaneError as error:
            log.info("Dataplane not ready yet", error=str(error))
            return None

    async def _reload(self, config: GatewayConfig) -> None:
        if problems := check_machine(config, (*CONTROL_CHECKS, check_validity)):
            raise ConfigError(self.settings.path.name, problems)
        self._source.reload(config)
        self.status.touch()

    def _publish(self, plan: GatewayPlan) -> None:
        self.plan = plan
        self.pusher.set_plan(plan)
        self.saved_plan.save(plan)
        self.status.touch()

    def _on_status(self, response: dataplane_pb2.GetStatusResponse | DataplaneError) -> None:
        self.watchdog.feed("status writer", IDLE_SECONDS + CALL_SECONDS + STALL_SECONDS)
        self.pusher.on_status(response)
        if not isinstance(response, DataplaneError):
            self.resolver.set_connected(card.serial for card in response.cards if card.state == "live")
            self._source.on_status(response)

    def build_status(self, dataplane: dataplane_pb2.GetStatusResponse | None) -> GatewayStatus:
        """Combine the loop's state with the dataplane's status, which is None if it did not answer."""
        return GatewayStatus(
            plan=self.plan,
            cluster=self._source.cluster_status(),
            plan_in_sync=self.pusher.in_sync,
            dataplane=dataplane,
            reload_failed=self.settings.reload_failed,
            started=self._started,
            written=time.time(),
        )


class FixedCards(CardSource):
    """The cards in the setting `storage_devices`."""

    async def run(self, served: GatewayPlan | None) -> None:
        self._loop.resolver.remember(served or self._loop.saved_plan.load())
        self._use(self._loop.config)
        await asyncio.Future()

    def reload(self, config: GatewayConfig) -> None:
        if config.storage_devices != self._loop.config.storage_devices:
            self._use(config)

    def _use(self, config: GatewayConfig) -> None:
        plan = plan_for_devices(config.storage_devices or (), config.num_dbs)
        log.info("Using a fixed list of cards", cards=len(plan.cards), fingerprint=plan.fingerprint)
        self._loop.resolver.set_plan(plan)


def plan_for_devices(devices: Sequence[StorageDevice], num_dbs: int) -> GatewayPlan:
    """Build the plan for `storage_devices`, in which entries with one serial are the paths of one card."""
    nqns = {device.serial: device.nqn for device in devices}
    cards = []
    for number, (serial, nqn) in enumerate(nqns.items()):
        paths = (
            CardPath(d.transport, d.traddr, d.trsvcid, d.insecure_skip_verify)
            for d in devices
            if d.serial == serial
        )
        cards.append((RegistryEntry(serial, nqn, "", number), tuple(dict.fromkeys(paths))))
    return fixed_plan(cards, num_dbs)
