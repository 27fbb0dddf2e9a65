"""Records the files from which vLLM reads a model, and the checksum of the tensors that it has read."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from vllm.config import get_current_vllm_config_or_none
from vllm.model_executor.model_loader.reload.layerwise import LAYERWISE_INFO

from akv_client.identity import attributes
from akv_client.identity.snapshot import FileSnapshot
from akv_client.vllm.patches import CHOOSE_FILES, END_LOAD
from akv_client.vllm.weights.tensors import checksum_layers


class Load(NamedTuple):
    """A record of the weights that vLLM loaded for one model, such as the target or a draft.

    Attributes:
        engine: The `instance_id` of the engine's configuration.
        snapshots: The state of the files of each source of weights. Empty unless the default loader was used.
        blind_spot: The reason why `checksum` does not cover all weights, or None if it does.
    """

    engine: str
    snapshots: list[FileSnapshot]
    checksum: bytes
    blind_spot: str | None


loads: WeakKeyDictionary[torch.nn.Module, Load] = WeakKeyDictionary()
_snapshots_by_loader: WeakKeyDictionary[object, list[FileSnapshot]] = WeakKeyDictionary()


def _current_engine() -> str | None:
    """Return the `instance_id` of the engine that is loading a model, or None if it does not use akv."""
    config = get_current_vllm_config_or_none()
    return config.instance_id if config and "akv_client" in repr(config.kv_transfer_config) else None


def _choose_files(choose: Callable[..., Any], loader: object, *args: Any, **kwargs: Any) -> Any:
    result = choose(loader, *args, **kwargs)
    if _current_engine():
        _folder, files, *_ = result
        _snapshots_by_loader.setdefault(loader, []).append(FileSnapshot(files, flush=True))
        attributes.begin_load(LAYERWISE_INFO)  # vLLM has created the layers, and has read no weights yet.
    return result


def _end_load(repack: Callable[..., None], model: torch.nn.Module, *args: Any, **kwargs: Any) -> None:
    if engine := _current_engine():
        snapshots = [snapshot for sources in _snapshots_by_loader.values() for snapshot in sources]
        _snapshots_by_loader.clear()
        for snapshot in snapshots:
            snapshot.confirm()
        attributes.end_load(model.modules())
        loads[model] = Load(engine, snapshots, *checksum_layers(model))
    repack(model, *args, **kwargs)


@functools.cache
def install() -> None:
    """Patch the loader, once per process."""
    CHOOSE_FILES.apply(_choose_files)
    END_LOAD.apply(_end_load)
