"""The event log and serial check results in a real etcd."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from controlplane.base.request_errors import RequestError
from controlplane.cluster.etcd.connection import EtcdConnection
from controlplane.cluster.events import QUEUE_LENGTH, EventLog
from controlplane.etcd import kv
from controlplane.etcd.client import EtcdClient
from controlplane.etcd.cluster_records import read_checks, write_checks
from controlplane.etcd.events import append_events, read_events
from controlplane.model.card_check import CardCheck
from controlplane.model.events import EVENTS_KEPT, EventDetails
from tests.support.etcd import EtcdCluster


@pytest.fixture
async def client(etcd: EtcdCluster) -> AsyncIterator[EtcdClient]:
    async with EtcdClient(etcd.endpoints, call_seconds=5.0) as client:
        yield client


def card_event(text: str) -> EventDetails:
    return EventDetails("card", "L0P0", text, 5.0)


async def test_events_are_numbered_and_trimmed(client: EtcdClient) -> None:
    for start in range(0, EVENTS_KEPT + 40, 40):
        await append_events(client, "h1", [card_event(f"event {start + n}") for n in range(40)])
    events = await read_events(client)
    assert len(events) == EVENTS_KEPT
    numbers = [event.number for event in events]
    assert numbers == list(range(numbers[0], numbers[0] + EVENTS_KEPT))
    assert events[-1].details.text == f"event {numbers[-1] - 1}"
    assert (events[-1].host, events[-1].details.kind, events[-1].details.time) == ("h1", "card", 5.0)


async def test_concurrent_appends_lose_nothing(etcd: EtcdCluster) -> None:
    async def append(number: int) -> None:
        async with EtcdClient(etcd.endpoints, call_seconds=5.0) as own:
            for step in range(3):
                await append_events(own, f"h{number}", [card_event(f"{number}.{step}")])

    await asyncio.gather(*map(append, range(4)))
    async with EtcdClient(etcd.endpoints, call_seconds=5.0) as client:
        texts = [event.details.text for event in await read_events(client)]
    assert sorted(texts) == sorted(f"{number}.{step}" for number in range(4) for step in range(3))


async def test_invalid_event_is_skipped(client: EtcdClient) -> None:
    await append_events(client, "h1", [card_event("good")])
    for key, value in ((b"/akv/events/00000000000000000002", b"{"), (b"/akv/events/x", b"{}")):
        await client.txn([], [kv.put(key, value)])
    assert [event.details.text for event in await read_events(client)] == ["good"]
    await append_events(client, "h1", [card_event("after it")])
    assert [(e.number, e.details.text) for e in await read_events(client)] == [(1, "good"), (3, "after it")]


class Link(EtcdConnection):
    """An etcd connection that the test can disable."""

    def __init__(self, client: EtcdClient) -> None:
        super().__init__("http://127.0.0.1:1")
        self.available_client: EtcdClient | None = client

    @property
    def client(self) -> EtcdClient:
        if self.available_client is None:
            raise RequestError("unavailable")
        return self.available_client


async def test_log_buffers_during_outage_and_reports_drops(client: EtcdClient) -> None:
    link = Link(client)
    log = EventLog("h1", link, lambda: 9.0)
    link.available_client = None
    for number in range(QUEUE_LENGTH + 5):
        log.record("card", "L0P0", f"event {number}")
        log.record("card", "L0P0", f"event {number}")
    await log.cycle()
    link.available_client = client
    await log.cycle()
    await log.cycle()
    events = await read_events(client)
    assert len(events) == QUEUE_LENGTH + 1
    assert events[0].details.text.startswith("5 older events of h1 were dropped")
    assert [event.details.text for event in events[1:]] == [
        f"event {number}" for number in range(5, QUEUE_LENGTH + 5)
    ]


async def test_checks_are_written_on_change_and_pruned(client: EtcdClient) -> None:
    good = CardCheck("h/1", "xdp0", "L0P0", "nqn.0", "checked")
    bad = CardCheck("h/1", "xdp1", "HW1", "nqn.1", "mismatch", "why")
    other = CardCheck("h2", "xdp0", "L0P9", "nqn.9", "unchecked", "silent")
    assert await write_checks(client, "h/1", [good, bad]) == (good, bad)
    assert await write_checks(client, "h2", [other]) == (other,)
    assert await write_checks(client, "h/1", [good, bad]) == ()
    assert set(await read_checks(client)) == {good, bad, other}
    assert await write_checks(client, "h/1", [good]) == ()
    await client.txn([], [kv.put(b"/akv/checks/h2/xdp1", b"garbage")])
    assert set(await read_checks(client)) == {good, other}
