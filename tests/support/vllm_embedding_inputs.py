"""Prints which embeddings vLLM accepts with each of some flags. Runs in the engine's environment.

The arguments are a model and a JSON list of flags.
"""

import json
import sys
from typing import Any

from akv_client.vllm.embedding_inputs import restore
from vllm.engine.arg_utils import EngineArgs


def accepted(model: str, flags: dict[str, Any]) -> object:
    """Return the frontend's two settings, or the error with which a worker would refuse the flags."""
    config = EngineArgs(model=model, skip_tokenizer_init=True, **flags).create_engine_config()
    media = config.model_config.multimodal_config
    settings = [media.enable_mm_embeds, getattr(media, "allow_missing_mm_embeddings", False)]
    try:
        if "akv_client" in str(flags):
            restore(config)
    except ValueError as error:
        return type(error).__name__
    return settings


if __name__ == "__main__":
    print(json.dumps([accepted(sys.argv[1], flags) for flags in json.loads(sys.argv[2])]))
