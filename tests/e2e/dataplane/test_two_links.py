"""A gateway with default settings reaches one card over two shaped links."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from akv_client import Client, Status

from akv.v1.dataplane_pb2 import CardStatus
from bench.links import TwoLinkCluster
from tests.support.blocks import KIB, random_keys, region_buffers
from tests.support.links import REQUIRES_LINKS
from tests.support.procs import wait_until

pytestmark = REQUIRES_LINKS

RATE = 15e6
BLOCK_BYTES = 256 * KIB
BLOCKS = 200
# Commands that break link N on the card's side, and that repair it.
FAILURES = {
    "carrier lost": ("ip link set link{0} down", "ip link set link{0} up"),
    "silent loss": ("ip route add blackhole 10.0.{0}.1", "ip route del blackhole 10.0.{0}.1"),
    "large packets lost": (
        "tc qdisc replace dev link{0} root tbf rate 15mbps burst 1000 latency 200ms",
        "tc qdisc del dev link{0} root",
    ),
}


class Prompt:
    """Blocks with distinct contents, and buffers to restore them into."""

    def __init__(self, cluster: TwoLinkCluster, client: Client) -> None:
        self.cluster = cluster
        self.client = client
        self.keys = random_keys(BLOCKS)
        self.values = [os.urandom(BLOCK_BYTES) for _ in self.keys]
        self.buffers = region_buffers(client, BLOCKS, BLOCK_BYTES)

    def card(self) -> CardStatus:
        return self.cluster.gateway.status().cards[0]

    def wait_for_both_paths(self) -> None:
        wait_until(lambda: [path.in_use for path in self.card().paths] == [True, True], "both paths")

    def store(self) -> None:
        assert set(self.client.put(self.keys, self.values)) == {Status.OK}

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Start a restore, and on exit verify it and print its rate."""
        for buffer in self.buffers:
            buffer[:] = bytes(BLOCK_BYTES)
        started = time.monotonic()
        restore = self.client.submit_get(self.keys, self.buffers)
        yield
        assert {result.status for result in restore.result()} == {Status.OK}
        self.rate = BLOCKS * BLOCK_BYTES / (time.monotonic() - started)
        print(f"{self.rate / RATE:.2f} times one link")
        assert list(map(bytes, self.buffers)) == self.values

    def measure_restore(self) -> float:
        with self.restoring():
            pass
        return self.rate


@pytest.fixture(params=[1, 4], ids=["1 worker", "4 workers"])
def prompt(request: pytest.FixtureRequest) -> Iterator[Prompt]:
    with (
        TwoLinkCluster(settings={"thread_pool_size": request.param}) as cluster,
        cluster.gateway.connect(timeout=60) as client,
    ):
        for link in cluster.LINKS:
            cluster.set_link_rate(link, RATE)
        prompt = Prompt(cluster, client)
        prompt.wait_for_both_paths()
        yield prompt
        card = prompt.card()
        assert card.active
        assert card.metrics["strikes"] == card.metrics["timeouts_total"] == 0
        assert card.metrics["reconnects_total"] == card.metrics["errors_total"] == 0


def test_restore_gets_both_links(prompt: Prompt) -> None:
    prompt.store()
    assert max(prompt.measure_restore() for _ in range(3)) >= 1.7 * RATE
    for path in prompt.card().paths:
        assert path.written_bytes > BLOCKS * BLOCK_BYTES / 3
        assert path.reconnects == 0


def test_slow_link_does_not_hold_back_a_fast_one(prompt: Prompt) -> None:
    prompt.store()
    prompt.cluster.set_link_rate(0, RATE / 20)
    rates = [prompt.measure_restore() for _ in range(3)]
    assert min(rates) >= 0.5 * RATE, "the first restore has to find out which link is slow"
    assert max(rates) >= 0.8 * RATE


@pytest.mark.parametrize("failure", FAILURES)
def test_restore_survives_either_link(prompt: Prompt, failure: str) -> None:
    prompt.store()
    breaks, repairs = FAILURES[failure]
    for link in prompt.cluster.LINKS:
        before = prompt.card().paths[link].read_bytes
        with prompt.restoring():
            wait_until(lambda: prompt.card().paths[link].read_bytes > before, "the link to be used")  # noqa: B023
            prompt.cluster.run_beside_card(breaks.format(link))
        card = prompt.card()
        assert not card.paths[link].in_use
        assert card.path == card.paths[1 - link].address
        prompt.cluster.run_beside_card(repairs.format(link))
        prompt.cluster.set_link_rate(link, RATE)
        prompt.wait_for_both_paths()
    before = prompt.card().paths[1].read_bytes
    prompt.measure_restore()
    assert prompt.card().paths[1].read_bytes > before


def test_store_survives_silent_loss(prompt: Prompt) -> None:
    store = prompt.client.submit_put(prompt.keys, prompt.values)
    wait_until(lambda: prompt.card().paths[0].written_bytes > 0, "the link to be used")
    prompt.cluster.run_beside_card(FAILURES["silent loss"][0].format(0))
    assert set(store.result()) == {Status.OK}
    prompt.measure_restore()


def test_paused_card_is_not_taken_for_a_failed_link(prompt: Prompt) -> None:
    prompt.store()
    card = prompt.cluster.cards[0]
    with prompt.restoring():
        wait_until(lambda: prompt.card().metrics["read_bytes_total"] > 0, "the restore to start")
        card.suspend()
        try:
            wait_until(lambda: prompt.card().fault == "slow", "the gateway to notice")
        finally:
            card.resume()
    assert [path.reconnects for path in prompt.card().paths] == [0, 0]
