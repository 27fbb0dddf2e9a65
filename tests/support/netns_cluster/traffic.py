"""Assertions on the requests that run through all gateways while a fault is injected."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from uuid import uuid4

import akv_client

from akv.cli.local.process import wait_until
from akv.cli.replay.replayer import Replayer, unlimited_cache_hits
from akv.cli.replay.synthetic import load_prompts
from akv.cli.replay.traffic import Observation, Traffic
from tests.support.netns_cluster.gateway import Gateway

_REQUESTS = 60
_BLOCK_BYTES = 1024
_AWAITED_PAUSE_SECONDS = 0.002


class _PacedTraffic(Traffic):
    """Speeds up while the test waits for requests, so that light traffic does not prolong the test."""

    def wait_requests(self, count: int) -> None:
        pause = self._pause
        self._pause = _AWAITED_PAUSE_SECONDS
        try:
            super().wait_requests(count)
        finally:
            self._pause = pause


class ClusterTraffic:
    """One request stream per gateway, each in its own cache namespace."""

    def __init__(self, streams: Sequence[Traffic]) -> None:
        self.streams = streams

    def wait_pass(self) -> None:
        with self._observe():
            pass

    def wait_connected(self) -> None:
        wait_until(
            lambda: all(stream.replayer.client.connected for stream in self.streams), "clients to connect"
        )

    @contextmanager
    def expect_all_hits(self) -> Iterator[None]:
        """Assert that every request hits in full, during the body and for one more pass over the prompts."""
        with self._observe() as observations:
            yield
        for observed in observations:
            assert not observed.missed, observed
            assert not observed.stats.client_errors, observed

    def assert_all_hits(self) -> None:
        """Assert that a whole pass hits, which requires every card to have kept its data."""
        with self.expect_all_hits():
            pass

    @contextmanager
    def expect_card_lost(self, serial: str) -> Iterator[None]:
        """Assert that exactly this card's dialogs miss, and that they hit once they are stored again."""
        with self._observe() as during:
            yield
        with self._observe() as after:
            pass
        for stream, first, second in zip(self.streams, during, after, strict=True):
            lost = stream.dialogs_by_card.get(serial, set())
            assert 0 < len(lost) < len(stream.dialogs), f"uneven placement: {stream.dialogs_by_card}"
            assert first.missed == lost, f"dialogs {first.missed} missed, but {serial} held {lost}"
            assert second.missed == lost & stream.read_only, f"dialogs {second.missed} still miss"

    def assert_no_wrong_blocks(self) -> None:
        for stream in self.streams:
            assert not stream.replayer.totals.wrong_blocks, stream.replayer.totals

    @contextmanager
    def _observe(self) -> Iterator[list[Observation]]:
        with ExitStack() as cleanup, ThreadPoolExecutor() as pool:
            stacks = [cleanup.enter_context(ExitStack()) for _ in self.streams]
            yield [stack.enter_context(s.observe()) for stack, s in zip(stacks, self.streams, strict=True)]
            # Close the observations in parallel, because each waits for a full pass over the prompts.
            list(pool.map(ExitStack.close, stacks))


@contextmanager
def run_traffic(
    gateways: Sequence[Gateway], *, populate: bool, pause_seconds: float
) -> Iterator[ClusterTraffic]:
    prompts = load_prompts(None, _REQUESTS)
    with ExitStack() as stack:
        streams: list[Traffic] = []
        for gateway in gateways:
            client = akv_client.connect(
                str(gateway.socket), namespace=uuid4().hex, timeout=30.0, arena_bytes=8 << 20
            )
            streams.append(
                _PacedTraffic(Replayer(stack.enter_context(client), _BLOCK_BYTES), prompts, pause_seconds)
            )
        traffic = ClusterTraffic(streams)
        traffic.wait_connected()
        if populate:
            with ThreadPoolExecutor() as pool:
                for hits in pool.map(Traffic.populate, streams, gateways):
                    assert hits == unlimited_cache_hits(prompts), "hits differ from one cache"
        for stream in streams:
            stack.enter_context(stream)
        yield traffic
    traffic.assert_no_wrong_blocks()
