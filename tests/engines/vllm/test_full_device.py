"""Blocks are stored intact while the device's KV cache is full and vLLM reuses them at once."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from bench.vllm.server import VllmServer
from tests.support.vllm_testbed import VllmTestbed

# The recurrent kernel rounds in chunks of this many tokens. If every prefill resumes between two chunks, the
# output does not depend on the batches even in 16 bits, so any difference is a wrong block.
KERNEL_CHUNK = 64


@pytest.mark.parametrize("engine", ["state"], indirect=True)
def test_prompts_that_overflow_the_device_are_restored_intact(
    testbed: VllmTestbed, engine: VllmServer
) -> None:
    prompts = [testbed.tokens(testbed.random.randint(2, 7) * KERNEL_CHUNK + 5) for _ in range(256)]
    reply_lengths = [testbed.random.randint(1, 8) for _ in prompts]
    with ThreadPoolExecutor(64) as pool:
        list(pool.map(engine.complete, prompts, reply_lengths))
    testbed.evict(engine)
    cached = sum(testbed.verify(engine, prompt, max_tokens=2).cached_tokens for prompt in prompts)
    assert cached > sum(map(len, prompts)) / 2
