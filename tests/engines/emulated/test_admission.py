"""Restores never take the device blocks that their requests need in order to go on."""

import pytest

from bench.vllm.emulated.layouts import DEEPSEEK_V4, LAYOUTS, WINDOW, Layout
from tests.support.emulated_testbed import IO_PATHS, EmulatedTestbed, IoPath

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize("path", IO_PATHS)
@pytest.mark.parametrize(
    ("layout", "blocks", "requests"),
    [(WINDOW, 116, 3), (DEEPSEEK_V4, 280, 10)],
    ids=["window", "deepseek_v4"],
)
def test_restores_leave_room_for_the_windows_of_a_prefill(
    testbed: EmulatedTestbed, layout: Layout, blocks: int, requests: int, path: IoPath
) -> None:
    # All restores fit on the device together, but then none of their next steps does.
    flags = {"max_model_len": 1280, "max_num_batched_tokens": 256}
    engine = testbed.engine(layout, path, blocks=blocks, flags=flags)
    chats = [testbed.tokens(769) for _ in range(requests)]
    for chat in chats:
        engine.complete(chat)
    testbed.evict(engine)

    with testbed.card_fault("retrieve delay ms=20"):
        replies = engine.complete_all([chat + testbed.tokens(255) for chat in chats])
    assert [reply.cached_tokens for reply in replies] == [768] * requests
    testbed.assert_clean(engine)


@pytest.mark.parametrize("layout", ["dense", "window", "recurrent"])
def test_waiting_restores_leave_the_pool_room_for_stores(testbed: EmulatedTestbed, layout: str) -> None:
    model = LAYOUTS[layout]
    flags = {"max_model_len": 1024, "max_num_batched_tokens": 256}
    blocks = 4 * 1024 // model.block_size
    engine = testbed.engine(model, blocks=blocks, host_blocks=2 * blocks, flags=flags)
    hits = [testbed.tokens(length) for length in (257, 513, 1009) * 10]
    for prompt in hits:
        engine.complete(prompt)
    testbed.evict(engine)

    new = [testbed.tokens(1009) for _ in range(6)]
    engine.complete_all(new + hits)
    testbed.evict(engine)
    assert all(engine.complete(prompt).computed_tokens <= 2 * model.block_size for prompt in new)
