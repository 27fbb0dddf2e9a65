"""An engine on two nodes, each of which has a cache of its own."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from akv_client import connect

from akv.cli.local import LocalCluster
from bench.vllm.emulated.layouts import DENSE, LAYOUTS, MLA, WINDOW, Layout
from tests.support.emulated_testbed import EmulatedTestbed

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

STORED = 1024
# In a pipeline, the first node lacks the full attention of "window" and "recurrent", and this window.
NODE_LAYOUTS = LAYOUTS | {
    "late_window": WINDOW.with_config(layer_types=["full_attention", "full_attention", "sliding_attention"])
}


def start(
    testbed: EmulatedTestbed, second_cache: LocalCluster, layout: Layout, ranks: int, stages: int
) -> Engine:
    return testbed.engine(
        layout,
        ranks=ranks,
        flags={"pipeline_parallel_size": stages},
        setup="tests.support.emulated_hooks:spread_over_two_nodes",
        setup_args=(str(second_cache.gateways[-1].socket),),
    )


@pytest.mark.parametrize(("ranks", "stages"), [(2, 1), (1, 2), (2, 2)])
@pytest.mark.parametrize("layout", ["dense", "mla", "window", "late_window", "recurrent"])
def test_each_turn_is_restored(
    testbed: EmulatedTestbed, second_cache: LocalCluster, layout: str, ranks: int, stages: int
) -> None:
    engine = start(testbed, second_cache, NODE_LAYOUTS[layout], ranks, stages)
    chat = testbed.tokens(5)
    for turn in range(3):
        chat += testbed.tokens(STORED)
        assert engine.complete(chat).external_tokens == turn * STORED
        testbed.evict(engine)
    assert engine.stats().metrics["akv_load_failed_blocks"] == 0
    testbed.assert_clean(engine)


def test_mla_is_written_once_on_each_node(testbed: EmulatedTestbed, second_cache: LocalCluster) -> None:
    engine = start(testbed, second_cache, MLA, ranks=4, stages=1)
    prompt = testbed.tokens(STORED + 5)
    engine.complete(prompt)
    testbed.evict(engine)
    assert engine.complete(prompt).computed_tokens == 5
    assert engine.stats().metrics["akv_store_bytes"] == 2 * STORED // MLA.block_size * engine.block_bytes()
    # Ranks on several nodes do not divide a load.
    assert engine.stats().metrics["akv_load_bytes"] == 4 * STORED // MLA.block_size * engine.block_bytes()


def test_both_nodes_may_write_mla_to_the_same_cards(testbed: EmulatedTestbed) -> None:
    engine = start(testbed, testbed.cluster, MLA, ranks=2, stages=1)
    prompts = [testbed.tokens(STORED + 5) for _ in range(16)]
    engine.complete_all(prompts)
    testbed.evict(engine)
    assert [reply.computed_tokens for reply in engine.complete_all(prompts)] == [5] * len(prompts)


def test_node_that_lost_its_cache_fills_it_again(
    testbed: EmulatedTestbed, second_cache: LocalCluster
) -> None:
    engine = start(testbed, second_cache, DENSE, ranks=1, stages=2)
    prompt = testbed.tokens(STORED + 5)
    engine.complete(prompt)
    with connect(second_cache.gateway.socket, namespace="default") as client:
        assert client.clear_namespace(timeout=60)
    for computed in (len(prompt), 5):
        testbed.evict(engine)
        assert engine.complete(prompt).computed_tokens == computed
    testbed.assert_clean(engine)
