"""Checksums the checkpoint data that a model keeps outside its parameters and persistent buffers.

A model's `load_weights` may put such data into any attribute of a module. Other attributes hold scratch
memory, which differs between equal engines, so the checksum cannot include them all. An attribute counts if
loading the checkpoint has changed its value, or if its name is in `_KNOWN_NAMES`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch

from akv_client.identity.checksum import checksum_each
from akv_client.identity.keys import fingerprint

# The engines' own models keep checkpoint data under these names, which count even if akv has not observed the
# load. That happens with some model loaders, and without akv's plugin.
_KNOWN_NAMES = {
    "_fuse_alpha",
    "diar_kernel",
    "engram_gate_basis",
    "hot_token_id",
    "mask_embedding",
    "token_map",
    "token_ordering",
    # SGLang's MLA computes with these copies of a projection, which some weight updates do not refresh.
    "w_kc",
    "w_vc",
}
# A larger attribute may be a mapping of a table on a disk, so only its identity is compared.
_MAX_COMPARED_BYTES = 256 << 20

_Place = tuple[int, str]  # The index of a module, and the name of its attribute.

_initial_values: WeakKeyDictionary[torch.nn.Module, dict[str, object]] = WeakKeyDictionary()
_loaded_names: WeakKeyDictionary[torch.nn.Module, set[str]] = WeakKeyDictionary()


def begin_load(modules: Iterable[torch.nn.Module]) -> None:
    """Record the attributes of modules before their first load. Modules with a record are skipped."""
    new = [module for module in modules if module not in _initial_values]
    _initial_values.update(zip(new, _comparable_values(new), strict=True))


def end_load(modules: Iterable[torch.nn.Module]) -> None:
    """Add the attributes that have changed since `begin_load` to all later checksums."""
    new = [module for module in modules if module in _initial_values and module not in _loaded_names]
    for module, values in zip(new, _comparable_values(new), strict=True):
        initial = _initial_values[module]
        _loaded_names[module] = {name for name, value in values.items() if value != initial.get(name)}


def checksum_attributes(modules: Iterable[torch.nn.Module]) -> bytes:
    """Checksum the attributes that hold checkpoint data, and block until the device has read them.

    Raises:
        RuntimeError: A tensor cannot be read, or the device is out of memory.
    """
    values = {
        (index, name): value
        for index, module in enumerate(modules)
        for name, value in _data_attributes(module).items()
        if name in _KNOWN_NAMES or name in _loaded_names.get(module, ())
    }
    return fingerprint(sorted(_describe(values).items()))


def _is_data(value: object) -> bool:
    if isinstance(value, torch.Tensor):
        is_plain = type(value) is torch.Tensor and value.layout is torch.strided
        return is_plain and value.untyped_storage().nbytes() > 0
    if isinstance(value, (list, tuple)):
        return bool(value) and all(type(item) in (int, float) for item in value)
    return type(value) in (int, float, np.ndarray)


def _data_attributes(module: torch.nn.Module) -> dict[str, Any]:
    """Return a module's tensors, arrays and numbers, except for its parameters and persistent buffers."""
    buffers = {name: module._buffers.get(name) for name in module._non_persistent_buffers_set}
    values = vars(module) | buffers
    for name, value in vars(module).items():
        if type(value) in (dict, list, tuple) and name not in ("_buffers", "_parameters"):
            items = value.items() if isinstance(value, dict) else enumerate(value)
            values |= {f"{name}[{key}]": item for key, item in items if isinstance(item, torch.Tensor)}
    return {name: value for name, value in values.items() if _is_data(value)}


def _describe(values: Mapping[_Place, Any]) -> dict[_Place, object]:
    tensors = {place: value for place, value in values.items() if isinstance(value, torch.Tensor)}
    descriptions: dict[_Place, object] = dict(zip(tensors, checksum_each(tensors.values()), strict=True))
    for place, value in values.items():
        if isinstance(value, np.ndarray):
            descriptions[place] = fingerprint(value.tobytes())
        elif place not in tensors:
            descriptions[place] = repr(value)
    return descriptions


def _comparable_values(modules: list[torch.nn.Module]) -> list[dict[str, object]]:
    """Describe each module's attributes, for a comparison within this process."""
    values = {
        (index, name): id(value) if getattr(value, "nbytes", 0) > _MAX_COMPARED_BYTES else value
        for index, module in enumerate(modules)
        for name, value in _data_attributes(module).items()
    }
    try:
        descriptions = _describe(values)
    except RuntimeError:  # The model's load must not fail, so every attribute counts as changed.
        descriptions = {place: object() for place in values}
    by_module: list[dict[str, object]] = [{} for _ in modules]
    for (index, name), description in descriptions.items():
        by_module[index][name] = description
    return by_module
