"""When cards are asked: new and changed ones at once, silent ones with growing pauses, settled ones never."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from controlplane.base.card_identify import Identified, IdentifyError
from controlplane.base.nvme import CardPath
from controlplane.cluster.cards.serial_check import MAX_BACKOFF, SerialChecker
from controlplane.model.cards import CardRecord
from tests.support.manual_clock import ManualClock

ONE = CardPath("tcp", "127.0.0.1", "4420")
CARD = CardRecord("h1", "xdp0", "L0P0", "nqn.x", "", (ONE,))


class FakeIdentifier:
    """Answers by NQN; no serial: silence. Counts how often it is asked."""

    def __init__(self) -> None:
        self.serials = {"nqn.x": "L0P0"}
        self.calls = 0
        self.gate = asyncio.Event()
        self.gate.set()

    async def ask(self, path: CardPath, nqn: str) -> Identified:
        self.calls += 1
        await self.gate.wait()
        if not self.serials.get(nqn):
            raise IdentifyError("silence")
        return Identified(self.serials[nqn], nqn, False, ())


async def schedule(checker: SerialChecker, *cards: CardRecord) -> None:
    checker.schedule(cards)
    await checker.wait_pending(10.0)


async def test_a_card_that_gave_its_serial_is_not_asked_again_until_it_changes() -> None:
    cards, clock = FakeIdentifier(), ManualClock(100.0)
    checker = SerialChecker(cards, clock)
    for _ in range(5):
        await schedule(checker, CARD)
        clock.now += 1000
    assert cards.calls == 1
    assert checker.results(CARD)[ONE].serial == "L0P0"
    await schedule(checker, replace(CARD, device="xdp7"))
    assert cards.calls == 1, "a device name is no identity"
    await schedule(checker, replace(CARD, paths=(CardPath("tcp", "127.0.0.2", "4420"),)))
    assert cards.calls == 2
    await schedule(checker, replace(CARD, state="stopped"))
    assert checker.results(CARD) == {}
    await schedule(checker, CARD)
    assert cards.calls == 3, "who comes back may be another card"


async def test_silence_is_asked_about_with_growing_pauses_and_how_long_it_lasts_is_known() -> None:
    cards, clock = FakeIdentifier(), ManualClock(100.0)
    cards.serials = {}
    checker = SerialChecker(cards, clock)
    for _ in range(600):
        await schedule(checker, CARD)
        clock.now += 1.0
    assert 600 / MAX_BACKOFF <= cards.calls <= 600 / (MAX_BACKOFF / 2) + 8
    assert checker.pending_seconds(CARD) == 600.0
    assert checker.results(CARD)[ONE].error == "silence"


async def test_discovery_does_not_wait_for_a_card_and_no_inquiry_is_left_behind() -> None:
    cards = FakeIdentifier()
    cards.gate.clear()
    checker = SerialChecker(cards)
    checker.schedule([CARD])
    await checker.wait_pending(0.01)
    assert checker.results(CARD) == {}
    checker.schedule([CARD])
    await asyncio.sleep(0)
    assert cards.calls == 1, "one inquiry at a time"
    before = len(asyncio.all_tasks())
    await checker.close()
    assert len(asyncio.all_tasks()) == before - 1
