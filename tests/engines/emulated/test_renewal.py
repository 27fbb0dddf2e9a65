"""Under a maximum age, vLLM computes a conversation that is in use again once per period."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from akv.cli.local import LocalCluster
from bench.vllm.emulated.layouts import DENSE, RECURRENT, WINDOW
from tests.support.emulated_testbed import EmulatedTestbed
from tests.support.engine_testbed import WITH_AND_WITHOUT_MEMORY
from tests.support.renewal import MAX_TURNS, assert_one_recompute_per_period, run_aging_cluster

pytestmark = pytest.mark.usefixtures("steady_memory", "small_chunks", "always_load")

TURN = 64  # The block size of the recurrent layout.
# This window spans the turns of a whole period, so its blocks also expire while they are needed.
LAYOUTS = {"dense": DENSE, "window": WINDOW.with_config(sliding_window=2048), "recurrent": RECURRENT}


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with run_aging_cluster(cards=2) as started:
        yield started


@WITH_AND_WITHOUT_MEMORY
@pytest.mark.parametrize("layout", LAYOUTS)
def test_conversation_is_recomputed_once_per_period(testbed: EmulatedTestbed, layout: str) -> None:
    engine = testbed.engine(LAYOUTS[layout], flags={"max_model_len": TURN * (MAX_TURNS + 1)})
    engine.complete(testbed.tokens(TURN + 1))  # The first request may wait for the identity of the weights.
    chat: list[int] = []

    def take_turn() -> bool:
        earlier = len(chat)
        chat.extend(testbed.tokens(TURN))
        reply = engine.complete([*chat, 0])
        testbed.evict(engine)
        return reply.external_tokens < earlier

    assert_one_recompute_per_period(take_turn)
    testbed.assert_clean(engine)
