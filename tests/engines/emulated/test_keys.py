"""The engine's identity reaches its keys. tests/integration/client tests the keys themselves."""

import pytest

from bench.vllm.emulated.layouts import DENSE
from tests.support.emulated_testbed import EmulatedTestbed

STORED = 512


@pytest.mark.gate
def test_blocks_are_shared_only_with_the_same_model_and_salt(testbed: EmulatedTestbed) -> None:
    prompt = testbed.tokens(STORED + 1)
    engine = testbed.engine(DENSE)
    engine.complete(prompt)
    other_model = testbed.engine(DENSE, options={"model_id": "other"})
    assert other_model.complete(prompt).cached_tokens == 0

    for salt, cached in [("alice", 0), ("bob", 0), ("alice", STORED), (None, STORED)]:
        testbed.evict(engine)
        engine.submit(prompt, cache_salt=salt)
        engine.wait_idle()
        assert [reply.cached_tokens for reply in engine.take_replies()] == [cached]
