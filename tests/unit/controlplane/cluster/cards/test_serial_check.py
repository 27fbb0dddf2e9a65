"""Scheduling and caching of serial checks."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from controlplane.cluster.cards.serial_check import LIVENESS_SECONDS, MAX_BACKOFF, SerialChecker
from controlplane.health.identify import IdentifyError, SubsystemIdentity
from controlplane.model.card_check import NO_ANSWER, verify_serial
from controlplane.model.cards import CardRecord
from controlplane.model.nvme import CardPath
from tests.support.manual_clock import ManualClock

ONE = CardPath("tcp", "127.0.0.1", "4420")
CARD = CardRecord("h1", "xdp0", "L0P0", "nqn.x", "", (ONE,))


class FakeIdentifier:
    """Returns serials by NQN, fails for unknown NQNs, and counts calls."""

    def __init__(self) -> None:
        self.serials = {"nqn.x": "L0P0"}
        self.calls = 0
        self.gate = asyncio.Event()
        self.gate.set()

    async def identify(self, path: CardPath, nqn: str) -> SubsystemIdentity:
        self.calls += 1
        await self.gate.wait()
        if not self.serials.get(nqn):
            raise IdentifyError("timeout")
        return SubsystemIdentity(self.serials[nqn], nqn, False, ())


async def schedule(checker: SerialChecker, *cards: CardRecord) -> None:
    checker.schedule(cards)
    await checker.wait_pending(10.0)


async def test_verified_card_is_not_rechecked_at_once_unless_it_changes() -> None:
    cards, clock = FakeIdentifier(), ManualClock(100.0)
    checker = SerialChecker(cards, clock)
    for _ in range(5):
        await schedule(checker, CARD)
        clock.now += LIVENESS_SECONDS / 10
    assert cards.calls == 1
    assert checker.results(CARD)[ONE].serial == "L0P0"
    await schedule(checker, replace(CARD, device="xdp7"))
    assert cards.calls == 1, "renaming the device needs no check"
    await schedule(checker, replace(CARD, paths=(CardPath("tcp", "127.0.0.2", "4420"),)))
    assert cards.calls == 2
    await schedule(checker, replace(CARD, state="stopped"))
    assert checker.results(CARD) == {}
    await schedule(checker, CARD)
    assert cards.calls == 3, "a restarted card may be a different one"


async def test_verified_card_keeps_its_identity_and_paths_while_it_does_not_answer() -> None:
    cards, clock = FakeIdentifier(), ManualClock(100.0)
    checker = SerialChecker(cards, clock)
    for serial, state in (("L0P0", "checked"), ("", "unchecked"), ("OTHER", "checked"), ("L0P0", "checked")):
        cards.serials["nqn.x"] = serial
        await schedule(checker, CARD)
        verdict = verify_serial(CARD, checker.results(CARD))
        assert (verdict.check.state, verdict.usable) == (state, CARD.paths)
        assert verdict.check.text.startswith(NO_ANSWER) == (state == "unchecked")
        clock.now += LIVENESS_SECONDS


async def test_unresponsive_card_is_retried_with_backoff() -> None:
    cards, clock = FakeIdentifier(), ManualClock(100.0)
    cards.serials = {}
    checker = SerialChecker(cards, clock)
    for _ in range(600):
        await schedule(checker, CARD)
        clock.now += 1.0
    assert 600 / MAX_BACKOFF <= cards.calls <= 600 / (MAX_BACKOFF / 2) + 8
    assert checker.pending_seconds(CARD) == 600.0
    assert checker.results(CARD)[ONE].error == "timeout"


async def test_checks_run_in_the_background_and_are_cancelled_on_close() -> None:
    cards = FakeIdentifier()
    cards.gate.clear()
    checker = SerialChecker(cards)
    checker.schedule([CARD])
    await checker.wait_pending(0.01)
    assert checker.results(CARD) == {}
    checker.schedule([CARD])
    await asyncio.sleep(0)
    assert cards.calls == 1, "one check per card at a time"
    before = len(asyncio.all_tasks())
    await checker.close()
    assert len(asyncio.all_tasks()) == before - 1
