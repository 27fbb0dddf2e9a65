"""The work of SGLang's prefetcher for a long queue of hits."""

import cProfile
import math
from unittest.mock import Mock

import pytest
from akv_client.sglang.restore.load_planner import PlannedLoad
from akv_client.sglang.restore.prefetch import Prefetch, State
from akv_client.sglang.restore.prefetcher import Prefetcher, WaitingRequest
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.card_queue import Transfer
from akv_client.transfer.rate import Rate

CARD = 1
SPAN = range(1024)
HIT_BYTES = 100 << 20


def start_burst(hits: int, bytes_per_second: float) -> tuple[Prefetcher, list[Prefetch]]:
    """Start the loads of `hits` waiting requests, and review them once."""
    store = Mock(BlockStore, stats=Mock())
    store.load_rates.return_value = {CARD: Rate(bytes_per_second, measured_at=math.inf)}
    prefetcher = Prefetcher(store, lambda _miss: None)
    prefetcher.record_step([SPAN], 0.1)
    prefetcher.set_requests([WaitingRequest(handle, SPAN, True) for handle in range(hits)], 0)
    prefetches = [Prefetch(len(SPAN), CARD) for _ in range(hits)]
    for handle, prefetch in enumerate(prefetches):
        load = PlannedLoad(Transfer("load", CARD, HIT_BYTES, 1, 0), SPAN, True)
        prefetcher.add(handle, prefetch)
        prefetcher.start(prefetch, load, len(SPAN), lambda: False)
    prefetcher.review()
    return prefetcher, prefetches


@pytest.mark.parametrize("bytes_per_second", [1e9, 1e12])
def test_work_grows_linearly_with_the_queue(bytes_per_second: float) -> None:
    def function_calls(hits: int) -> int:
        with cProfile.Profile() as profile:
            start_burst(hits, bytes_per_second)
        return sum(entry.callcount for entry in profile.getstats())

    assert function_calls(1000) < 15 * function_calls(100)


def test_card_as_fast_as_the_gpu_gets_half_of_a_burst() -> None:
    prefetcher, prefetches = start_burst(300, HIT_BYTES / 0.1)
    for _ in range(3):
        prefetcher.review()
    assert sum(prefetch.state is State.LOADING for prefetch in prefetches) == pytest.approx(150, abs=3)
