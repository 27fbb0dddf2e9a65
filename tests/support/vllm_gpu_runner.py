"""`AkvConnector` for a CPU worker with the GPU model runner, which it trusts to flush first as on a GPU.

Imported by vLLM, in the engine's environment.
"""

from akv_client.vllm import OffloadingConnector, support

support.runner_flushes_first = lambda config: True

__all__ = ["OffloadingConnector"]
