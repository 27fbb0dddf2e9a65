"""Identifies a worker's model: by its checkpoint while it still has that, and otherwise by its tensors.

The checkpoint's hash is the same at every parallel size and does not depend on the kernels' formats. The
tensors' checksum needs no files, and so covers every way of loading and updating.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import wait
from functools import partial

import torch
from vllm.config import VllmConfig
from vllm.logger import init_logger
from vllm.model_executor.model_loader.default_loader import DefaultModelLoader
from vllm.model_executor.model_loader.reload.layerwise import LAYERWISE_INFO
from vllm.model_executor.parameter import SharedWeightParameter

from akv_client.identity.background import run_in_background
from akv_client.identity.checksum import checksum_tensors, persistent_buffers
from akv_client.identity.keys import fingerprint
from akv_client.identity.weight_messages import Event, Identity
from akv_client.plugins.vllm import Load, loads_of
from akv_client.vllm.compat import loader_class
from akv_client.vllm.weights import update_calls

logger = init_logger("vllm.akv")

# Layers drop scalar scales after loading, and may quantize to as little as an eighth.
_MIN_LAYER_BYTES = 4096
_MAX_COMPRESSION = 8


def _unwrap(tensors: Iterable[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Yield the plain tensors behind parameters, some of which only wrap others."""
    for tensor in tensors:
        if isinstance(tensor, SharedWeightParameter):
            yield from _unwrap(tensor.partitions.values())
        elif hasattr(tensor, "__tensor_flatten__"):
            names, _context = tensor.__tensor_flatten__()
            yield from _unwrap(getattr(tensor, name) for name in names)
        else:
            yield tensor


def _has_hidden_weights(layer: torch.nn.Module) -> bool:
    """Return True if a kernel moved the layer's weights out of its parameters."""
    parameters, _buffers = LAYERWISE_INFO[layer].restore_metadata
    declared = sum(tensor.nbytes for tensor in parameters.values())
    if declared <= _MIN_LAYER_BYTES:
        return False
    held = sum(tensor.nbytes for tensor in _unwrap(layer.parameters()))
    return bool(held * _MAX_COMPRESSION < declared)


def _tensors(layers: torch.nn.Module) -> Iterator[torch.Tensor]:
    yield from _unwrap(layers.parameters())
    for layer in layers.modules():
        yield from persistent_buffers(layer)


def _hash_checkpoints(loads: Sequence[Load]) -> bytes:
    digests = []
    for load in loads:
        if load.error:
            raise load.error
        digests += [snapshot.digest() for snapshot in load.snapshots]
    return fingerprint(list(dict.fromkeys(digests)))  # A draft may come from the target's files.


def _reads_checkpoint_files(config: VllmConfig) -> bool:
    draft = config.speculative_config.draft_load_config if config.speculative_config else None
    return all(
        loader_class(load) is DefaultModelLoader and load.load_format != "npcache"
        for load in (config.load_config, draft or config.load_config)
    )


class ModelIdentifier:
    """Follows the target and draft model of one worker. For the model's thread.

    It checksums the tensors, and starts to hash the checkpoint in the background.

    Args:
        config: The engine's configuration.
        timeout: Seconds to wait for that hash, so that a small or remembered one is known from the start.
    """

    def __init__(self, config: VllmConfig, timeout: float) -> None:
        self._config = config
        gc.collect()  # A draft model drops the layers that it shares with its target. They must not count.
        update_calls.observe_layers(LAYERWISE_INFO)
        loads = loads_of(config.instance_id)
        self._checkpoint = None
        if loads and _reads_checkpoint_files(config):
            self._checkpoint = run_in_background(partial(_hash_checkpoints, loads))
        else:
            logger.info("akv: saw no checkpoint files being loaded; identifying the weights in memory")
        self._secret = os.urandom(32)
        self._checksum, self._blind_spot = self._read_tensors()
        self._loaded_checksum = self._checksum
        if self._checkpoint and wait([self._checkpoint], timeout).not_done:
            logger.info("akv: hashing the checkpoint; requests bypass the cache until that has finished")

    def check(self, event: Event) -> None:
        """Checksum the tensors again, and block until the device has read them all."""
        if event is Event.UPDATE:
            self._secret = os.urandom(32)
        if update_calls.is_loading():  # No other engine has this mixture. The call's end is an event too.
            self._checksum = self._secret
        else:
            self._checksum, self._blind_spot = self._read_tensors()

    def identity(self) -> Identity:
        """Return the identity as of the last check, without blocking."""
        if self._checkpoint and self._checksum == self._loaded_checksum:
            if not self._checkpoint.done():
                return Identity(self._checksum, None)
            if (error := self._checkpoint.exception()) is None:
                return Identity(self._checksum, self._checkpoint.result())
            logger.warning("akv: %s; identifying the weights in memory", error)
            self._checkpoint = None
        if self._blind_spot:
            logger.warning_once("akv: this engine shares no blocks with others, because %s", self._blind_spot)
        return Identity(self._checksum, self._checksum)

    def _read_tensors(self) -> tuple[bytes, str | None]:
        """Return the checksum, and the reason if it misses weights. No other engine can then have it."""
        # A connector is not given the model, so the layers come from vLLM's record for reloading weights.
        layers = torch.nn.ModuleList(LAYERWISE_INFO)
        try:
            checksum = checksum_tensors(_tensors(layers))
            blind_spot = self._find_blind_spot(layers)
        except RuntimeError as error:
            checksum = b""
            blind_spot = f"its weights cannot be read: {error}"
        return fingerprint([checksum, self._secret if blind_spot else None]), blind_spot

    def _find_blind_spot(self, layers: torch.nn.ModuleList) -> str | None:
        if not layers or any(map(_has_hidden_weights, layers)):
            return "its kernels keep weights where no checksum can read them"
        if self._config.model_config.is_moe and self._config.parallel_config.data_parallel_size > 1:
            return "it cannot checksum the experts of the other data-parallel ranks"
        if self._config.load_config.load_format == "ipc_cache":
            return "other processes can write to its weights"
        return None
