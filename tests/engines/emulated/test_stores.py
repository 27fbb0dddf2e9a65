"""Stores hold device blocks while the card keeps up, and release the blocks if the card falls behind."""

from __future__ import annotations

import pytest

from bench.vllm.emulated.config import Gpu
from bench.vllm.emulated.layouts import LAYOUTS
from bench.vllm.emulated.results import WrongKvError
from tests.support.emulated_testbed import EmulatedTestbed
from tests.support.engine_testbed import WITH_AND_WITHOUT_MEMORY

# Device blocks for about three requests.
small_devices = pytest.mark.parametrize(
    ("layout", "blocks"),
    [pytest.param("dense", 56, marks=pytest.mark.gate), ("window", 110), ("recurrent", 48)],
)
PATIENT = "tests.support.emulated_hooks:let_slow_machines_keep_up"
STORED = 512
LOST_STORES = "stopped without completing"
FLAGS = {"max_model_len": 640, "max_num_batched_tokens": 256}
SMALL_BUFFERS = {"chunk_tokens": 1, "staging_bytes": 1}  # Most of a prompt has to wait on the device.


def reset_during_a_store(testbed: EmulatedTestbed, layout: str, blocks: int, setup: str) -> None:
    engine = testbed.engine(LAYOUTS[layout], blocks=blocks, options=SMALL_BUFFERS, flags=FLAGS, setup=setup)
    prompts = [testbed.tokens(STORED + 1) for _ in range(6)]
    with testbed.card_fault("store delay ms=1000 count=1"):
        engine.serve(prompts[:1])
        assert not engine.is_idle()
        assert engine.reset()
        engine.complete_all(prompts[1:])  # They use every block of the device.
    testbed.evict(engine)
    assert engine.complete(prompts[0]).external_tokens == STORED
    testbed.assert_clean(engine)


@pytest.mark.no_memory_tier
@small_devices
def test_reset_succeeds_and_spoils_no_store_in_flight(
    testbed: EmulatedTestbed, layout: str, blocks: int
) -> None:
    reset_during_a_store(testbed, layout, blocks, PATIENT)


@pytest.mark.no_memory_tier
@pytest.mark.parametrize("bug", ["store_without_holding_blocks", "reset_without_taking_blocks_again"])
def test_planted_bug_is_caught(testbed: EmulatedTestbed, bug: str) -> None:
    with pytest.raises(WrongKvError):
        reset_during_a_store(testbed, "dense", 56, f"tests.support.emulated_bugs:{bug}")


@small_devices
def test_busy_engine_on_a_full_device_loses_no_store(
    testbed: EmulatedTestbed, layout: str, blocks: int
) -> None:
    engine = testbed.engine(
        LAYOUTS[layout],
        blocks=blocks,
        options=SMALL_BUFFERS,
        flags=FLAGS,
        gpu=Gpu(copy_delay=10),
        setup=PATIENT,
    )
    prompts = [testbed.tokens(STORED + 1) for _ in range(16)]
    engine.complete_all(prompts, 40)
    assert engine.stats().metrics["akv_store_dropped_blocks"] == 0
    testbed.evict(engine)
    assert [reply.external_tokens for reply in engine.complete_all(prompts)] == [STORED] * len(prompts)
    testbed.assert_clean(engine)


@small_devices
@pytest.mark.parametrize("fault", ["store hang", "store delay ms=1500"])
@WITH_AND_WITHOUT_MEMORY
def test_engine_takes_its_blocks_back_from_a_slow_card(
    testbed: EmulatedTestbed, layout: str, blocks: int, fault: str
) -> None:
    options = SMALL_BUFFERS | {"io_timeout": 600}  # No timeout ends the stores.
    engine = testbed.engine(LAYOUTS[layout], blocks=blocks, options=options, flags=FLAGS)
    with testbed.card_fault(fault):
        replies = engine.serve([testbed.tokens(STORED + 1) for _ in range(8)], 40)
        assert [len(reply.token_ids) for reply in replies] == [40] * 8
        has_memory_tier = testbed.counter("memory_tier_limit_bytes") > 0
        assert engine.stats().metrics["akv_store_dropped_blocks"] > 0 or has_memory_tier


@WITH_AND_WITHOUT_MEMORY
def test_stopping_worker_finishes_stores_that_outlast_the_io_timeout(testbed: EmulatedTestbed) -> None:
    """Ctrl-C, or the end of a script, stops a worker without further steps."""
    options = SMALL_BUFFERS | {"io_timeout": 2}  # Less than all stores need, but much more than one needs.
    engine = testbed.engine(LAYOUTS["dense"], options=options, flags=FLAGS)
    prompt = testbed.tokens(STORED + 1)
    with testbed.card_fault("store delay ms=100"):
        engine.serve([prompt], 2)
        engine.shutdown()
        assert testbed.counter("backlog_blocks") == 0
    assert LOST_STORES not in testbed.read_log(engine)
    successor = testbed.engine(LAYOUTS["dense"], options=SMALL_BUFFERS, flags=FLAGS)
    assert successor.complete(prompt).external_tokens == STORED


@pytest.mark.no_memory_tier
def test_stopping_worker_reports_the_stores_that_a_hung_gateway_loses(testbed: EmulatedTestbed) -> None:
    engine = testbed.engine(LAYOUTS["dense"], options=SMALL_BUFFERS | {"io_timeout": 1}, flags=FLAGS)
    dataplane = testbed.cluster.gateway.dataplane
    with testbed.card_fault("store delay ms=250"):
        engine.serve([testbed.tokens(STORED + 1)], 2)
        dataplane.suspend()
        try:
            engine.shutdown()
        finally:
            dataplane.resume()
    assert LOST_STORES in testbed.read_log(engine)


@pytest.mark.parametrize("layout", [pytest.param("dense", marks=pytest.mark.gate), "recurrent"])
@pytest.mark.parametrize("is_asynchronous", [True, False])
def test_sleep_without_a_drain_stores_no_discarded_kv(
    testbed: EmulatedTestbed, layout: str, is_asynchronous: bool
) -> None:
    engine = testbed.engine(LAYOUTS[layout], flags={"async_scheduling": is_asynchronous})
    # In each case, the last step completes a chunk.
    for prompt_tokens, reply_tokens in [(600, 1), (500, 13)]:
        chat = testbed.tokens(prompt_tokens)
        chat += engine.serve([chat], reply_tokens)[0].token_ids
        engine.sleep_and_wake(drain=False)
        testbed.evict(engine)
        engine.complete(chat)  # The engine checks every byte that it loads.
        testbed.evict(engine)
        assert engine.complete(chat).external_tokens >= STORED
    testbed.assert_clean(engine)
