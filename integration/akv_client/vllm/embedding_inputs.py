"""Keeps akv's role from turning on `--enable-mm-embeds`.

vLLM takes an engine whose connector loads KV for the decoder of a disaggregated prefill, and lets its clients
send raw tensors in place of media. A cache needs no such inputs.

vLLM overwrites the user's setting before it gives a connector the configuration, and gives the connector
nothing in the process that serves HTTP. vLLM does look up the connector's class while it completes the
configuration, though, so `restore_during_lookup` takes the configuration and the user's flag from the callers
of that lookup. This works without a patch, and also if `VLLM_PLUGINS` omits akv.
"""

from __future__ import annotations

import traceback
from typing import Any

from vllm.config import VllmConfig
from vllm.logger import init_logger

from akv_client.vllm.support import UnsupportedError
from akv_client.vllm.transfer_config import flatten_connectors

logger = init_logger("vllm.akv")

USERS_FLAG = "_enable_mm_embeds"
"""The key in `kv_connector_extra_config` that carries the user's flag to the engine's other processes."""

# akv, and the caches that `akv run` creates from `--kv-offloading-size`. That flag enables no embeddings.
_CACHES = ("OffloadingConnector", "SimpleCPUOffloadConnector", "LMCacheMPConnector")


def restore_during_lookup() -> None:
    """Restore the settings of the configuration for which vLLM is looking up the connector, if any."""
    config = _find_caller("__post_init__")
    if not isinstance(config, VllmConfig) or not _is_widened_by_caches(config):
        return
    assert config.kv_transfer_config is not None
    extra = config.kv_transfer_config.kv_connector_extra_config
    if arguments := _find_caller("create_engine_config"):
        extra[USERS_FLAG] = bool(arguments.enable_mm_embeds)
    if not extra.setdefault(USERS_FLAG, False):
        logger.info_once("akv: this engine accepts no embeddings, because --enable-mm-embeds is not set")
    restore(config)


def restore(config: VllmConfig) -> None:
    """Restore the user's settings, which vLLM overwrites again whenever it copies the configuration.

    Args:
        config: The engine's whole configuration, and not that of a `MultiConnector`'s child.

    Raises:
        UnsupportedError: The server accepts embeddings, because `restore_during_lookup` has not run there.
    """
    if not _is_widened_by_caches(config):
        return
    assert config.kv_transfer_config is not None
    flag = config.kv_transfer_config.kv_connector_extra_config.get(USERS_FLAG)
    if flag is None:
        raise UnsupportedError(
            "this multimodal configuration, in which vLLM would accept raw tensors from clients",
            "remove --disable-hybrid-kv-cache-manager and its --no- form, or use vLLM 0.34 or newer",
        )
    media: Any = config.model_config.multimodal_config
    media.enable_mm_embeds = flag
    media.allow_missing_mm_embeddings = False


def _find_caller(method: str) -> Any:
    """Return the object of the innermost running method with this name, or None."""
    frames = (frame for frame, _ in traceback.walk_stack(None) if frame.f_code.co_name == method)
    return next((frame.f_locals.get("self") for frame in frames), None)


def _is_widened_by_caches(config: VllmConfig) -> bool:
    """Return True if vLLM has enabled embeddings for a consumer, and only caches are consumers."""
    media = config.model_config.multimodal_config if config.model_config else None
    transfer = config.kv_transfer_config
    encoder = config.ec_transfer_config
    if transfer is None or not getattr(media, "allow_missing_mm_embeddings", False):
        return False
    has_decoder = any(
        connector.get("kv_connector") not in _CACHES and connector.get("kv_role") != "kv_producer"
        for connector in flatten_connectors(vars(transfer))
    )
    return not has_decoder and not (encoder and encoder.is_ec_consumer)
