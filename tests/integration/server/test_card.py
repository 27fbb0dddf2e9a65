"""The supervision of real cards, and what a change of drives costs them."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import psutil
import pytest

from controlplane.server import child
from controlplane.server.card import CardHost
from controlplane.server.drives.access import DrivesChangedError, LocalDrives, Request
from controlplane.server.drives.listing import MIN_CAPACITY, choose_cards
from controlplane.server.drives.plan import CardSpec
from controlplane.server.drives.saved import DRIVES_FILE
from controlplane.server.errors import ServerError
from tests.support.akv_command import START_TIMEOUT
from tests.support.server_drives import POLL_SECONDS, drive_file, start_cards, supervised, wait_outcome
from tests.support.waiting import eventually


def choose(
    directory: Path, names: str, capacity: int | None = None, width: int | None = None
) -> list[CardSpec]:
    return choose_cards([drive_file(directory / name) for name in names], capacity, directory, width=width)


def start(directory: Path, names: str, capacity: int | None = None, width: int | None = None) -> list[str]:
    return start_cards(choose(directory, names, capacity, width), directory)


async def test_hung_card_is_replaced(short_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(child, "HANG_SECONDS", 1)
    [spec] = await asyncio.to_thread(choose, short_path, "a", MIN_CAPACITY)
    async with supervised(spec, [spec], short_path) as card:
        answers = []
        probe = card.is_live

        async def observed_probe() -> bool:
            answers.append(await probe())
            return answers[-1]

        monkeypatch.setattr(card, "is_live", observed_probe)
        await eventually(lambda: any(answers), "the card answers", START_TIMEOUT)
        processes = psutil.process_iter(["cmdline"])
        option = f"--file={short_path}/a"
        [process] = (process for process in processes if option in (process.info["cmdline"] or ()))
        process.suspend()
        await eventually(lambda: not process.is_running(), "the hung card ends", START_TIMEOUT)
        assert await wait_outcome(card) == "a kept"
        assert card.last_failure == "stopped responding"


async def test_card_waits_for_removed_drives_that_return_under_each_others_names(short_path: Path) -> None:
    [spec] = await asyncio.to_thread(choose, short_path, "ab", MIN_CAPACITY)
    host = CardHost(short_path)
    async with supervised(spec, [spec], short_path) as card, asyncio.timeout(START_TIMEOUT):

        async def wait_failed(expected: set[str]) -> None:
            while True:
                states = card.drive_states(
                    (await host.listing()).reading.card(card.serial), await card.stats()
                )
                if {Path(state.name).name for state in states if state.failed} == expected:
                    return
                await asyncio.sleep(POLL_SECONDS)

        await wait_outcome(card)
        first = (short_path / "a").rename(short_path / "first")
        second = (short_path / "b").rename(short_path / "second")
        await wait_failed({"a", "b"})
        assert not (short_path / "a").exists()
        first.rename(short_path / "b")
        await wait_failed({"b (former name)"})
        second.rename(short_path / "a")
        assert await wait_outcome(card) == "ab kept"


async def test_every_absent_drive_of_a_wide_card_is_reported(short_path: Path) -> None:
    [spec] = await asyncio.to_thread(choose, short_path, "abcdefghijklmnop", MIN_CAPACITY, 16)
    for drive in spec.drives:
        drive.path.unlink()
    async with supervised(spec, [spec], short_path) as card:
        async with asyncio.timeout(START_TIMEOUT):
            listed = None
            while listed is None or listed.drive_error is None:
                await asyncio.sleep(POLL_SECONDS)
                listed = (await CardHost(short_path).listing()).reading.card(card.serial)
        states = card.drive_states(listed, await card.stats())
        assert [state.failed for state in states] == [True] * 16


async def test_outage_does_not_bring_back_a_lost_drive_and_so_empty_the_card(short_path: Path) -> None:
    [spec] = await asyncio.to_thread(choose, short_path, "ab", MIN_CAPACITY)
    lost = (short_path / "b").rename(short_path / "lost")
    drives = LocalDrives(spec, [spec])
    (await drives(Request.OPEN)).close()
    lost.rename(short_path / "b")
    await drives(Request.FIND_RENAMED)
    with pytest.raises(DrivesChangedError):
        await drives(Request.FIND_ALL)
    await drives(Request.CLOSE)


def test_lost_returned_and_replaced_drives_empty_only_their_own_card(short_path: Path) -> None:
    cards = choose(short_path, "abcde", MIN_CAPACITY, width=4)
    assert start_cards(cards, short_path) == ["abc empty", "de empty"]
    lost = (short_path / "a").rename(short_path / "lost")
    assert start(short_path, "") == ["bc empty", "de kept"]
    assert start(short_path, "") == ["bc kept", "de kept"]
    lost.rename(short_path / "a")
    assert start(short_path, "edcba") == ["abc empty", "de kept"]
    assert start(short_path, "bcdex") == ["bcx empty", "de kept"]
    assert [card.serial for card in choose(short_path, "")] == [card.serial for card in cards]


def test_added_drives_and_growth_keep_the_cards_that_are_as_wide(short_path: Path) -> None:
    assert start(short_path, "ab", MIN_CAPACITY, width=2) == ["ab empty"]
    assert start(short_path, "cadb", 2 * MIN_CAPACITY) == ["ab kept", "cd empty"]
    (short_path / DRIVES_FILE).unlink()
    assert start(short_path, "acbd", width=2) == ["ab kept", "cd kept"]

    [merged] = choose(short_path, "", width=4)
    assert merged.capacity == 8 * MIN_CAPACITY
    assert start_cards([merged], short_path) == ["abcd empty"]
    host = CardHost(short_path / "cards")
    asyncio.run(host.forget_other_cards([merged.serial]))
    assert [card.serial for card in asyncio.run(host.listing()).reading.cards] == [merged.serial]


def test_erased_directory_is_formatted_unasked_and_found_again(short_path: Path) -> None:
    (short_path / "a").mkdir()
    start(short_path, "a", MIN_CAPACITY)
    shutil.rmtree(short_path / "a")
    (short_path / "a").mkdir()
    assert start(short_path, "") == ["akv.card empty"]
    assert start(short_path, "") == ["akv.card kept"]


async def test_drive_of_another_servers_running_card_is_refused(short_path: Path, tmp_path: Path) -> None:
    [spec] = await asyncio.to_thread(choose, short_path, "a", MIN_CAPACITY)
    async with supervised(spec, [spec], short_path) as card:
        await wait_outcome(card)
        assert await asyncio.to_thread(choose, short_path, "a") == [spec]
        with pytest.raises(ServerError, match="in use"):
            await asyncio.to_thread(choose_cards, [short_path / "a"], None, tmp_path)


@pytest.mark.parametrize("names", ["ab", ""], ids=["named", "remembered"])
def test_lower_capacity_empties_the_card_and_frees_the_space(short_path: Path, names: str) -> None:
    start(short_path, "ab", 2 * MIN_CAPACITY)
    choose(short_path, names, MIN_CAPACITY)
    assert start(short_path, names) == ["ab empty"]
    assert all((short_path / name).stat().st_size <= MIN_CAPACITY for name in "ab")
    assert start(short_path, names, MIN_CAPACITY) == ["ab kept"]
