"""Read used capacity, eviction age and wear from the cards. These values change too often for etcd."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress

from akv.v1 import cluster_pb2 as pb
from controlplane.base.backoff import Deadline
from controlplane.base.request_errors import Unavailable
from controlplane.cluster.etcd.connection import EtcdConnection, require_cluster
from controlplane.cluster.membership.local import LocalMember
from controlplane.etcd.errors import StoreError
from controlplane.health.block_age import overdue_alarms
from controlplane.health.identify import CardIdentifier, IdentifyError
from controlplane.health.usage import identify_card, read_usage
from controlplane.health.wear import WearMonitor
from controlplane.model.alarms import Alarm
from controlplane.model.cards import CardRecord

MAX_AGE_SECONDS = 10.0
READ_SECONDS = 3.0


class CardUsageReader:
    """Reads the usage of all cards with NVMe Identify, and caches the result for MAX_AGE_SECONDS."""

    def __init__(
        self, local: LocalMember, connection: EtcdConnection, identifier: CardIdentifier, wear: WearMonitor
    ) -> None:
        self._local = local
        self._connection = connection
        self._identifier = identifier
        self._wear = wear
        self._lock = asyncio.Lock()
        self._cached = pb.GetCardUsageResponse()
        self._fresh = Deadline(0)

    async def read(self) -> pb.GetCardUsageResponse:
        """Return the usage of the cards on enabled hosts.

        Raises:
            RequestError: This host is not in a cluster, or cannot read the list of cards from etcd.
        """
        membership = require_cluster(self._local.membership)
        async with self._lock:
            if self._fresh.expired:
                try:
                    snapshot = await self._connection.snapshot(membership, READ_SECONDS)
                except StoreError as error:
                    raise Unavailable(f"cannot read cards from etcd: {error}") from error
                cards = await asyncio.gather(*map(self._read_card, snapshot.enabled_cards))
                self._cached = pb.GetCardUsageResponse(cards=cards)
                self._fresh = Deadline(MAX_AGE_SECONDS)
            return self._cached

    def alarms(self, serials: Collection[str]) -> Iterator[Alarm]:
        """Yield the alarms that follow from the readings of these cards so far. No card is asked."""
        yield from self._wear.alarms(serials, time.time())
        for card in self._cached.cards:
            if card.xdp_serial in serials and card.HasField("age"):
                yield from overdue_alarms(card.xdp_serial, card.age)

    async def _read_card(self, card: CardRecord) -> pb.CardUsage:
        return await read_usage(self._identifier, self._wear, card.xdp_serial, card.nqn, card.paths)


async def read_uptimes(identifier: CardIdentifier, cards: Iterable[CardRecord]) -> dict[str, float]:
    """Return uptimes in seconds by serial, omitting cards that are unreachable or report no uptime."""
    uptimes = {}

    async def read(card: CardRecord) -> None:
        with suppress(IdentifyError):
            found = await identify_card(identifier, card.xdp_serial, card.nqn, card.paths)
            if found.writes is not None and found.writes.uptime_seconds:
                uptimes[card.xdp_serial] = found.writes.uptime_seconds

    await asyncio.gather(*map(read, cards))
    return uptimes
