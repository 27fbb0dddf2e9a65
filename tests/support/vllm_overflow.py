"""Concurrent chats that overflow the KV cache of a real vLLM server."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle
from uuid import uuid4

from bench.vllm.server import Completion, VllmServer
from tests.support.engine_testbed import assert_same_output
from tests.support.vllm_testbed import VllmTestbed

# The recurrent kernel's rounding depends on its chunks of this many tokens. If every prefill resumes at a
# chunk boundary, even 16-bit output does not depend on the batching, so any difference indicates a wrong
# block.
KERNEL_CHUNK = 64
_TURNS = 2


def verify_overflowing_chats(
    testbed: VllmTestbed, engines: Sequence[VllmServer], reference: VllmServer, chats: int
) -> None:
    """Send each turn of all chats at once, then restore each prompt alone and compare its output.

    Args:
        testbed: Supplies the prompts, which start with 133 to 453 tokens and grow by 64.
        engines: Each engine restores the prompts that the previous engine stored, and computes the next turn.
        reference: Computes the expected output, with a salt that defeats any cache.
        chats: The number of concurrent requests.
    """

    def uncached(prompt: list[int]) -> Completion:
        return reference.complete(prompt, max_tokens=2, cache_salt=uuid4().hex)

    prompts = [testbed.tokens(testbed.random.randint(2, 7) * KERNEL_CHUNK + 5) for _ in range(chats)]
    rotation = cycle(engines)
    engine = next(rotation)
    for turn in range(_TURNS):
        reply_lengths = [testbed.random.randint(1, 8) for _ in prompts]
        with ThreadPoolExecutor(chats) as pool:
            replies = list(pool.map(engine.complete, prompts, reply_lengths))
        testbed.evict(engine)

        engine = next(rotation)
        cached_tokens = 0
        for prompt in prompts:
            restored = engine.complete(prompt, max_tokens=2)
            assert_same_output(restored, uncached(prompt))
            cached_tokens += restored.cached_tokens
        # An overloaded engine may shed stores, so the first turn needs only one hit. Later turns also find
        # the blocks that were stored when each prompt ran alone.
        assert cached_tokens > (sum(map(len, prompts)) / 2 if turn else 0)
        testbed.evict(engine)

        for prompt, reply in zip(prompts, replies, strict=True):
            prompt.extend(reply.token_ids + testbed.tokens(KERNEL_CHUNK - len(reply.token_ids)))
