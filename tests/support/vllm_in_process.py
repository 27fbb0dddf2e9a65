"""Runs `LLM` objects inside this process, and prints what each restores. Runs in the engines' environment.

The arguments are the connector's configuration as JSON, and two different checkpoints.
"""

import gc
import json
import sys
from typing import Any
from uuid import uuid4

from vllm import LLM, SamplingParams

PROMPT = list(range(101))


def start(connector: dict[str, Any], model: str) -> LLM:
    return LLM(
        model,
        kv_transfer_config=connector,
        skip_tokenizer_init=True,
        enforce_eager=True,
        dtype="float32",
        max_model_len=256,
        block_size=32,
        kv_cache_memory_bytes=16 << 20,
        gpu_memory_utilization=0.05,
    )


def cached_tokens(engine: LLM) -> int:
    """Run the prompt and return its cached token count. The output must equal that of an uncached run."""
    settings = SamplingParams(temperature=0, max_tokens=8, ignore_eos=True)
    [reply] = engine.generate({"prompt_token_ids": PROMPT}, settings)
    [cold] = engine.generate({"prompt_token_ids": PROMPT, "cache_salt": uuid4().hex}, settings)
    assert reply.outputs[0].token_ids == cold.outputs[0].token_ids
    return int(reply.num_cached_tokens or 0)


def main(connector: dict[str, Any], first: str, second: str) -> None:
    engine = start(connector, first)
    results: list[object] = [cached_tokens(engine)]
    try:
        results.append(cached_tokens(start(connector, second)))
    except ValueError as error:
        results.append(str(error))
    # The refused engine's layers may still exist, which akv would treat as a weight update. This request's
    # cached tokens are therefore not reported.
    cached_tokens(engine)
    for model in (second, first):
        engine.llm_engine.engine_core.shutdown()
        del engine
        gc.collect()
        engine = start(connector, model)
        results.append(cached_tokens(engine))
    print("results:", json.dumps(results), flush=True)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]), *sys.argv[2:])
