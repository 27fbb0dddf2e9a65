"""Like `server`, but its engines have the layers of vLLM's own model classes on a fake H100."""

import importlib
import sys

from bench.vllm.emulated import hopper
from bench.vllm.emulated.layouts import Layout

# The first engine imports the code that most models share.
_FIRST_MODEL = {"architectures": ["Qwen3MoeForCausalLM"], "model_type": "qwen3_moe", "num_hidden_layers": 1}


def main(address: str) -> None:
    hopper.install()
    # vLLM chooses a platform during this import, so the patches must be installed first.
    server = importlib.import_module("bench.vllm.emulated.server")
    importlib.import_module("vllm.model_executor.models.transformers")  # Saves a second for many models.
    server.main(address, Layout(_FIRST_MODEL))


if __name__ == "__main__":
    main(sys.argv[1])
