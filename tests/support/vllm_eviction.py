"""Gives two of vLLM's pools the same random transfers, and checks that akv's policy evicts as LRU does.

It runs in the engines' environment, and prints the number of evictions during which chunks were pinned.
"""

from __future__ import annotations

import random

from akv_client.vllm.paths.eviction import POLICY_NAME
from vllm.v1.kv_offload.base import LookupResult, OffloadKey, ReqContext, StoreTrigger, make_offload_key
from vllm.v1.kv_offload.cpu.manager import CPUOffloadingManager

_POOL_CHUNKS = 24
_REQUESTS = 2000


def evictions(policy: str, seed: int) -> list[tuple[list[OffloadKey], bool]]:
    """Return the chunks that each store evicted, and whether any chunks were pinned at the time."""
    choices = random.Random(seed)
    pool = CPUOffloadingManager(_POOL_CHUNKS, cache_policy=policy)
    reads: list[tuple[list[OffloadKey], ReqContext]] = []
    history = []
    for number in range(_REQUESTS):
        prompt = choices.randrange(12)
        keys = [make_offload_key(bytes([prompt, block]), 0) for block in range(choices.randint(1, 8))]
        positions = {key: 1 + index for index, key in enumerate(keys)}
        context = ReqContext(str(number), _offload_key_positions=positions)
        pool.on_new_request(context)
        if output := pool.prepare_store(keys, context, trigger=StoreTrigger.ON_COMPUTE):
            history.append((output.evicted_keys, bool(reads)))
            success = choices.random() < 0.9
            pool.complete_store(
                output.keys_to_store, context, trigger=StoreTrigger.ON_COMPUTE, success=success
            )
        ready = [key for key in keys if pool.lookup(key, context) is LookupResult.HIT]
        pool.prepare_load(ready, context)
        reads.append((ready, context))
        pool.on_request_finished(context)
        while reads and choices.random() < 0.6:
            pool.complete_load(*reads.pop(choices.randrange(len(reads))))
        if choices.random() < 0.01:
            pool.reset_cache()
            reads.clear()
    return history


def main() -> None:
    while_pinned = 0
    for seed in range(5):
        expected = evictions("lru", seed)
        assert evictions(POLICY_NAME, seed) == expected, f"seed {seed}"
        while_pinned += sum(bool(keys) and has_pins for keys, has_pins in expected)
    print(while_pinned)


if __name__ == "__main__":
    main()
