"""Restores never take the device blocks that their requests need in order to go on."""

import pytest

from bench.vllm.emulated.layouts import DEEPSEEK_V4, LAYOUTS, WINDOW, Layout
from tests.support.emulated_testbed import EmulatedTestbed

pytestmark = pytest.mark.nightly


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


@pytest.mark.parametrize(
    ("layout", "blocks"), [("dense", 70), ("window", 116), ("recurrent", 44), ("deepseek_v4", 280)]
)
def test_failed_loads_do_not_block_the_queue(testbed: EmulatedTestbed, layout: str, blocks: int) -> None:
    # A recompute can need the blocks of a load behind it, and a load leaves room for a recompute behind it.
    flags = {"max_model_len": 1280, "max_num_batched_tokens": 256}
    engine = testbed.engine(LAYOUTS[layout], blocks=blocks, flags=flags)
    chats = [testbed.tokens(length) for length in (257, 513, 769, 1025) * 3]
    for reads in range(0, 60, 3):
        for chat in chats:
            engine.complete(chat)
        testbed.evict(engine)
        testbed.random.shuffle(chats)
        with testbed.card_fault(f"retrieve error status=0x87 after={reads} count=2"):
            engine.complete_all([chat + testbed.tokens(testbed.random.randrange(150)) for chat in chats], 80)
    assert engine.stats().metrics["akv_load_failed_blocks"] > 0
    testbed.assert_clean(engine)
