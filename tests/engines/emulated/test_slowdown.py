"""With random prompts on a full device, stores hardly slow the engine down. Times are virtual."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

import pytest

from bench.vllm.emulated.client import Emulator
from bench.vllm.emulated.config import EngineConfig
from bench.vllm.emulated.layouts import DENSE, RECURRENT, WINDOW, Layout
from bench.vllm.emulated.results import Stats
from bench.vllm.server import connector_config
from tests.support.miss_load import HUNG_CARD, MAX_SLOWDOWN, OPTIONS, MissLoad

Serve = Callable[[str, float | None], tuple[float, Stats]]

# In bytes per second. During a prefill, the GPU computes 2 to 4 MB/s.
SLOW_CARD = 300e3
FAST_CARD = 30e6
STATES = RECURRENT.with_config(num_key_value_heads=2, linear_key_head_dim=64, linear_value_head_dim=56)


def engine(layout: Layout, block_size: int, blocks: int, **flags: object) -> EngineConfig:
    flags = {"max_model_len": 4096, "max_num_seqs": 64} | flags
    return EngineConfig(replace(layout, block_size=block_size), blocks, flags=flags)


CHATS = MissLoad(192, 300, 300)
CASES = {
    "dense": (engine(DENSE, 16, 1500), CHATS),
    "window": (engine(WINDOW, 16, 1500), MissLoad(128, 600, 300)),
    "recurrent": (engine(STATES, 544, 300), MissLoad(128, 1500, 200)),
    "few_states": (engine(STATES, 544, 50), MissLoad(48, 1500, 200)),
    "synchronous": (engine(DENSE, 16, 1500, async_scheduling=False), CHATS),
    "large_batch": (engine(DENSE, 16, 3000, max_num_seqs=256), MissLoad(400, 200, 200, 0.05)),
    "long_steps": (engine(WINDOW, 16, 900, max_num_batched_tokens=2048), MissLoad(128, 2000, 20, 0.05)),
    # No request runs while the next one waits for the blocks of a store.
    "long_prompts": (engine(DENSE, 16, 1600, max_model_len=25_000), MissLoad(24, 16_000, 1)),
}


@pytest.fixture
def serve(emulator: Emulator, tmp_path: Path) -> Serve:
    """Serves a case with a card of some rate, or with None without a connector."""

    def run(case: str, card_rate: float | None) -> tuple[float, Stats]:
        config, load = CASES[case]
        if card_rate:
            config = replace(config, connector=connector_config(**OPTIONS))
        arguments = (config, load, card_rate or 0, tmp_path / uuid4().hex)
        seconds, stats = emulator.call("tests.support.emulated_misses:serve", arguments, tmp_path / "log")
        return seconds, stats

    return run


@pytest.mark.parametrize("case", [pytest.param("dense", marks=pytest.mark.gate), *list(CASES)[1:]])
def test_slow_or_hung_card_hardly_slows_the_engine(serve: Serve, case: str) -> None:
    without_cache, _ = serve(case, None)
    with_slow_card, stats = serve(case, SLOW_CARD)
    with_hung_card, _ = serve(case, HUNG_CARD)
    assert with_slow_card <= MAX_SLOWDOWN * without_cache
    assert with_hung_card <= MAX_SLOWDOWN * without_cache
    assert stats.metrics["akv_store_dropped_blocks"] > 0
    assert stats.metrics["akv_store_bytes"] > SLOW_CARD * with_slow_card / 2  # The card stays busy.


@pytest.mark.parametrize("case", ["dense", "window", "recurrent"])
def test_fast_card_loses_no_store(serve: Serve, case: str) -> None:
    _, stats = serve(case, FAST_CARD)
    assert stats.preemptions > 0
    assert stats.metrics["akv_store_bytes"] > 0
    assert stats.metrics["akv_store_dropped_blocks"] + stats.metrics["akv_store_failed_blocks"] == 0
