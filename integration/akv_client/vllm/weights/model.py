"""Identifies a worker's model by the hash of its checkpoint, or by a tensor checksum after an update."""

from __future__ import annotations

import gc
import os
from collections.abc import Sequence
from concurrent.futures import wait
from functools import partial

import torch
from vllm.config import VllmConfig
from vllm.logger import init_logger
from vllm.model_executor.model_loader import DefaultModelLoader, RunaiModelStreamerLoader
from vllm.model_executor.model_loader.reload.layerwise import LAYERWISE_INFO

from akv_client.connector_options import ConnectorOptions
from akv_client.identity.background import run_in_background
from akv_client.identity.checkpoint import identify_checkpoint
from akv_client.identity.keys import fingerprint
from akv_client.vllm.compat import loader_class, settings
from akv_client.vllm.weights import update_calls
from akv_client.vllm.weights.messages import Event, Identity
from akv_client.vllm.weights.plugin import Load, loads
from akv_client.vllm.weights.tensors import checksum_layers

logger = init_logger("vllm.akv")

_SPREAD_EXPERTS = "it cannot checksum the experts of the other data-parallel ranks"


def _find_loads(config: VllmConfig) -> list[Load]:
    """Return the records that `plugin.py` made while this engine loaded its target and draft models.

    The list is empty if the engine uses a model loader for which the records may not cover all weights.
    """
    draft = config.speculative_config.draft_load_config if config.speculative_config else None
    for load_config in (config.load_config, draft or config.load_config):
        # Other loaders may write to the tensors after the plugin's checksum, or read other files.
        is_plain = loader_class(load_config) in (DefaultModelLoader, RunaiModelStreamerLoader)
        if not is_plain or load_config.load_format == "npcache":
            return []
    found: list[Load] = []
    for model, load in loads.items():
        if load.engine == config.instance_id:
            # Every load after the first is a draft model. Recompute its checksum, because vLLM gives a draft
            # the target's embeddings after loading.
            found.append(Load(load.engine, load.snapshots, *checksum_layers(model)) if found else load)
    return found


def _find_external_weights(config: VllmConfig) -> str | None:
    """Return the reason why some weights are outside this worker's control, or None if none are."""
    [engram] = settings(config, "engram_config")
    if any(settings(engram, "disk_offload", "peer_group_size")):
        return "its embedding tables are on a disk or in other engines"
    if config.load_config.load_format == "ipc_cache":
        return "other processes can write to its weights"
    # With elastic expert parallelism, the data-parallel ranks cannot exchange the checksums of their experts,
    # because PyTorch's default group contains only one of those ranks.
    return _SPREAD_EXPERTS if config.parallel_config.enable_elastic_ep else None


class ModelIdentifier:
    """Tracks the identity of a worker's target and draft models. Use only on the thread that runs the model.

    The constructor checksums the tensors, and waits for the checkpoint's hash: for at most `lookup_timeout`,
    which is enough to read a stored hash, and then for at most `hash_timeout` seconds. `code` is the
    digest of the worker's code, for `identify_checkpoint`.
    """

    _version: bytes

    def __init__(
        self, config: VllmConfig, options: ConnectorOptions, code: bytes = b"", hash_timeout: int = 0
    ) -> None:
        self._config = config
        self._options = options
        self._code = code
        self._secret = os.urandom(32)  # Random substitute for the checksum of weights that cannot be read.
        # A draft model discards its own copies of the layers that it shares with the target. Collect those
        # copies now, so that the checksum does not include them.
        gc.collect()
        update_calls.observe_layers(LAYERWISE_INFO)
        in_memory = self._read_tensors()
        self._loaded_version = self._version
        own_loads = _find_loads(config) or [in_memory]
        self._checkpoint = run_in_background(partial(self._identify_loads, own_loads))
        if wait([self._checkpoint], options.lookup_timeout).not_done and hash_timeout:
            logger.info("akv: waiting up to %d s for the checkpoint's hash", hash_timeout)
        if wait([self._checkpoint], hash_timeout).not_done:
            logger.info("akv: requests bypass the cache until the checkpoint's hash is known")

    def check(self, event: Event) -> None:
        """Checksum the tensors again, and block until the device has read them all."""
        if event is Event.UPDATE:
            self._secret = os.urandom(32)
        # While `load_weights` runs, the tensors are partly updated, so use a random version that matches no
        # other engine. The return of `load_weights` triggers another check.
        if update_calls.is_loading():
            self._version = self._secret
        else:
            self._read_tensors()

    def identity(self) -> Identity:
        """Return the identity as of the last check, without blocking."""
        if self._version == self._loaded_version:
            return Identity(self._version, self._checkpoint.result() if self._checkpoint.done() else None)
        if self._blind_spot:
            logger.warning_once("akv: this engine shares no blocks with others, because %s", self._blind_spot)
        return Identity(self._version, self._version)

    def _identify_loads(self, own_loads: Sequence[Load]) -> bytes:
        has_files = all(load.snapshots for load in own_loads)
        snapshots = [snapshot for load in own_loads for snapshot in load.snapshots] if has_files else []
        checksum = fingerprint([load.checksum for load in own_loads])
        blind_spots = [_find_external_weights(self._config), *(load.blind_spot for load in own_loads)]
        if blind_spot := next(filter(None, blind_spots), None):
            effect = "hashes its checkpoint at every start" if has_files else "shares no blocks with others"
            logger.warning("akv: this engine %s, because %s", effect, blind_spot)
            checksum = os.urandom(32)
        try:
            return identify_checkpoint(checksum, snapshots, self._options.connect, self._code)
        except (OSError, RuntimeError) as error:
            logger.warning("akv: this engine shares no blocks with others: %s", error)
            return os.urandom(32)

    def _read_tensors(self) -> Load:
        """Checksum this worker's tensors, update `_version`, and return the checksum as a `Load`."""
        config = self._config
        # A connector is not given the model, so take the layers from vLLM's registry for reloading weights.
        checksum, blind_spot = checksum_layers(torch.nn.ModuleList(LAYERWISE_INFO))
        blind_spot = blind_spot or _find_external_weights(config)
        # With data parallelism, the KV of an MoE model also depends on the experts in other ranks. The ranks
        # exchange checksums only at startup, because later updates reach each rank separately. After an
        # update, such an engine therefore has a random version, and shares no blocks.
        is_spread = config.model_config.is_moe and config.parallel_config.data_parallel_size > 1
        self._blind_spot = _SPREAD_EXPERTS if is_spread else blind_spot
        self._version = fingerprint([checksum, self._secret if self._blind_spot else None])
        return Load(config.instance_id, [], checksum, blind_spot)
