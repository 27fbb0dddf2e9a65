"""Checks the weights' checksum with the layouts that GPU kernels use. Runs in the engine's environment."""

import itertools
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
from akv_client.identity import attributes, checksum
from akv_client.vllm.weights.tensors import checksum_layers
from vllm.model_executor.model_loader.reload import record_metadata_for_reloading
from vllm.model_executor.offloader import PrefetchOffloader, set_offloader
from vllm.models.hy_v4_flash.common.engram import FlashNgramHashState

_ELEMENTS = 100
# The shape, strides and offset of each view.
_LAYOUTS = {
    "whole storage": ([4, 25], [25, 1], 0),
    "storage of a larger type": ([6, 8], [8, 1], 0),
    "padded rows": ([2, 3, 12], [48, 16, 1], 0),
    "padded columns": ([3, 5], [1, 4], 0),
    "odd offset": ([36], [1], 3),
    "every other element": ([40], [2], 0),
    "broadcast": ([4, 4], [1, 0], 0),
    "scalar": ([], [], 7),
    "empty": ([3, 0], [1, 1], 0),
}
# The ways in which a model can keep a checkpoint's tensor outside its parameters.
_LOADS: dict[str, Callable[[Any, Any], object]] = {
    "buffer": lambda layer, value: layer.buffer.data.copy_(value),
    "new buffer": lambda layer, value: layer.register_buffer("new", value, persistent=False),
    "tensor": lambda layer, value: setattr(layer, "new", value),
    "dictionary": lambda layer, value: setattr(layer, "new", {"key": value}),
    "array": lambda layer, value: setattr(layer, "new", value.numpy()),
    "list": lambda layer, value: setattr(layer, "new", value.tolist()),
    "number": lambda layer, value: setattr(layer, "new", value.item()),
}


def check_that_exactly_the_elements_count(dtype: Any, name: str) -> None:
    storage = torch.randint(256, [_ELEMENTS * dtype.itemsize], dtype=torch.uint8)
    tensor = storage.view(dtype).as_strided(*_LAYOUTS[name])
    elements = torch.arange(_ELEMENTS).as_strided(*_LAYOUTS[name]).flatten().tolist()
    original = checksum.checksum_tensors([tensor])
    assert checksum.checksum_tensors([tensor.clone()]) == original, (dtype, name)
    for byte in range(len(storage)):
        storage[byte] ^= 0x80
        has_changed = checksum.checksum_tensors([tensor]) != original
        storage[byte] ^= 0x80
        assert has_changed == (byte // dtype.itemsize in elements), (dtype, name, byte)


def _is_readable(layer: Any) -> bool:
    _checksum, blind_spot = checksum_layers(layer)
    return blind_spot is None


def check_that_freed_storage_is_unreadable() -> None:
    layer = torch.nn.Linear(4, 4)
    record_metadata_for_reloading(layer)
    assert _is_readable(layer)
    layer.weight.untyped_storage().resize_(0)
    assert not _is_readable(layer)


def check_that_released_scales_are_unreadable() -> None:
    layer = torch.nn.Linear(128, 128)
    layer.w2_weight_scale = torch.nn.Parameter(torch.ones(128, 4))
    record_metadata_for_reloading(layer)
    assert _is_readable(layer)
    layer.w2_weight_scale.data = torch.empty(0)
    assert not _is_readable(layer)


def check_that_prefetched_layers_are_readable_only_during_the_load() -> None:
    layer = torch.nn.Linear(4, 4)
    record_metadata_for_reloading(layer)
    with patch("torch.cuda"):
        offloader = PrefetchOffloader(group_size=1, num_in_group=1, prefetch_step=1)
    set_offloader(offloader)
    assert _is_readable(layer)
    with patch.object(offloader, "buffer_pool", object()):  # Only a GPU can create the real pool.
        assert not _is_readable(layer)


def check_that_only_loaded_attributes_count(name: str) -> None:
    def load(index: int, value: float) -> bytes:
        layers: Any = torch.nn.ModuleList([torch.nn.Module(), torch.nn.Module()])
        for layer in layers:
            layer.register_buffer("buffer", torch.zeros(1), persistent=False)
            layer.register_buffer("scratch", torch.rand(4), persistent=False)
        attributes.begin_load(layers)
        _LOADS[name](layers[index], torch.tensor([value]))
        attributes.end_load(layers)
        layers[index].scratch.normal_()
        layers[index].activations = torch.rand(4)
        return checksum_layers(layers)[0]

    assert load(0, 1) == load(0, 1) not in (load(0, 0), load(0, 2), load(1, 1)), name


def check_that_the_token_map_counts_with_any_loader() -> None:
    config = SimpleNamespace(
        vocab_size=4,
        engram_layer_ids=[1],
        engram_max_ngram_size=2,
        engram_n_head_per_ngram=1,
        engram_n_embed_per_ngram=8,
        engram_pad_id=0,
        engram_seed=0,
        engram_layer_head_vocab_sizes={1: [[7]]},
    )

    def load(*token_map: int) -> bytes:
        layer = FlashNgramHashState(config)
        layer.load_lookup(torch.tensor(token_map))
        return checksum_layers(layer)[0]

    assert load(0, 1, 2, 2) == load(0, 1, 2, 2) != load(0, 1, 1, 2)


if __name__ == "__main__":
    for way in _LOADS:
        check_that_only_loaded_attributes_count(way)
    check_that_the_token_map_counts_with_any_loader()
    with patch.object(checksum, "_SLICE_BYTES", 32):
        for case in itertools.product([torch.float8_e4m3fn, torch.bfloat16, torch.int64], _LAYOUTS):
            check_that_exactly_the_elements_count(*case)
    check_that_freed_storage_is_unreadable()
    check_that_released_scales_are_unreadable()
    check_that_prefetched_layers_are_readable_only_during_the_load()
