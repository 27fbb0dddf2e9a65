"""A model whose MLA layers are equal on all ranks, whereas its other layers are sharded."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from akv.cli.local import LocalCluster
from bench.vllm.emulated.layouts import MLA_WITH_DRAFT, MLA_WITH_STATES, Layout
from tests.support.emulated_testbed import EmulatedTestbed

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

STORED = 2048
LATENT_BYTES = STORED * (32 + 8) * 2  # Of one MLA layer.
DRAFT_BYTES = 2 * LATENT_BYTES  # On one rank, whose keys and values each have the size of a latent.
BOTH = pytest.mark.parametrize("layout", [MLA_WITH_DRAFT, MLA_WITH_STATES], ids=["draft", "states"])

pytestmark = pytest.mark.usefixtures("always_load")


def store_and_restore(testbed: EmulatedTestbed, engine: Engine) -> tuple[float, float]:
    """Return the bytes that a new engine stores and reads for a prompt."""
    prompt = testbed.tokens(STORED + 5)
    engine.complete(prompt)
    testbed.evict(engine)
    assert engine.complete(prompt).external_tokens == STORED
    testbed.assert_clean(engine)
    metrics = engine.stats().metrics
    return metrics["akv_store_bytes"], metrics["akv_load_bytes"]


def expected_bytes(layout: Layout, engine: Engine, copies: int, ranks: int) -> int:
    """Return the size of a prompt with this many `copies` of its MLA layers, and each rank's other layers."""
    if layout is MLA_WITH_DRAFT:
        return copies * 2 * LATENT_BYTES + ranks * DRAFT_BYTES
    return copies * LATENT_BYTES + ranks * 3 * engine.block_bytes()


@pytest.mark.gate
@BOTH
def test_mla_is_stored_and_read_once(testbed: EmulatedTestbed, layout: Layout) -> None:
    engine = testbed.engine(layout, ranks=4, options={"checkpoint_interval": 0})
    size = expected_bytes(layout, engine, copies=1, ranks=4)
    assert store_and_restore(testbed, engine) == (size, size)


@BOTH
def test_mla_is_stored_once_on_each_node(
    testbed: EmulatedTestbed, second_cache: LocalCluster, layout: Layout
) -> None:
    engine = testbed.engine(
        layout,
        ranks=4,
        options={"checkpoint_interval": 0},
        setup="tests.support.emulated_hooks:spread_over_two_nodes",
        setup_args=(str(second_cache.gateway.socket),),
    )
    stored, read = store_and_restore(testbed, engine)
    assert stored == expected_bytes(layout, engine, copies=2, ranks=4)
    assert read == expected_bytes(layout, engine, copies=4, ranks=4)


@BOTH
def test_each_rank_of_decode_context_parallelism_stores_its_own_tokens(
    testbed: EmulatedTestbed, layout: Layout
) -> None:
    engine = testbed.engine(layout, ranks=2, flags={"decode_context_parallel_size": 2})
    store_and_restore(testbed, engine)
    assert "divide each load" not in testbed.read_log(engine)


@BOTH
def test_pipeline_stage_without_mla_takes_part_in_a_divided_load(
    testbed: EmulatedTestbed, layout: Layout
) -> None:
    stages = layout.hf_config["num_hidden_layers"]
    engine = testbed.engine(layout, ranks=2, flags={"pipeline_parallel_size": stages})
    store_and_restore(testbed, engine)
    assert "divide each load" in testbed.read_log(engine)


@BOTH
@pytest.mark.no_memory_tier
def test_any_read_may_fail(testbed: EmulatedTestbed, layout: Layout) -> None:
    engine = testbed.engine(layout, ranks=2)
    for read in range(0, 14, 2):
        prompt = testbed.tokens(STORED + 5)
        engine.complete(prompt)
        testbed.evict(engine)
        with testbed.card_fault(f"retrieve corrupt after={read} count=1"):
            assert engine.complete(prompt).external_tokens < STORED
    testbed.assert_clean(engine)


def test_engines_of_different_sizes_share_nothing(testbed: EmulatedTestbed) -> None:
    prompt = testbed.tokens(STORED + 5)
    for ranks in (1, 2, 4):
        engine = testbed.engine(MLA_WITH_DRAFT, ranks=ranks)
        assert engine.complete(prompt).cached_tokens == 0
