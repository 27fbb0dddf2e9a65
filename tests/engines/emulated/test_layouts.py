"""Every KV layout is restored byte for byte, through pinned memory."""

import pytest

from bench.vllm.emulated.layouts import DEEPSEEK_V4, DEEPSEEK_V32, DENSE, LAYOUTS, Layout
from tests.support.emulated_testbed import IO_PATHS, EmulatedTestbed, IoPath

STORED = 1024  # Whole blocks in every layout.


@pytest.mark.parametrize("path", IO_PATHS)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_prompt_is_restored_through_pinned_memory(
    testbed: EmulatedTestbed, layout: str, path: IoPath
) -> None:
    engine = testbed.engine(LAYOUTS[layout], path, ranks=2)
    prompt = testbed.tokens(STORED + 5)
    assert engine.complete(prompt).cached_tokens == 0
    testbed.evict(engine)

    reply = engine.complete(prompt)
    assert (reply.external_tokens, reply.computed_tokens) == (STORED, 5)
    stats = engine.stats()
    assert stats.metrics["akv_load_bytes"] > 0
    assert stats.pinned_copies > 0
    assert stats.pageable_copies == 0
    testbed.assert_clean(engine)


@pytest.mark.parametrize("path", IO_PATHS)
@pytest.mark.parametrize(
    ("layout", "cache_dtype"),
    [
        (DEEPSEEK_V32.with_config(kv_lora_rank=512, qk_rope_head_dim=64, index_head_dim=128), "auto"),
        (DEEPSEEK_V4.with_config(head_dim=512, index_head_dim=128), "fp8_ds_mla"),
    ],
    ids=["deepseek_v32", "deepseek_v4"],
)
def test_sparse_attention_at_its_real_width(
    testbed: EmulatedTestbed, layout: Layout, cache_dtype: str, path: IoPath
) -> None:
    flags = {"kv_cache_dtype": cache_dtype, "max_num_batched_tokens": 256}
    engine = testbed.engine(layout, path, blocks=600, flags=flags)
    prompt = testbed.tokens(STORED + 5)
    engine.complete(prompt)
    testbed.evict(engine)
    assert engine.complete(prompt).computed_tokens == 5


def test_padded_slices_pass_between_the_paths(testbed: EmulatedTestbed) -> None:
    layout = LAYOUTS["recurrent"].with_config(head_dim=1028)
    prompt = testbed.tokens(4 * layout.block_size + 5)
    writer = testbed.engine(layout, "staged", ranks=2, blocks=128, flags={"max_model_len": 256})
    writer.complete(prompt)
    writer.wait_idle()
    reader = testbed.engine(layout, "pool", ranks=2, blocks=128, flags={"max_model_len": 256})
    assert reader.complete(prompt).computed_tokens == 5
    assert reader.block_bytes() == 128.5 * 4096
    assert reader.stats().metrics["akv_load_bytes"] % (129 * 4096) == 0


@pytest.mark.parametrize(("writer_ranks", "reader_ranks"), [(2, 1), (1, 8), (8, 2)])
def test_other_tensor_parallel_size_gets_its_own_heads(
    testbed: EmulatedTestbed, writer_ranks: int, reader_ranks: int
) -> None:
    # With eight ranks, two hold each head.
    prompt = testbed.tokens(STORED + 5)
    testbed.engine(DENSE, ranks=writer_ranks).complete(prompt)
    reader = testbed.engine(DENSE, ranks=reader_ranks, gateway=1)
    assert reader.complete(prompt).computed_tokens == 5
    assert reader.stats().checked_bytes == STORED // DENSE.block_size * reader.block_bytes() * reader_ranks


@pytest.mark.parametrize(("path", "reads"), [("pool", 1), ("staged", 2)])
def test_mla_blocks_are_written_once_for_all_ranks(
    testbed: EmulatedTestbed, path: IoPath, reads: int
) -> None:
    layout = LAYOUTS["mla"]
    engine = testbed.engine(layout, path, ranks=2)
    prompt = testbed.tokens(STORED + 5)
    engine.complete(prompt)
    testbed.evict(engine)
    assert engine.complete(prompt).computed_tokens == 5
    size = STORED // layout.block_size * engine.block_bytes()
    metrics = engine.stats().metrics
    assert (metrics["akv_store_bytes"], metrics["akv_load_bytes"]) == (size, reads * size)
