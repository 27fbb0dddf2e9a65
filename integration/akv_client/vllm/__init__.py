"""vLLM integration. `AkvConnector` is here; the `OffloadingConnector` tier is in `akv_client.vllm.tier`."""

from akv_client.vllm.connector import AkvConnector

__all__ = ["AkvConnector"]
