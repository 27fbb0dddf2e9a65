"""Every KV layout is restored byte for byte."""

import pytest

from bench.vllm.emulated.layouts import DEEPSEEK_V4, DEEPSEEK_V32, LAYOUTS, Layout
from tests.support.emulated_testbed import FULL_STAGING, EmulatedTestbed
from tests.support.engine_testbed import WITH_AND_WITHOUT_MEMORY

STORED = 1024  # Whole blocks in every layout.


@pytest.mark.parametrize("layout", LAYOUTS)
@WITH_AND_WITHOUT_MEMORY
def test_prompt_is_restored_with_the_default_options(testbed: EmulatedTestbed, layout: str) -> None:
    engine = testbed.engine(LAYOUTS[layout], ranks=2, options=FULL_STAGING)
    prompt = testbed.tokens(STORED + 5)
    assert engine.complete(prompt).cached_tokens == 0
    testbed.evict(engine)

    reply = engine.complete(prompt)
    assert (reply.external_tokens, reply.computed_tokens) == (STORED, 5)
    assert engine.stats().metrics["akv_load_bytes"] > 0
    testbed.assert_clean(engine)


@pytest.mark.parametrize(
    ("layout", "cache_dtype"),
    [
        (DEEPSEEK_V32.with_config(kv_lora_rank=512, qk_rope_head_dim=64, index_head_dim=128), "auto"),
        (DEEPSEEK_V4.with_config(head_dim=512, index_head_dim=128), "fp8_ds_mla"),
    ],
    ids=["deepseek_v32", "deepseek_v4"],
)
def test_sparse_attention_at_its_real_width(
    testbed: EmulatedTestbed, layout: Layout, cache_dtype: str
) -> None:
    flags = {"kv_cache_dtype": cache_dtype, "max_num_batched_tokens": 256}
    engine = testbed.engine(layout, blocks=600, flags=flags)
    prompt = testbed.tokens(STORED + 5)
    engine.complete(prompt)
    testbed.evict(engine)
    assert engine.complete(prompt).computed_tokens == 5


@pytest.mark.parametrize("layout", ["dense", "recurrent"])
def test_pipeline_stages_restore_their_own_layers(testbed: EmulatedTestbed, layout: str) -> None:
    # The first stage of the recurrent model has no layer of full attention.
    engine = testbed.engine(LAYOUTS[layout], ranks=2, flags={"pipeline_parallel_size": 2})
    prompt = testbed.tokens(STORED + 5)
    engine.complete(prompt)
    testbed.evict(engine)
    assert engine.complete(prompt).computed_tokens == 5
    testbed.assert_clean(engine)


@pytest.mark.parametrize("is_cacheable", [True, False])
def test_subclass_of_a_known_manager_is_refused(testbed: EmulatedTestbed, is_cacheable: bool) -> None:
    setup = "tests.support.emulated_hooks:use_unknown_manager"
    with pytest.raises(ValueError, match=r"akv does not support a KV cache of the class \S+PluginManager"):
        testbed.engine(LAYOUTS["window"], setup=setup, setup_args=(is_cacheable,))


def test_mla_blocks_are_written_and_read_once_for_all_ranks(testbed: EmulatedTestbed) -> None:
    layout = LAYOUTS["mla"]
    engine = testbed.engine(layout, ranks=2)
    prompt = testbed.tokens(STORED + 5)
    engine.complete(prompt)
    testbed.evict(engine)
    assert engine.complete(prompt).computed_tokens == 5
    size = STORED // layout.block_size * engine.block_bytes()
    metrics = engine.stats().metrics
    assert (metrics["akv_store_bytes"], metrics["akv_load_bytes"]) == (size, size)


def test_engine_advises_verification_once(testbed: EmulatedTestbed) -> None:
    log = testbed.read_log(testbed.engine(LAYOUTS["dense"], ranks=2))
    [line] = [line for line in log.splitlines() if "`akv verify`" in line]
    assert "INFO" in line
