"""Identifies each LoRA adapter at the moment when a worker loads it."""

from __future__ import annotations

import functools
import os
import weakref
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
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

from akv_client.identity.background import run_in_background
from akv_client.identity.checksum import checksum_tensors
from akv_client.identity.keys import fingerprint
from akv_client.identity.snapshot import FileSnapshot
from akv_client.identity.weight_messages import Identity
from akv_client.vllm.compat import adapter_in_request, hook_adapters

logger = init_logger("vllm.akv")

_MAX_REMEMBERED_HASHES = 4096


class _Files(NamedTuple):
    """An adapter's files, whose hash may still be running."""

    version: bytes
    digest: Future[bytes]

    def identity(self) -> Identity:
        return Identity(self.version, self.digest.result() if self.digest.done() else None)


_origins: weakref.WeakKeyDictionary[LoRAModel, _Files | Identity] = weakref.WeakKeyDictionary()
_managers: weakref.WeakSet[LoRAModelManager] = weakref.WeakSet()
_hashes: dict[bytes, Future[bytes]] = {}  # By the files' version, oldest first.


def _private_digest(reason: object) -> bytes:
    logger.warning("akv: a LoRA adapter shares no blocks with other engines: %s", reason)
    return os.urandom(32)


def _snapshot(directory: str) -> FileSnapshot:
    files = [file for file in Path(directory).expanduser().glob("adapter_*") if file.is_file()]
    if not files:
        raise FileNotFoundError(f"{directory} has no adapter files")
    return FileSnapshot(files)


def _hash(snapshot: FileSnapshot) -> _Files:
    def digest() -> bytes:
        try:
            return snapshot.digest()
        except OSError as error:
            return _private_digest(error)

    if snapshot.version not in _hashes:
        _hashes[snapshot.version] = run_in_background(digest)
    if len(_hashes) > _MAX_REMEMBERED_HASHES:
        del _hashes[next(iter(_hashes))]
    return _Files(snapshot.version, _hashes[snapshot.version])


def _identify_tensors(peft_config: object, tensors: Mapping[str, torch.Tensor]) -> Identity:
    tensors = dict(sorted(tensors.items()))
    shapes = {name: [tensor.shape, tensor.dtype] for name, tensor in tensors.items()}
    # The tensors can be views of a larger transfer buffer.
    checksum = checksum_tensors(tensor.contiguous().clone() for tensor in tensors.values())
    digest = fingerprint([peft_config, shapes, checksum])
    return Identity(digest, digest)


def _load_files(load: Callable[[LoRARequest], LoRAModel], request: LoRARequest) -> LoRAModel:
    directory = get_adapter_absolute_path(request.lora_path)  # A Hub repository is resolved only once.
    try:
        snapshot = _snapshot(directory)
    except OSError:
        return load(request)
    adapter = load(msgspec.structs.replace(request, lora_path=directory))
    with suppress(OSError):
        snapshot.confirm()
        _origins[adapter] = _hash(snapshot)
    return adapter


def _load_adapter(
    load: Callable[..., LoRAModel], manager: WorkerLoRAManager, lora_request: LoRARequest
) -> LoRAModel:
    if type(lora_request) is LoRARequest:
        return _load_files(functools.partial(load, manager), lora_request)
    adapter = load(manager, lora_request)
    if content := adapter_in_request(lora_request):
        _origins[adapter] = _identify_tensors(*content)
    return adapter


def _add_adapter(add: Callable[..., None], manager: LoRAModelManager, lora: LoRAModel) -> None:
    """RL frameworks replace `_load_adapter`, but their adapters too arrive here."""
    _managers.add(manager)
    add(manager, lora)


@functools.cache
def observe_adapters() -> None:
    """Hook into vLLM's loading of adapters, once per process."""
    hook_adapters(_load_adapter, _add_adapter)


def loaded_adapters(config: LoRAConfig | None) -> dict[int, Identity]:
    """Return the adapters that the worker with this `config` has in memory, by number, without blocking."""
    identities = {}
    for manager in _managers:
        if manager.lora_config is not config:
            continue
        for number, adapter in manager.list_adapters().items():
            if adapter not in _origins:
                digest = _private_digest(f"number {number} did not come from files that stayed unchanged")
                _origins[adapter] = Identity(digest, digest)
            origin = _origins[adapter]
            identities[number] = origin.identity() if isinstance(origin, _Files) else origin
    return identities


def adapter_on_disk(path: str) -> Identity | None:
    """Identify the adapter that is at `path` now, or return None if it has no local files."""
    try:
        return _hash(_snapshot(path)).identity()
    except OSError:
        return None
