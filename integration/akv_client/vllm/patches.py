"""Lists every vLLM function that akv patches. The list must not grow: to add a patch, remove another.

All of these patches detect loads and updates of weights, which vLLM's connector API does not report.

The patch of the executor's RPCs also lets the workers describe their KV layouts at the start. Before 0.35,
only one connector can use vLLM's own handshake for that, and NIXL needs it.
"""

from akv_client.compat.hooks import Patch

CHOOSE_FILES = Patch(
    "vllm.model_executor.model_loader.default_loader:DefaultModelLoader",
    "_prepare_weights",
    reason="Only this function knows the checkpoint's files after their download and before they are read.",
)
END_LOAD = Patch(
    "vllm.model_executor.model_loader.base_loader",
    "process_weights_after_loading",
    reason="After this call, kernels may keep the weights where no checksum can read them.",
)
LOAD_ADAPTER = Patch(
    "vllm.lora.worker_manager:WorkerLoRAManager",
    "_load_adapter",
    reason="A worker reads an adapter again after an eviction, and the files may have changed meanwhile.",
)
CALL_WORKERS = Patch(
    "vllm.v1.executor.abstract:Executor",
    "collective_rpc",
    reason="The scheduler must defer lookups after any call that can update the workers' weights. "
    "The patch also gives `handshake_rpc.py` the executor.",
)
LOAD_WEIGHTS = Patch(
    "torch.nn:Module",
    "load_weights",
    reason="A trainer in a worker's process calls this method of a model without going through the executor.",
)
RESET_PREFIX_CACHE = Patch(
    "vllm.v1.core.block_pool:BlockPool",
    "reset_prefix_cache",
    reason="A reset is the only sign of a direct write to the tensors, and fails while stores hold blocks.",
)
