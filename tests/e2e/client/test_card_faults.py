"""The client's guarantees while one of two cards hangs."""

from collections.abc import Iterator

import pytest
from akv_client import Client, Completion, Status
from akv_client._transport import calls

from akv.cli.local import LocalCard, LocalCluster
from tests.support.blocks import MIB, MISS, count_hits, random_keys, region_buffers, store_blocks
from tests.support.procs import DEFAULT_TIMEOUT, wait_until

REPLY_MARGIN = 30


@pytest.fixture
def cluster(backend: str) -> Iterator[LocalCluster]:
    # The gateway must not give up on the hung card, or on a slow healthy one, during a test.
    settings = {"io_timeout_ms": 120_000, "lookup_timeout_ms": 120_000}
    with LocalCluster(cards=2, settings={"storage_backend": backend, **settings}) as running:
        yield running


@pytest.fixture
def long_reply_margin(monkeypatch: pytest.MonkeyPatch) -> None:
    """Put the gateway's deadline REPLY_MARGIN seconds before the caller's, so that its reply is in time."""
    monkeypatch.setattr(calls, "_REPLY_MARGIN_FRACTION", 1.0)
    monkeypatch.setattr(calls, "_MAX_REPLY_MARGIN", REPLY_MARGIN)


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[Client]:
    with cluster.gateway.connect(timeout=DEFAULT_TIMEOUT, arena_bytes=2 * MIB) as connected:
        yield connected


def store_on(card: LocalCard, client: Client) -> tuple[bytes, bytes]:
    """Store blocks until one lands on `card`, and return its key and payload."""
    before = card.stats()["keys"]
    while True:
        [block] = store_blocks(client, 1).items()
        if card.stats()["keys"] > before:
            return block


@pytest.mark.gate
def test_abandoned_lookups_do_not_block_a_healthy_card(cluster: LocalCluster, client: Client) -> None:
    (hung_key, _), (healthy_key, _) = (store_on(card, client) for card in cluster.cards)
    cluster.cards[0].control("fault io hang")
    for _ in range(10):
        requests = [client.submit_match_prefix([hung_key] * 2048, timeout=0.05) for _ in range(8)]
        assert [request.result() for request in requests] == [0] * 8
        wait_until(client.stats, "a reply")  # While replies are overdue, every call fails at once.
        assert client.match_prefix([healthy_key]) == 1
    assert client.counters["sessions"] == 1


def test_hung_transfers_leave_credits_for_lookups(cluster: LocalCluster, client: Client) -> None:
    (hung_key, _), (healthy_key, _) = (store_on(card, client) for card in cluster.cards)
    cluster.cards[0].control("fault retrieve hang")
    requests = [client.submit_get([hung_key], [bytearray(5000)], timeout=100) for _ in range(600)]
    for _ in range(3):
        assert client.exists([healthy_key]) == [True]
    assert not any(request.done for request in requests)


@pytest.mark.usefixtures("long_reply_margin")
@pytest.mark.parametrize("path", ["direct", "staged", "tcp"])
def test_deadline_returns_the_blocks_that_arrived(cluster: LocalCluster, path: str) -> None:
    with cluster.gateway.connect(tcp=path == "tcp", timeout=DEFAULT_TIMEOUT) as client:
        (hung_key, _), (healthy_key, payload) = (store_on(card, client) for card in cluster.cards)
        buffers = (
            region_buffers(client, 2, 5000)
            if path == "direct"
            else [memoryview(bytearray(5000)) for _ in range(2)]
        )
        cluster.cards[0].control("fault retrieve hang")
        results = client.get([hung_key, healthy_key], buffers, timeout=REPLY_MARGIN + 2)
        assert results == [MISS, (Status.OK, 5000)]
        assert bytes(buffers[1]) == payload
        assert list(map(client.is_busy, buffers)) == [path == "direct", False]
        stats = client.stats()
        assert [stats[name] for name in ("gets", "hits", "hits_discarded", "miss_timeout")] == [2, 1, 0, 1]
        assert client.counters["deadlines"] == 1


@pytest.mark.usefixtures("long_reply_margin")
def test_deadline_reports_the_blocks_that_were_stored(cluster: LocalCluster, client: Client) -> None:
    for card in cluster.cards:
        card.control("fault store hang after=3")
    keys, sources = random_keys(5), region_buffers(client, 5, 5000)
    stored = [status is Status.OK for status in client.put(keys, sources, timeout=REPLY_MARGIN + 2)]
    assert sum(stored) == client.stats()["stored"] == 3
    assert client.exists(keys) == stored == [not client.is_busy(source) for source in sources]


@pytest.mark.gate
def test_cancelled_buffer_is_quarantined_until_the_card_finishes(
    cluster: LocalCluster, client: Client
) -> None:
    (slow_key, _), (healthy_key, payload) = (store_on(card, client) for card in cluster.cards)
    held, free = region_buffers(client, 2, 5000)
    cluster.cards[0].suspend()
    request = client.submit_get([slow_key], [held])
    assert count_hits(client, {healthy_key: payload}) == 1  # By now the first GET has reached its card.
    request.cancel()
    assert request.result() == [MISS]
    assert client.get([healthy_key] * 2, [held, free]) == [MISS, (Status.OK, 5000)]
    assert client.put(["key"], [[b"header", held]]) == [Status.NOT_STORED]
    assert (client.poll(), client.counters["busy_values"]) == ([Completion(request, False)], 2)
    cluster.cards[0].resume()
    assert wait_until(client.poll, "the release") == [Completion(request, True)]
    assert client.get([healthy_key], [held]) == [(Status.OK, 5000)]
    assert bytes(held) == payload


@pytest.mark.usefixtures("long_reply_margin")
def test_arena_held_by_a_hung_card_is_bypassed(cluster: LocalCluster, client: Client) -> None:
    (hung_key, _), (healthy_key, payload) = (store_on(card, client) for card in cluster.cards)
    cluster.cards[0].control("fault retrieve hang")
    assert client.get([hung_key], [bytearray(2 * MIB)], timeout=REPLY_MARGIN + 0.8) == [MISS]
    assert count_hits(client, {healthy_key: payload}) == client.counters["inline_values"] == 1
    cluster.cards[0].kill()
    staged = client.counters["staged_values"]
    wait_until(
        lambda: count_hits(client, {healthy_key: payload}) and client.counters["staged_values"] > staged,
        "the arena is used again",
    )
