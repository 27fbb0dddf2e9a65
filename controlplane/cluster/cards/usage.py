"""Read used capacity, eviction age and wear from the cards. These values change too often for etcd."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict

from akv.v1 import cluster_pb2 as pb
from controlplane.base.backoff import Deadline
from controlplane.base.identify import CardIdentifier, IdentifyError, SubsystemIdentity
from controlplane.base.nvme import CardPath
from controlplane.base.request_errors import Unavailable
from controlplane.cluster.cards.wear import WearMonitor
from controlplane.cluster.etcd.connection import EtcdConnection, require_cluster
from controlplane.cluster.membership.local import LocalMember
from controlplane.model.cards import CardRecord
from controlplane.store.errors import StoreError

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

    async def _read_card(self, card: CardRecord) -> pb.CardUsage:
        return await read_usage(self._identifier, self._wear, card.xdp_serial, card.nqn, card.paths)


async def read_usage(
    identifier: CardIdentifier, wear: WearMonitor, serial: str, nqn: str, paths: Sequence[CardPath]
) -> pb.CardUsage:
    """Read a card's used capacity, eviction age and wear with NVMe Identify.

    Reads of one card must not overlap, because counters that arrive out of order look like a restart.

    Args:
        identifier: Sends the commands, each with its own timeout.
        wear: Records the card's write counters.
        serial: The expected serial. A response with another serial is an error.
        nqn: The NQN of the card's subsystem.
        paths: The card's paths, which are queried concurrently. The first valid response in list order is
            used.

    Returns:
        The usage. A failure is not raised, but reported in its `error` field.
    """
    try:
        found = await identify_card(identifier, serial, nqn, paths)
    except IdentifyError as error:
        return pb.CardUsage(xdp_serial=serial, error=str(error))
    return pb.CardUsage(
        xdp_serial=serial,
        capacity_bytes=found.capacity_bytes,
        used_bytes=found.used_bytes,
        eviction=pb.CardEviction(**asdict(found.eviction)) if found.eviction else None,
        wear=wear.record(found, time.time()),
    )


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


async def identify_card(
    identifier: CardIdentifier, serial: str, nqn: str, paths: Sequence[CardPath]
) -> SubsystemIdentity:
    """Send NVMe Identify on every path, and return the first response in path order that has `serial`.

    Raises:
        IdentifyError: No path returned that serial. The message is the error of the first path.
    """
    errors = {}

    async def identify(path: CardPath) -> SubsystemIdentity | None:
        try:
            found = await identifier.identify(path, nqn)
        except IdentifyError as error:
            errors[path] = str(error)
            return None
        if found.serial != serial:
            errors[path] = f"card {found.serial} answers at its address"
            return None
        return found

    # Query all paths concurrently, so that the timeouts of unreachable paths do not add up.
    found = next(filter(None, await asyncio.gather(*map(identify, paths))), None)
    if found is None:
        raise IdentifyError(errors[paths[0]] if paths else "the card has no address")
    return found
