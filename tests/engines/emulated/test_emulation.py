"""The emulated engine itself: what its checks notice, and the mode that benchmarks use."""

import pytest

from bench.vllm.emulated.config import Gpu
from bench.vllm.emulated.layouts import DENSE, LAYOUTS, RECURRENT
from bench.vllm.emulated.results import WrongKvError
from tests.support.emulated_testbed import EmulatedTestbed


@pytest.mark.parametrize("layout", ["dense", "window", "recurrent", "deepseek_v32"])
@pytest.mark.usefixtures("small_chunks")
def test_one_wrong_bit_is_noticed(testbed: EmulatedTestbed, layout: str) -> None:
    engine = testbed.engine(LAYOUTS[layout], setup="tests.support.emulated_bugs:flip_a_loaded_bit")
    prompt = testbed.tokens(65)
    engine.complete(prompt)
    testbed.evict(engine)
    with pytest.raises(WrongKvError):
        engine.complete(prompt)


def test_blocks_and_state_of_a_request_are_noticed(testbed: EmulatedTestbed) -> None:
    engine = testbed.engine(DENSE)
    request_id = engine.submit(testbed.tokens(10), max_tokens=100)
    engine.step(10)
    held = engine.leaks()
    assert any(item.startswith(f"{request_id} in AkvConnector") for item in held)
    assert any(item.startswith("block") for item in held)
    testbed.assert_clean(engine)


@pytest.mark.parametrize(("alignment", "steps"), [(64, 1), (None, 2)])
def test_state_is_saved_within_a_step_or_between_two(
    testbed: EmulatedTestbed, alignment: int | None, steps: int
) -> None:
    engine = testbed.engine(RECURRENT, gpu=Gpu(checkpoint_alignment=alignment))
    prompt = testbed.tokens(645)
    assert engine.complete(prompt).steps == steps
    assert bool(engine.stats().checkpoints) == bool(alignment)
    testbed.evict(engine)
    assert engine.complete(prompt).computed_tokens == 5


@pytest.mark.usefixtures("small_chunks", "always_load")
def test_long_prompt_at_assumed_rates(testbed: EmulatedTestbed) -> None:
    gpu = Gpu(checks=False, tokens_per_second=200_000, min_step_seconds=0.01, copy_bytes_per_second=1e9)
    engine = testbed.engine(DENSE, ranks=2, blocks=4200, gpu=gpu, flags={"max_model_len": 131_072})
    prompt = testbed.tokens(100_001)
    cold = engine.complete(prompt)
    assert cold.steps == 13
    assert cold.ttft
    assert cold.ttft >= len(prompt) / gpu.tokens_per_second  # A slow machine only adds to it.
    testbed.evict(engine)
    assert engine.complete(prompt).computed_tokens == 1
    assert engine.stats().checked_bytes == 0
    engine.shutdown()
