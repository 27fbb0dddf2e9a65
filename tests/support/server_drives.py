"""The drives of `akv serve`, without the rest of the server."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing
from pathlib import Path

from controlplane.base.tasks import cancel_and_wait
from controlplane.model.nvme import CardPath
from controlplane.server.card import Card, CardHost
from controlplane.server.drives.access import LocalDrives, OpenDrives, Request
from controlplane.server.drives.plan import CardSpec
from tests.support.akv_command import START_TIMEOUT

POLL_SECONDS = 0.1


def drive_file(path: Path) -> Path:
    """Create an empty file unless the path exists, because `akv serve` refuses a missing drive."""
    path.touch(0o600)
    return path


def find_drives(card: CardSpec) -> OpenDrives:
    """Return the drives that the card would get at its start. The descriptors are closed."""
    access = LocalDrives(card, [card])
    with closing(asyncio.run(access(Request.OPEN))) as drives:
        asyncio.run(access(Request.CLOSE))
        return drives


def found_paths(card: CardSpec) -> list[Path]:
    return list(map(Path, find_drives(card).ids))


@asynccontextmanager
async def supervised(
    spec: CardSpec, cards: Sequence[CardSpec], directory: Path, *options: str
) -> AsyncIterator[Card]:
    """Keep a real card running, with its record in `directory`."""
    address = CardPath("tcp", "127.0.0.1", "0")
    card = Card(spec, LocalDrives(spec, cards), [address], options, CardHost(directory))
    task = asyncio.create_task(card.keep_running())
    try:
        yield card
    finally:
        await cancel_and_wait(task)


async def wait_outcome(card: Card) -> str:
    """Wait until a card serves. Returns the drives' file names and the outcome, such as "abc kept"."""
    async with asyncio.timeout(START_TIMEOUT):
        while (stats := await card.stats()) is None:  # noqa: ASYNC110 - other processes signal no event
            await asyncio.sleep(POLL_SECONDS)
    names = "".join(sorted(Path(drive["path"]).name for drive in stats["drives"]))
    return f"{names} {'empty' if 'started_empty' in stats else 'kept'}"


def start_cards(cards: Sequence[CardSpec], directory: Path) -> list[str]:
    """Start and stop the cards, as if their wait for late drives had ended. Returns each `wait_outcome`."""

    async def start(spec: CardSpec) -> str:
        async with supervised(spec, cards, directory / "cards", "--drive-wait-s=0") as card:
            return await wait_outcome(card)

    return [asyncio.run(start(spec)) for spec in cards]
