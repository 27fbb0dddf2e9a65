"""Reads the cards' fill and eviction age on request. They change too often to be stored in etcd."""

from __future__ import annotations

import asyncio
from dataclasses import asdict

from akv.v1 import cluster_pb2 as pb

from controlplane.base.backoff import Deadline
from controlplane.base.identify import CardIdentifier, IdentifyError
from controlplane.base.nvme import CardPath
from controlplane.base.request_errors import Unavailable
from controlplane.cluster.etcd.connection import EtcdConnection, require_cluster
from controlplane.cluster.membership.local import LocalMember
from controlplane.model.cards import CardRecord
from controlplane.store.errors import StoreError

MAX_AGE_SECONDS = 10.0
READ_SECONDS = 3.0


class CardUsageReader:
    """Identifies every card at most once per MAX_AGE_SECONDS, however many callers there are."""

    def __init__(self, local: LocalMember, connection: EtcdConnection, identifier: CardIdentifier) -> None:
        self._local = local
        self._connection = connection
        self._identifier = identifier
        self._lock = asyncio.Lock()
        self._cached = pb.GetCardUsageResponse()
        self._fresh = Deadline(0)

    async def read(self) -> pb.GetCardUsageResponse:
        """Return the fill of the cards on enabled hosts. Raises RequestError if they cannot be listed."""
        membership = require_cluster(self._local.membership)
        async with self._lock:
            if self._fresh.expired:
                try:
                    snapshot = await self._connection.snapshot(membership, READ_SECONDS)
                except StoreError as error:
                    raise Unavailable(f"cannot read cards from etcd: {error}") from error
                cards = await asyncio.gather(*map(self._read_card, snapshot.enabled_cards))
                self._cached, self._fresh = pb.GetCardUsageResponse(cards=cards), Deadline(MAX_AGE_SECONDS)
            return self._cached

    async def _read_card(self, card: CardRecord) -> pb.CardUsage:
        # All paths at once, so that dead ones cost one timeout in total.
        readings = await asyncio.gather(
            *(read_usage(self._identifier, card.xdp_serial, card.nqn, path) for path in card.paths)
        )
        no_path = pb.CardUsage(xdp_serial=card.xdp_serial, error="the card has no address")
        return min(readings, key=lambda usage: bool(usage.error), default=no_path)


async def read_usage(identifier: CardIdentifier, serial: str, nqn: str, path: CardPath) -> pb.CardUsage:
    """Read a card's fill through one path. A failure is reported in the `error` field."""
    try:
        found = await identifier.identify(path, nqn)
    except IdentifyError as error:
        return pb.CardUsage(xdp_serial=serial, error=str(error))
    if found.serial != serial:
        return pb.CardUsage(xdp_serial=serial, error=f"card {found.serial} answers at its address")
    return pb.CardUsage(
        xdp_serial=serial,
        capacity_bytes=found.capacity_bytes,
        used_bytes=found.used_bytes,
        eviction=pb.CardEviction(**asdict(found.eviction)) if found.eviction else None,
    )
