"""`AkvConnector` in a vLLM that zeroes reused blocks, as it does for recurrent models.

Those run on CPU only in 16 bits, where the output depends on the batches, so a test could not tell a zeroed
block from rounding. Imported by vLLM, in the engine's environment.
"""

from akv_client.vllm import AkvConnector
from vllm.v1.kv_cache_interface import KVCacheConfig

KVCacheConfig.has_mixed_precision_kv_cache = True

__all__ = ["AkvConnector"]
