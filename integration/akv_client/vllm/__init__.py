"""vLLM integration: `AkvConnector`, which is built on vLLM's offloading framework."""

import vllm

# The framework is internal to vLLM and changes with every release.
if not vllm.__version__.startswith("0.35."):
    raise ImportError(f"akv supports vLLM 0.35.x, but vLLM {vllm.__version__} is installed")

from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

from akv_client.vllm.connector import AkvConnector

# MultiConnector finds the class of a child's statistics by its registered name.
KVConnectorFactory.register_connector("AkvConnector", __name__, "AkvConnector")

__all__ = ["AkvConnector"]
