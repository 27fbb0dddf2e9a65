"""The gateway's misses equal the blocks that vLLM computes. test_overload.py has the declined loads."""

from uuid import uuid4

import pytest

from bench.vllm.emulated.layouts import DENSE, LAYOUTS
from tests.support.emulated_testbed import EmulatedTestbed

pytestmark = pytest.mark.gate

BLOCK = DENSE.block_size


@pytest.mark.usefixtures("small_chunks")
@pytest.mark.no_memory_tier
def test_each_computed_block_has_a_reason(testbed: EmulatedTestbed) -> None:
    engine = testbed.engine(DENSE)
    prompt = testbed.tokens(30 * BLOCK + 1)
    with testbed.expect_misses(lookup=30):
        engine.complete(prompt[: 20 * BLOCK + 1])
        testbed.evict(engine)
        assert engine.complete(prompt).cached_tokens == 20 * BLOCK
        testbed.evict(engine)
    with testbed.expect_misses() as misses, testbed.card_fault("retrieve corrupt after=4 count=1"):
        misses["load_failed"] = engine.complete(prompt).computed_tokens // BLOCK
    assert misses["load_failed"] > 0


@pytest.mark.usefixtures("small_chunks")
def test_a_prefix_without_its_window_is_unusable(testbed: EmulatedTestbed) -> None:
    layout = LAYOUTS["window"]
    engine = testbed.engine(layout)
    prompt = testbed.tokens(20 * layout.block_size + 1)
    engine.complete(prompt)
    testbed.evict(engine)
    with testbed.expect_misses(load_unusable=10):
        assert engine.complete(prompt[: 10 * layout.block_size + 1]).cached_tokens == 0


@pytest.mark.usefixtures("small_chunks")
@pytest.mark.no_memory_tier
def test_restored_tokens_equal_those_that_vllm_reports(testbed: EmulatedTestbed) -> None:
    # With one block in each buffer, vLLM can use the part of a load that precedes a failure.
    engine = testbed.engine(DENSE, ranks=2, options={"staging_bytes": 1})
    prompt = testbed.tokens(60 * BLOCK + 1)
    before = testbed.prompt_tokens()
    with testbed.expect_restored() as tokens:
        engine.complete(prompt)
        testbed.evict(engine)
        for length in (10 * BLOCK + 1, len(prompt), len(prompt)):  # Each finds its predecessor on the device.
            tokens.append(engine.complete(prompt[:length]).external_tokens)
        assert tokens == [10 * BLOCK, 50 * BLOCK, 0]
        testbed.evict(engine)
        with testbed.card_fault("retrieve corrupt after=115 count=1"):
            tokens.append(engine.complete(prompt).external_tokens)
        assert 0 < tokens[-1] < 60 * BLOCK
        testbed.evict(engine)
        with testbed.card_fault("retrieve corrupt"):
            assert engine.complete(prompt).external_tokens == 0
    all_tokens = 5 * len(prompt) + 10 * BLOCK + 1
    expected = {
        "engine": 70 * BLOCK,
        "drives": sum(tokens),
        "computed": all_tokens - 70 * BLOCK - sum(tokens),
    }
    testbed.cluster.wait_until(
        lambda: testbed.prompt_tokens() - before == expected, f"the sources {expected}"
    )


def test_an_engine_announces_the_fingerprint_that_it_logs(testbed: EmulatedTestbed) -> None:
    namespace = uuid4().hex
    engine = testbed.engine(DENSE, ranks=2, options={"namespace": namespace})
    [announced] = testbed.announcements(namespace)
    assert announced.engines == 1
    assert set(announced.parts.split()) <= set(testbed.read_log(engine).split())
