"""The chart's upgrade check against probes on loopback."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from controlplane.apps.upgrade_check import find_blockers
from tests.support.addresses import LoopbackNet
from tests.support.blackhole import black_hole


@pytest.fixture
async def probes() -> AsyncIterator[str]:
    """`/STATUS` responds with that status, and `/STATUS/LATER` does so only the first time."""
    asked: set[str] = set()

    async def respond(request: web.BaseRequest) -> web.Response:
        statuses = request.path.split("/")[1:]
        status = statuses[-1] if request.path in asked else statuses[0]
        asked.add(request.path)
        return web.Response(status=int(status))

    async with RawTestServer(respond) as server:
        yield f"http://{server.host}:{server.port}"


@pytest.mark.parametrize(
    ("statuses", "blockers"),
    [
        ([200, 200, 200], 0),
        ([503, 200, 200], 1),
        ([200, 503, 200], 1),
        ([503, 200, 503, 200, 200], 2),
        ([200, 200, 503], 0),
        ([200, 200, 200, 503, 503], 0),
        ([503, 503, 503], 0),
    ],
)
async def test_only_pods_below_a_working_one_block(probes: str, statuses: list[int], blockers: int) -> None:
    urls = [f"{probes}/{status}" for status in statuses]
    assert await find_blockers(urls, seconds=0) == [f"{probes}/503"] * blockers


async def test_silent_and_stopped_pods_block(probes: str, loopback_net: LoopbackNet) -> None:
    with black_hole(loopback_net.host(1)) as silent:
        down = [f"http://{silent}", f"http://{loopback_net.host(2)}:9559"]
        assert await find_blockers([*down, f"{probes}/200"], seconds=0) == down


async def test_a_pod_gets_time_to_become_ready(probes: str) -> None:
    assert await find_blockers([f"{probes}/503/200", f"{probes}/200"]) == []
