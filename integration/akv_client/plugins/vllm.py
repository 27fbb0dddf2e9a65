"""Records the files from which vLLM's default loader reads a model."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
from vllm.config import get_current_vllm_config_or_none
from vllm.model_executor.model_loader.default_loader import DefaultModelLoader

from akv_client.compat.hooks import wrap
from akv_client.identity.snapshot import FileSnapshot


@dataclass
class Load:
    """The load of one model, such as the target or a draft.

    Attributes:
        engine: The `instance_id` of the engine's configuration.
        snapshots: One for each source of weights, from before vLLM read it.
        error: The reason why the snapshots are not known to show what was read.
    """

    engine: str
    snapshots: list[FileSnapshot] = field(default_factory=list)
    error: OSError | None = None


_loads: weakref.WeakKeyDictionary[torch.nn.Module, Load] = weakref.WeakKeyDictionary()
_running: dict[DefaultModelLoader, Load] = {}


def loads_of(engine: str) -> list[Load]:
    """Return this process's loads for the engine with this `instance_id`, oldest first."""
    return [load for load in _loads.values() if load.engine == engine]


def _prepare_weights(
    prepare: Callable[..., Any], loader: DefaultModelLoader, *args: Any, **kwargs: Any
) -> Any:
    result = prepare(loader, *args, **kwargs)
    if load := _running.get(loader):
        _folder, files, *_ = result
        try:
            load.snapshots.append(FileSnapshot(files))
        except OSError as error:
            load.error = error
    return result


def _load_weights(
    load_weights: Callable[..., None],
    loader: DefaultModelLoader,
    model: torch.nn.Module,
    model_config: object,
) -> None:
    config = get_current_vllm_config_or_none()
    if config is None or config.kv_transfer_config is None or model in _loads:
        load_weights(loader, model, model_config)
        return
    load = Load(config.instance_id)
    _running[loader] = load
    try:
        load_weights(loader, model, model_config)
    finally:
        del _running[loader]
    try:
        for snapshot in load.snapshots:
            snapshot.confirm()
    except OSError as error:
        load.error = error
    _loads[model] = load


@functools.cache
def install() -> None:
    """Hook into the loader, once per process."""
    wrap(DefaultModelLoader, "_prepare_weights", _prepare_weights)
    wrap(DefaultModelLoader, "load_weights", _load_weights)
