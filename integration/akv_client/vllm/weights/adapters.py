"""Identifies each LoRA adapter at the moment when a worker loads it."""

from __future__ import annotations

import functools
import glob
import os
import weakref
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from typing import NamedTuple

import msgspec
import torch
from vllm.config import LoRAConfig
from vllm.logger import init_logger
from vllm.lora.lora_model import LoRAModel
from vllm.lora.model_manager import LoRAModelManager
from vllm.lora.request import LoRARequest
from vllm.lora.utils import get_adapter_absolute_path
from vllm.lora.worker_manager import WorkerLoRAManager
from vllm.model_executor.model_loader.reload.layerwise import LAYERWISE_INFO

from akv_client.identity.background import run_in_background
from akv_client.identity.checksum import checksum_tensors
from akv_client.identity.keys import fingerprint
from akv_client.identity.snapshot import FileSnapshot
from akv_client.vllm.compat import adapter_in_request
from akv_client.vllm.patches import LOAD_ADAPTER
from akv_client.vllm.support import UnsupportedError
from akv_client.vllm.weights.messages import Identity

logger = init_logger("vllm.akv")

_MAX_REMEMBERED_HASHES = 4096


class _Files(NamedTuple):
    """The version of an adapter's files, and their content hash, which is computed in the background."""

    version: bytes
    digest: Future[bytes]

    def identity(self) -> Identity:
        return Identity(self.version, self.digest.result() if self.digest.done() else None)


_origins: weakref.WeakKeyDictionary[LoRAModel, _Files | Identity] = weakref.WeakKeyDictionary()
_hashes: dict[bytes, Future[bytes]] = {}  # Content hashes by `FileSnapshot.version`, oldest first.
_patch_once = functools.cache(LOAD_ADAPTER.apply)


def _private_digest() -> bytes:
    logger.warning("akv: a LoRA adapter shares no blocks, because its files are unknown or have changed")
    return os.urandom(32)


def _snapshot(directory: str) -> FileSnapshot:
    pattern = os.path.join(glob.escape(os.path.expanduser(directory)), "adapter_*")
    # Unlike pathlib, `glob` and `os.path.isfile` do not raise an error for an inaccessible path.
    return FileSnapshot(filter(os.path.isfile, glob.glob(pattern)))


def _hash(snapshot: FileSnapshot) -> _Files:
    if snapshot.version not in _hashes:
        _hashes[snapshot.version] = run_in_background(lambda: snapshot.digest() or _private_digest())
    if len(_hashes) > _MAX_REMEMBERED_HASHES:
        del _hashes[next(iter(_hashes))]
    return _Files(snapshot.version, _hashes[snapshot.version])


def _identify_tensors(peft_config: object, tensors: Mapping[str, torch.Tensor]) -> Identity:
    tensors = dict(sorted(tensors.items()))
    shapes = {name: [tensor.shape, tensor.dtype] for name, tensor in tensors.items()}
    digest = fingerprint([peft_config, shapes, checksum_tensors(tensors.values())])
    return Identity(digest, digest)


def _load_adapter(
    load: Callable[..., LoRAModel], manager: WorkerLoRAManager, lora_request: LoRARequest
) -> LoRAModel:
    if type(lora_request) is not LoRARequest:
        adapter = load(manager, lora_request)
        if content := adapter_in_request(lora_request):
            _origins[adapter] = _identify_tensors(*content)
        return adapter
    # Resolve a Hub repository to a directory only once, so that the snapshot and vLLM see the same files.
    directory = get_adapter_absolute_path(lora_request.lora_path)
    snapshot = _snapshot(directory)
    adapter = load(manager, msgspec.structs.replace(lora_request, lora_path=directory))
    if snapshot.confirm():
        _origins[adapter] = _hash(snapshot)
    return adapter


def observe_adapters(config: LoRAConfig) -> list[LoRAModelManager]:
    """Patch vLLM's adapter loader to record the identity of every adapter that it loads from now on.

    Returns:
        The LoRA managers in this process that were created with `config`.

    Raises:
        UnsupportedError: No such manager was found.
    """
    _patch_once(_load_adapter)
    managers = [getattr(layer, "lora_manager", None) for layer in LAYERWISE_INFO]
    if own := [manager for manager in managers if manager is not None and manager.lora_config is config]:
        return own
    raise UnsupportedError("LoRA on a model that vLLM did not construct", "use one of vLLM's own loaders")


def loaded_adapters(managers: Iterable[LoRAModelManager]) -> dict[int, Identity]:
    """Return the identities of the loaded adapters by `lora_int_id`, without blocking."""
    identities = {}
    for manager in managers:
        for number, adapter in manager.list_adapters().items():
            # RL frameworks replace `_load_adapter`, which bypasses akv's patch. The content of such an
            # adapter is unknown, so it gets a random identity.
            if adapter not in _origins:
                digest = _private_digest()
                _origins[adapter] = Identity(digest, digest)
            origin = _origins[adapter]
            identities[number] = origin.identity() if isinstance(origin, _Files) else origin
    return identities


def adapter_on_disk(path: str) -> Identity | None:
    """Identify the adapter that is at `path` now, or return None if it has no local files."""
    snapshot = _snapshot(path)
    return _hash(snapshot).identity() if snapshot.confirm() else None
