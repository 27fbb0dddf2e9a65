"""Reads a card's used capacity, eviction age and wear with NVMe Identify."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import asdict

from akv.v1 import cluster_pb2 as pb
from controlplane.health.identify import CardIdentifier, IdentifyError, SubsystemIdentity
from controlplane.health.wear import WearMonitor
from controlplane.model.nvme import CardPath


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
        full=found.full,
        eviction=pb.CardEviction(**asdict(found.eviction)) if found.eviction else None,
        wear=wear.record(found, time.time()),
        age=found.age.message() if found.age else None,
    )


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
