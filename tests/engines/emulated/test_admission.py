"""Restores never take the device blocks that their requests need in order to go on."""

import pytest

from bench.vllm.emulated.layouts import DEEPSEEK_V4, DENSE, RECURRENT, WINDOW, Layout
from tests.support.emulated_replica import LORA_FLAGS
from tests.support.emulated_testbed import EmulatedTestbed

pytestmark = [pytest.mark.gate, pytest.mark.no_memory_tier, pytest.mark.usefixtures("always_load")]


@pytest.mark.parametrize(
    ("layout", "blocks", "requests"),
    [(WINDOW, 116, 3), (DEEPSEEK_V4, 280, 10)],
    ids=["window", "deepseek_v4"],
)
def test_restores_leave_room_for_the_windows_of_a_prefill(
    testbed: EmulatedTestbed, layout: Layout, blocks: int, requests: int
) -> None:
    # All restores fit on the device together, but then none of their next steps does.
    flags = {"max_model_len": 1280, "max_num_batched_tokens": 256}
    engine = testbed.engine(layout, blocks=blocks, flags=flags)
    chats = [testbed.tokens(769) for _ in range(requests)]
    for chat in chats:
        engine.complete(chat)
    testbed.evict(engine)

    with testbed.card_fault("retrieve delay ms=20"):
        replies = engine.complete_all([chat + testbed.tokens(255) for chat in chats])
    assert [reply.cached_tokens for reply in replies] == [768] * requests
    testbed.assert_clean(engine)


@pytest.mark.parametrize(("layout", "blocks"), [(WINDOW, 116), (RECURRENT, 44)], ids=["window", "recurrent"])
def test_recompute_finds_room_beside_the_other_restores(
    testbed: EmulatedTestbed, layout: Layout, blocks: int
) -> None:
    # A request needs more blocks to recompute than its failed load held. The request stays in the queue
    # ahead of the loads that hold the remaining blocks.
    engine = testbed.engine(
        layout, blocks=blocks, flags={"max_model_len": 1280, "max_num_batched_tokens": 256}
    )
    chats = [testbed.tokens(769) for _ in range(6)]
    engine.complete_all(chats)
    testbed.evict(engine)
    with testbed.card_fault("retrieve error status=0x87 count=1"):
        engine.complete_all(chats)
    assert engine.stats().metrics["akv_load_failed_blocks"] > 0
    testbed.assert_clean(engine)


@pytest.mark.usefixtures("small_chunks")
def test_restore_does_not_wait_for_the_blocks_of_a_recompute_behind_it(testbed: EmulatedTestbed) -> None:
    flags = LORA_FLAGS | {"max_model_len": 1024, "scheduling_policy": "priority"}
    engine = testbed.engine(DENSE, blocks=60, flags=flags, options={"io_timeout": 0.5})
    for name in ("first", "second"):
        engine.write_adapter(name, 0)
        engine.load_adapter(name)
    failing, urgent = (testbed.tokens(993) for _ in range(2))  # The device holds only one of them.
    engine.complete(failing, adapter="first")
    engine.complete(urgent)
    testbed.evict(engine)

    with testbed.card_fault("retrieve hang"):
        engine.submit(failing, adapter="first", priority=1)
        testbed.step_until(engine, testbed.affected_cards, "the load")
        # Its adapter takes the only slot, so that vLLM puts the failed request back into the queue.
        other = engine.submit(testbed.tokens(1), 500, adapter="second")
        steps = engine.stats().steps
        testbed.step_until(engine, lambda: engine.stats().steps > steps, "the other adapter")
        engine.submit(urgent)
        testbed.step_until(
            engine, lambda: engine.stats().metrics["akv_load_failed_blocks"], "the load to fail"
        )
        engine.step(4)
    engine.abort(other)
    testbed.assert_clean(engine)
