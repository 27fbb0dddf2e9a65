"""The supervision of a real card."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest

from akvcli.server import child
from akvcli.server.card import Card, CardHost
from akvcli.server.claim import MIN_CAPACITY, choose_cards
from akvcli.server.contents import read_label
from akvcli.server.drive_access import LocalDrives
from akvcli.server.drive_states import drive_states
from controlplane.base.nvme import CardPath
from controlplane.base.tasks import cancel_and_wait
from tests.support.akv_command import START_TIMEOUT
from tests.support.waiting import eventually


class ObservedCard(Card):
    has_answered = False

    async def is_live(self) -> bool:
        live = await super().is_live()
        self.has_answered |= live
        return live


@pytest.fixture
async def card(short_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ObservedCard]:
    monkeypatch.setattr(child, "HANG_SECONDS", 1)
    [spec] = await asyncio.to_thread(choose_cards, [], MIN_CAPACITY, short_path)
    address = CardPath("tcp", "127.0.0.1", "0")
    card = ObservedCard(spec, LocalDrives(spec), [address], [], CardHost(short_path, drive_wait=1), print)
    task = asyncio.create_task(card.keep_running())
    try:
        await eventually(lambda: card.has_answered, "the card answers", START_TIMEOUT)
        yield card
    finally:
        await cancel_and_wait(task)


async def test_hung_card_is_replaced(card: ObservedCard) -> None:
    processes = psutil.process_iter(["cmdline"])
    option = f"--file={card.spec.paths[0]}"
    [process] = (process for process in processes if option in (process.info["cmdline"] or ()))
    process.suspend()
    await eventually(lambda: not process.is_running(), "the hung card ends", START_TIMEOUT)
    card.has_answered = False
    await eventually(lambda: card.has_answered, "another card answers", START_TIMEOUT)
    assert card.last_failure == "stopped responding"


async def test_card_stops_when_its_drive_is_removed(card: ObservedCard) -> None:
    card.spec.paths[0].unlink()
    await eventually(lambda: "missing" in str(card.last_failure), "the drive is missed", START_TIMEOUT)
    assert not card.running
    assert not card.spec.paths[0].exists()


async def test_card_waits_for_a_drive_that_returns_under_another_name(short_path: Path) -> None:
    first, second, renamed = (short_path / name for name in ("first", "second", "renamed"))
    [spec] = await asyncio.to_thread(choose_cards, [first, second], MIN_CAPACITY, short_path)
    label = await read_label(first)
    hidden = second.rename(short_path / "hidden")
    host = CardHost(short_path, drive_wait=600)
    card = ObservedCard(
        spec, LocalDrives(spec, [renamed]), [CardPath("tcp", "127.0.0.1", "0")], [], host, print
    )
    task = asyncio.create_task(card.keep_running())
    try:
        await eventually(lambda: card.running, "the card waits", START_TIMEOUT)
        states = await drive_states(card, None)
        assert [state.name for state in states if state.failure] == [str(second)]
        hidden.rename(renamed)
        await eventually(lambda: card.has_answered, "the card answers", START_TIMEOUT)
        states = await drive_states(card, None)
        assert [state.name for state in states if state.bytes_written is not None] == [
            str(first),
            str(renamed),
        ]
        assert await read_label(first) == label
    finally:
        await cancel_and_wait(task)
