"""`start_clean`: erases each card before its first use by this process."""

from __future__ import annotations

import asyncio
import time
from collections import Counter

from controlplane.base.backoff import Backoff
from controlplane.base.logging import get_logger
from dataplane._native import Dataplane

POLL_SECONDS = 1.0
PROGRESS_SECONDS = 10.0

log = get_logger("dataplane")


async def erase_cards(dataplane: Dataplane, serials: set[str]) -> None:
    """Erase cards as they connect, until cancelled. The dataplane uses a card only after it is erased.

    Only `serials`, the cards configured at startup, are erased. A card that a later plan adds may be shared
    with other gateways, so that card is neither erased nor used.
    """
    backoff = Backoff(POLL_SECONDS, 30.0)
    deleted: Counter[str] = Counter()
    skipped: set[str] = set()
    while True:
        cards = await asyncio.to_thread(dataplane.status)
        pending = {card.serial for card in cards if card.needs_erase and card.state == "live"}
        for serial in pending - serials - skipped:
            skipped.add(serial)
            log.warning("Card unused until the dataplane restarts", serial=serial, reason="start_clean")
        if all([await _erase(dataplane, serial, deleted) for serial in pending & serials]):
            backoff.reset()
        await asyncio.sleep(backoff.next())


async def _erase(dataplane: Dataplane, serial: str, deleted: Counter[str]) -> bool:
    """Delete all keys of a card. Return True once the card is empty, or False after a failure."""
    next_report = time.monotonic()
    try:
        while count := await asyncio.to_thread(dataplane.erase_some, serial):
            deleted[serial] += count
            if time.monotonic() >= next_report:
                next_report = time.monotonic() + PROGRESS_SECONDS
                log.info("Erasing card", serial=serial, keys=deleted[serial])
    except RuntimeError as error:
        log.warning("Card not erased yet", serial=serial, error=str(error))
        return False
    log.info("Card erased", serial=serial, keys=deleted[serial])
    return True
