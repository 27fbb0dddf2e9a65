"""With decode context parallelism, each rank holds the KV of other tokens, and restores exactly that KV."""

from dataclasses import replace

import pytest

from bench.vllm.emulated.layouts import DEEPSEEK_V32, DENSE, MLA, RECURRENT, Layout
from tests.support.emulated_testbed import EmulatedTestbed

STORED = 1024
TWO_RANKS = {"decode_context_parallel_size": 2}


@pytest.mark.parametrize(
    ("layout", "ranks"),
    [
        pytest.param(MLA, 2, id="mla"),
        pytest.param(MLA, 4, id="mla-tp4"),
        pytest.param(DENSE.with_config(num_key_value_heads=2), 4, id="gqa"),
        pytest.param(DEEPSEEK_V32, 2, id="deepseek_v32"),
        pytest.param(RECURRENT.with_config(num_key_value_heads=1), 2, id="recurrent"),
    ],
)
def test_prompt_is_restored(testbed: EmulatedTestbed, layout: Layout, ranks: int) -> None:
    writer, reader = (testbed.engine(layout, ranks=ranks, flags=TWO_RANKS) for _ in range(2))
    prompt = testbed.tokens(STORED + 5)
    writer.complete(prompt)
    testbed.assert_clean(writer)
    reply = reader.complete(prompt)
    assert (reply.external_tokens, reply.computed_tokens) == (STORED, 5)
    testbed.assert_clean(reader)


def test_engines_that_divide_the_tokens_differently_share_nothing(testbed: EmulatedTestbed) -> None:
    prompt = testbed.tokens(STORED + 5)
    for flags in ({}, TWO_RANKS, TWO_RANKS | {"cp_kv_cache_interleave_size": 16}):
        engine = testbed.engine(MLA, ranks=2, flags=flags)
        assert engine.complete(prompt).cached_tokens == 0
        testbed.evict(engine)
        assert engine.complete(prompt).cached_tokens == STORED


@pytest.mark.no_memory_tier
def test_restores_that_fit_on_the_device_run_together(testbed: EmulatedTestbed) -> None:
    # Each restore takes 16 blocks of 256 tokens, and 3 recurrent states.
    layout = replace(RECURRENT.with_config(num_key_value_heads=1), block_size=128)
    flags = TWO_RANKS | {"max_model_len": 8192}
    engine = testbed.engine(layout, ranks=2, blocks=54, flags=flags, options={"always_load": True})
    prompts = [testbed.tokens(4096 + 5) for _ in range(2)]
    engine.complete_all(prompts)
    testbed.evict(engine)

    def are_both_loading() -> bool:
        engine.step()
        failures = engine.stats().metrics["akv_load_failed_blocks"]
        assert not failures, "a restore waited for the other to fail"
        return engine.free_blocks() <= 54 - 2 * 19

    with testbed.card_fault("retrieve hang"):
        for prompt in prompts:
            engine.submit(prompt)
        testbed.cluster.wait_until(are_both_loading, "both restores to hold their blocks")
