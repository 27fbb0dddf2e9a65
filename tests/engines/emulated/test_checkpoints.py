"""The checkpoints of long prefills: their cost in steps and bytes, and their positions."""

import re
from dataclasses import replace
from itertools import product

import pytest

from akv.cli.replay.workload import Request
from akv.cli.sizing.catalog import parse_model
from akv.cli.sizing.curve import UNLIMITED, compute_curve
from akv.cli.sizing.layout import Engine, plan_layout
from bench.vllm.emulated.config import EngineConfig, Gpu
from bench.vllm.emulated.layouts import DEEPSEEK_V4, DENSE, LAYOUTS, RECURRENT, WINDOW
from tests.support.emulated_testbed import EmulatedTestbed

SHORT_INTERVAL = {"checkpoint_interval": 128}
SHORT_STEPS = {"max_num_batched_tokens": 300, "max_model_len": 32_768}


@pytest.mark.parametrize(
    ("block", "step", "decodes", "threshold"),
    [
        (544, 8192, 0, 0),
        (544, 8192, 33, 0),
        (544, 2048, 0, 0),
        (544, 16_384, 0, 0),
        (1024, 4096, 2, 0),
        (544, 8192, 2, 3000),
    ],
)
def test_states_add_one_step_to_a_long_prefill(
    testbed: EmulatedTestbed, block: int, step: int, decodes: int, threshold: int
) -> None:
    layout = replace(RECURRENT, block_size=block)
    gpu = Gpu(checks=False, checkpoint_alignment=32)
    flags = {
        "max_model_len": 101_000,
        "max_num_batched_tokens": step,
        "long_prefill_token_threshold": threshold,
    }
    plain = testbed.start(EngineConfig(layout, 700, flags=flags, gpu=gpu))
    cached = testbed.engine(layout, blocks=700, flags=flags, gpu=gpu, options={"offload_prompt_only": True})
    prompt = testbed.tokens(100_000)
    steps = []
    for engine in (plain, cached):
        chats = [engine.submit(testbed.tokens(5), 100_000) for _ in range(decodes)]
        engine.step(3)
        engine.submit(prompt)
        while not (replies := engine.take_replies()):
            engine.step()
        steps.append(replies[0].steps)
        for chat in chats:
            engine.abort(chat)
    assert steps[1] <= steps[0] + 1

    testbed.evict(cached)
    assert cached.complete(prompt[:30_000]).cached_tokens > 30_000 - max(step, 8 * 1088)


@pytest.mark.parametrize(
    ("layout", "checkpoints"),
    [
        ("window", [1024, 2048, 2304, 2368, 2400]),
        ("recurrent", [1024, 2048, 2304, 2368]),
        ("deepseek_v4", [2048, 2304]),
    ],
)
@pytest.mark.usefixtures("small_chunks")
def test_prefill_stores_its_checkpoints(
    testbed: EmulatedTestbed, layout: str, checkpoints: list[int]
) -> None:
    engine = testbed.engine(
        LAYOUTS[layout],
        options=SHORT_INTERVAL,
        flags=SHORT_STEPS,
        setup="tests.support.emulated_hooks:log_checkpoints",
    )
    prompt = testbed.tokens(2400)
    engine.complete(prompt)
    assert list(map(int, re.findall("checkpoint at (.*)", testbed.read_log(engine)))) == checkpoints
    for end in checkpoints:
        testbed.evict(engine)
        assert engine.complete(prompt[:end] + testbed.tokens(5)).cached_tokens == end
    testbed.assert_clean(engine)


@pytest.mark.parametrize("layout", ["window", "recurrent"])
@pytest.mark.usefixtures("small_chunks")
def test_next_turn_resumes_near_the_end_of_a_long_reply(testbed: EmulatedTestbed, layout: str) -> None:
    engine = testbed.engine(LAYOUTS[layout], options=SHORT_INTERVAL, flags=SHORT_STEPS)
    chat = testbed.tokens(100)
    chat += engine.complete(chat, 360).token_ids
    testbed.evict(engine)
    assert engine.complete(chat[:400] + testbed.tokens(5)).cached_tokens == 384


SIZED_LAYOUTS = LAYOUTS | {
    "llama4": DENSE.with_config(model_type="llama4_text", num_hidden_layers=4, attention_chunk_size=1024),
    "gemma4-long-windows": WINDOW.with_config(model_type="gemma4_text", global_head_dim=16),
    "gemma4-short-windows": WINDOW.with_config(model_type="gemma4_text", head_dim=16, global_head_dim=8),
    "deepseek_v4": DEEPSEEK_V4.with_config(head_dim=512, index_head_dim=128),
}


@pytest.mark.parametrize(
    ("layout", "step", "chunk_tokens"),
    [
        *product(["window", "recurrent"], [400, 1500], [1]),
        *product(
            ["window", "llama4", "gemma4-long-windows", "gemma4-short-windows", "deepseek_v4"], [400], [256]
        ),
    ],
)
def test_akv_size_predicts_the_checkpoints(
    testbed: EmulatedTestbed, layout: str, step: int, chunk_tokens: int
) -> None:
    is_fp8 = layout == "deepseek_v4"
    flags = SHORT_STEPS | {
        "max_num_batched_tokens": step,
        "kv_cache_dtype": "fp8_ds_mla" if is_fp8 else "auto",
    }
    engine = testbed.engine(
        SIZED_LAYOUTS[layout], options=SHORT_INTERVAL | {"chunk_tokens": chunk_tokens}, flags=flags
    )
    tokens = testbed.tokens(9000)
    chat = [(range(length),) for length in (2500, 3713)]
    branches = [
        (range(1700), range(4000, 6000)),
        (range(1700), range(6000, 6100)),
        (range(600), range(7000, 8500)),
        (range(3690), range(8500, 8600)),
    ]
    requests = [Request(sum(map(len, ranges)), ranges) for ranges in (*chat, *branches)]
    cached = 0
    for request in requests:
        cached += engine.complete([tokens[at] for at in request.block_ids]).cached_tokens
        testbed.evict(engine)

    model = parse_model({"num_attention_heads": 4, "hidden_size": 32, **SIZED_LAYOUTS[layout].hf_config})
    block = 64 if layout == "recurrent" else 32
    chunks = plan_layout(
        model,
        Engine(
            "fp8" if is_fp8 else "bfloat16",
            block_size=block,
            checkpoint_interval=128,
            max_num_batched_tokens=step,
            chunk_tokens=chunk_tokens,
        ),
    )
    [totals] = compute_curve(requests, 1, chunks, [UNLIMITED])
    assert cached == totals.hit_tokens
    assert engine.stats().metrics["akv_store_bytes"] == totals.written_chunks * chunks.chunk_bytes
    assert engine.stats().metrics["akv_load_bytes"] == totals.read_chunks * chunks.chunk_bytes
