"""The alarms of a real card and gateway, whose reports are collected only when the test says so."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

from controlplane.base.tasks import cancel_and_wait
from controlplane.cluster.gateway.source import EtcdCards
from controlplane.gateway.server_paths import ServerPaths
from controlplane.server.account import prepare_directories, prepare_state
from controlplane.server.components import Server, ServerOptions
from controlplane.server.drives.access import LocalDrives
from controlplane.server.drives.listing import MIN_CAPACITY, choose_cards
from controlplane.server.health.alarms import list_alarms
from controlplane.server.health.observer import observe
from controlplane.server.modes import Standalone
from tests.support.akv_command import START_TIMEOUT

POLL_SECONDS = 0.1


async def test_a_card_that_starts_after_the_gateway_leaves_no_alarm(short_path: Path) -> None:
    paths = ServerPaths.inside(short_path)
    prepare_state(paths, None)
    prepare_directories(paths, None)
    [spec] = await asyncio.to_thread(choose_cards, [], MIN_CAPACITY, paths.state)
    options = ServerOptions(paths, os.getegid(), Standalone(paths), EtcdCards)
    server = Server({spec: LocalDrives(spec, [spec])}, options)
    await server.configure({})
    [card] = server.cards
    gateway = server.gateway
    assert gateway is not None
    tasks = [asyncio.create_task(part.keep_running()) for part in gateway.parts]
    try:
        async with asyncio.timeout(START_TIMEOUT):
            while card.serial not in gateway.reports.summary(time.monotonic()).card_faults:
                await asyncio.sleep(POLL_SECONDS)
                await gateway.report()
            tasks.append(asyncio.create_task(card.keep_running()))
            while not (snapshot := await observe(server)).is_serving:  # noqa: ASYNC110 - other processes signal no event
                await asyncio.sleep(POLL_SECONDS)
        assert list_alarms(snapshot) == []
    finally:
        await cancel_and_wait(*tasks)
        await server.close()
