"""Runs SGLang's server with HiCache on a CPU. Takes the arguments of the `sglang` command.

SGLang's wheel is built for CUDA. Importing this module replaces the GPU-only parts: kernel packages, streams,
host memory pinning, and the copies between the device pool and the host pool. The scheduler, radix tree,
cache controller and host pool are unchanged.
"""

import multiprocessing
import os
import pkgutil
import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from typing import Any
from unittest.mock import MagicMock, patch

import torch
from sglang import _platform_stubs as stubs

UNUSED_PACKAGES = (
    "sgl_kernel",
    "soundfile",
    "torchvision",
    "sglang.srt.multimodal.exact_gpu_image_preprocess",
)


class UnusedPackageImporter:
    """Provides empty modules for packages that SGLang imports, but does not call for a text model on CPU."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        loader: Any = self
        return ModuleSpec(name, loader, is_package=True) if name.startswith(UNUSED_PACKAGES) else None

    def create_module(self, spec: ModuleSpec) -> Any:
        return MagicMock(__path__=[], __spec__=spec)

    def exec_module(self, module: object) -> None:
        pass


def replace_gpu_packages() -> None:
    # These check once for optional packages, and must not find the substitutes.
    import_module("torch._dynamo")
    import_module("transformers.utils").is_torchvision_available()
    sys.meta_path.insert(0, UnusedPackageImporter())
    # SGLang has its own substitutes for Triton and streams, which it installs only on Apple hardware.
    with (
        patch("sys.platform", "darwin"),
        patch("platform.machine", return_value="arm64"),
        patch("torch.backends.mps.is_available", return_value=True),
    ):
        stubs.install_platform_stubs()
    for name in ("Stream", "Event", "current_stream"):
        setattr(torch.cpu, name, getattr(stubs, name))


def load_layer(
    src_ptrs: Sequence[Any],
    dst_ptrs: Sequence[Any],
    src_indices: Any,
    dst_indices: Any,
    layer_id: int,
    page_size: int,
) -> None:
    """Copy one layer from a `page_first_direct` host pool, which is indexed by [page, layer, token]."""
    for host, device in zip(src_ptrs, dst_ptrs, strict=True):
        device[dst_indices] = host[src_indices // page_size, layer_id, src_indices % page_size]


def back_up_layers(
    src_ptrs: Sequence[Any], dst_ptrs: Sequence[Any], src_indices: Any, dst_indices: Any, page_size: int
) -> None:
    """Copy all layers of K, and then of V, to a `page_first_direct` host pool."""
    for index, device in enumerate(src_ptrs):
        part, layer = divmod(index, len(src_ptrs) // len(dst_ptrs))
        dst_ptrs[part][dst_indices // page_size, layer, dst_indices % page_size] = device[src_indices]


def replace_host_transfers() -> None:
    package = "sglang.srt.mem_cache.pool_host"
    vars(import_module(f"{package}.common")).update(_cuda_host_register=lambda *_: None)
    vars(import_module(f"{package}.base")).update(HICACHE_HOST_MEMORY_RESERVE_BYTES=0)  # 10 GiB by default.
    for attention in ("mha", "mla"):
        vars(import_module(f"{package}.{attention}")).update(
            transfer_kv_per_layer_direct_pf_lf=load_layer, transfer_kv_all_layer_direct_lf_pf=back_up_layers
        )


def skip_unused_models() -> None:
    """Save the time that SGLang takes to import several hundred model classes."""
    models = {module.name for module in pkgutil.iter_modules(import_module("sglang.srt.models").__path__)}
    os.environ["SGLANG_DISABLED_MODEL_ARCHS"] = ",".join(models - {"llama", "deepseek_v2"})


def use_portable_code() -> None:
    """Avoid the parts of SGLang's CPU support that need its Xeon kernels or one NUMA node per rank."""
    rope = import_module("sglang.srt.layers.rotary_embedding.factory")
    vars(rope).update(get_rope_cpu=lambda *arguments: rope.get_rope(*arguments[:-1]))
    vars(import_module("sglang.srt.utils.numa_utils")).update(init_threads_binding=lambda **_: None)
    # The plain PyTorch attention can read MLA's cache only in its latent form.
    mla = import_module("sglang.srt.models.deepseek_common.attention_backend_handler")
    mla.AttentionBackendRegistry.register("torch_native", lambda *_: mla.AttnForwardMethod.MLA)


skip_unused_models()
replace_gpu_packages()
replace_host_transfers()
use_portable_code()

if __name__ == "__main__":
    # Without CUDA, forking is safe, and saves importing SGLang again in every process.
    multiprocessing.set_start_method("fork")
    with patch("multiprocessing.set_start_method"):
        import_module("sglang.cli.main").main()
