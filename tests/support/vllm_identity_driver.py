"""Examines how akv identifies vLLM's settings, Hub models and media. Runs in the engine's environment."""

from __future__ import annotations

import sys
import threading
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch
from xmlrpc.server import SimpleXMLRPCServer

import huggingface_hub.constants
import torch
from akv_client.identity.keys import fingerprint_parts
from akv_client.vllm.media import MediaIdentifier
from akv_client.vllm.model_identity import describe_model
from vllm import ModelRegistry, envs
from vllm.config import SpeculativeConfig, VllmConfig
from vllm.engine.arg_utils import EngineArgs
from vllm.multimodal.inputs import (
    MultiModalBatchedField,
    MultiModalFeatureSpec,
    MultiModalFieldElem,
    MultiModalKwargsItem,
    PlaceholderRange,
)
from vllm.renderers.online_renderer import _has_prompt_token_id_reuse_connector

from tests.support.engine_settings import field_names, reachable_dataclasses, record_reads


def _create_config(arguments: EngineArgs, draft: str | None = None) -> Any:
    config = arguments.create_engine_config()
    if draft:  # The setting is added afterwards, because vLLM refuses speculative decoding on a CPU.
        config.speculative_config = SpeculativeConfig(
            method="draft_model",
            model=draft,
            num_speculative_tokens=1,
            target_model_config=config.model_config,
            target_parallel_config=config.parallel_config,
        )
    return config


class _RecordingEnvironment(dict[str, Any]):
    def __init__(self, read: set[str]) -> None:
        super().__init__(envs.environment_variables)
        self._read = read

    def __getitem__(self, name: str) -> Any:
        self._read.add(name)
        return super().__getitem__(name)


class _GatedPixels(torch.Tensor):  # type: ignore[misc] # torch has no types here
    """Pixels whose hashing blocks until `gate` is set, and then fails if they are negative."""

    gate = threading.Event()

    def contiguous(self, *_: Any, **__: Any) -> torch.Tensor:
        self.gate.wait()
        pixels = self.as_subclass(torch.Tensor)
        if pixels.min() < 0:
            raise RuntimeError("unreadable")
        return pixels


class Driver:
    def __init__(self) -> None:
        self._items: dict[int, MultiModalKwargsItem] = {}
        self._futures: list[Future[Any]] = []

    def settings(self) -> list[str]:
        """Return the fields of all configuration classes, and the environment variables."""
        return [*field_names(reachable_dataclasses(VllmConfig)), *envs.environment_variables]

    def fingerprinted_settings(self, engines: list[dict[str, Any]]) -> list[str]:
        """Return the `settings` that the fingerprints of some engines read. Flags may include a "draft"."""
        configs = []
        for flags in engines:
            draft = flags.pop("draft", None)
            configs.append(_create_config(EngineArgs(skip_tokenizer_init=True, **flags), draft))
        with (
            record_reads(reachable_dataclasses(VllmConfig)) as read,
            patch.object(envs, "environment_variables", _RecordingEnvironment(read)),
        ):
            for config in configs:
                fingerprint_parts(describe_model(config, None))
        return sorted(read)

    def hub_fingerprints(self, cache: str, flags: dict[str, Any]) -> list[dict[str, str]]:
        """Return the digests by part for a Hub model, as vLLM configures it offline and online.

        With `HF_HUB_OFFLINE`, vLLM replaces Hub names with local paths. Online, it keeps the names.
        """
        draft = flags.pop("draft", None)
        with patch.multiple(huggingface_hub.constants, HF_HUB_CACHE=cache, HF_HUB_OFFLINE=True):
            offline = EngineArgs(skip_tokenizer_init=True, **flags)
            assert Path(offline.model).is_dir()
            online = EngineArgs(skip_tokenizer_init=True, **flags)
            online.model = flags["model"]
            online.tokenizer = flags.get("tokenizer")
            configs = [_create_config(arguments, draft) for arguments in (offline, online)]
            return [fingerprint_parts(describe_model(config, None)) for config in configs]

    def plugin_fingerprints(self, model: str) -> list[dict[str, str]]:
        """Return the digests by part, before and after a plugin replaces the model's class."""
        config = _create_config(EngineArgs(model=model, skip_tokenizer_init=True))
        before = fingerprint_parts(describe_model(config, None))
        with patch.dict(ModelRegistry.models):
            ModelRegistry.register_model(config.model_config.architecture, "plugin.models:Llama")
            return [before, fingerprint_parts(describe_model(config, None))]

    def can_replace_prompt(self, model: str, transfer_config: dict[str, Any]) -> bool:
        """Return True if vLLM would take a chat's tokens from its `kv_transfer_params`."""
        arguments = EngineArgs(model=model, skip_tokenizer_init=True, kv_transfer_config=transfer_config)
        return bool(_has_prompt_token_id_reuse_connector(SimpleNamespace(config=_create_config(arguments))))

    def start_media(self, model: str) -> None:
        """Start with a new `MediaIdentifier`, whose hashes block until `media_digests`."""
        self._media = MediaIdentifier(_create_config(EngineArgs(model=model, skip_tokenizer_init=True)))
        self._futures = []
        _GatedPixels.gate.clear()

    def send_images(self, images: list[tuple[str, int]]) -> bool:
        """Send a request with these UUIDs and pixel values, and return True if it need not wait."""
        features = []
        for uuid, value in images:
            pixels = MultiModalFieldElem(_GatedPixels(1024).fill_(value), MultiModalBatchedField())
            # Equal images share one item, as in vLLM's processor cache.
            item = self._items.setdefault(value, MultiModalKwargsItem({"pixels": pixels}))
            features.append(MultiModalFeatureSpec(item, "image", f"uuid:{uuid}", PlaceholderRange(0, 4)))
        self._request = SimpleNamespace(mm_features=features)
        self._futures.append(self._media.identify(self._request))
        for feature in self._request.mm_features:
            feature.data = None
        return self._futures[-1].done()

    def media_names(self) -> list[str]:
        """Return the identifiers that vLLM's caches use for the media of the latest request."""
        return [feature.identifier for feature in self._request.mm_features]

    def send_other_images(self, count: int) -> None:
        """Send that many new UUIDs, and wait for their hashes."""
        names = (f"uuid:other-{number}" for number in range(count))
        features = [MultiModalFeatureSpec(None, "image", name, PlaceholderRange(0, 4)) for name in names]
        self._media.identify(SimpleNamespace(mm_features=features)).result()

    def media_digests(self) -> list[list[str]]:
        """Let the hashes finish, and return the present digests of all requests. Later hashes block again."""
        _GatedPixels.gate.set()
        results = [future.result() for future in self._futures]
        _GatedPixels.gate.clear()
        return [[media.digest for media in result] for result in results]


if __name__ == "__main__":
    with SimpleXMLRPCServer(("127.0.0.1", int(sys.argv[1])), allow_none=True, logRequests=False) as server:
        server.register_instance(Driver())
        server.serve_forever()
