"""Identifies a request's blocks: by content for the cards, and by epoch for the engine's own caches.

vLLM's block hashes cover tokens, salts and prompt embeddings. But they know a LoRA adapter by its name and
path, and an image or other media item either by a client's UUID or by a hash that covers the model's path.
Requests with these are hashed a second time, with content in place of the names. So are the probes of
`akv verify`, with only the shared part of their salt, and requests that got the salt of an epoch.
"""

from __future__ import annotations

import copy
import secrets
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from dataclasses import replace

from vllm.config import VllmConfig
from vllm.v1.request import Request

from akv_client.identity.epochs import Epoch
from akv_client.identity.keys import fingerprint
from akv_client.identity.probe import ProbeSalt
from akv_client.identity.weight_messages import Adapter
from akv_client.identity.weight_tracker import Binding, WeightTracker
from akv_client.vllm.media import Media, MediaIdentifier


class RequestKeys:
    """The keys of one request. For the scheduler's thread only.

    Attributes:
        media: The content of its media items.
        epoch: The epoch whose salt it has, once it is identified.
        root: The prefix of its keys, which covers the engine and the adapter. None if it bypasses the cache.
    """

    epoch: Epoch

    def __init__(self, request: Request, media: Future[Sequence[Media]]) -> None:
        self.media = media
        self.root: bytes | None = None
        self._request = request
        self._client_salt: str | None = request.cache_salt
        self._probe = ProbeSalt.parse(request.cache_salt)
        self._media_suffix: str | None = None
        self._renamed: Request | None = None

    def join(self, epoch: Epoch, media_suffix: str) -> bool:
        """Change the request's own hashes so that it meets only blocks and encoder outputs of its weights.

        Args:
            epoch: The request's epoch.
            media_suffix: Goes into the names under which vLLM's encoder cache knows the request's media.

        Returns:
            False if the media have an earlier suffix, which vLLM may be using already.
        """
        request = self._request
        self.epoch = epoch
        salt = self._salt_for(epoch)
        renames_media = bool(request.mm_features and media_suffix and self._media_suffix is None)
        if self._media_suffix is None:
            self._media_suffix = media_suffix
        if renames_media:
            request.mm_features = [
                replace(feature, identifier=feature.identifier + media_suffix)
                for feature in request.mm_features
            ]
        if renames_media or salt != request.cache_salt:
            request.cache_salt = salt
            request.block_hashes.clear()  # In place, because the offloading framework keeps the list.
            request.update_block_hashes()
        return not request.mm_features or media_suffix == self._media_suffix

    def _salt_for(self, epoch: Epoch) -> str | None:
        if epoch.salt is None:
            return self._client_salt
        salt = fingerprint([self._client_salt, epoch.salt]).hex()[:32]
        return ProbeSalt(self._probe.shared, salt).for_engine if self._probe else salt

    def block_hashes(self) -> Sequence[bytes]:
        """Return one hash for each of the request's `block_hashes`. Call it for each lookup or store."""
        request = self._request
        if request.lora_request or request.mm_features or self._probe or self.epoch.salt:
            request = self._rename()
            request.update_block_hashes()
        hashes: Sequence[bytes] = request.block_hashes
        return hashes

    def _rename(self) -> Request:
        """Return a copy of the request that shares its growing list of tokens, but none of its names."""
        digests = [media.digest for media in self.media.result()]
        renamed = self._renamed
        if (
            renamed is not None
            and digests == [feature.identifier for feature in renamed.mm_features]
            # A connector for disaggregated prefill may shorten the prompt.
            and renamed.num_prompt_tokens == self._request.num_prompt_tokens
        ):
            return renamed
        renamed = copy.copy(self._request)
        renamed.block_hashes = []
        renamed.lora_request = None
        renamed.cache_salt = self._probe.for_cards if self._probe else self._client_salt
        renamed.mm_features = [
            replace(feature, identifier=digest, data=None)
            for feature, digest in zip(self._request.mm_features, digests, strict=True)
        ]
        self._renamed = renamed
        return renamed


class RequestIdentifier:
    """Derives the keys of an engine's requests. For the scheduler's thread; no method waits.

    Args:
        config: The engine's configuration.
        description: Everything but the weights that shapes the engine's KV, by the name of its part.
        weights: The scheduler's view of the weights.
    """

    def __init__(self, config: VllmConfig, description: Mapping[str, object], weights: WeightTracker) -> None:
        self._config = config
        self._description = fingerprint(description)
        self._weights = weights
        self._media = MediaIdentifier(config)
        self._keys: dict[str, RequestKeys] = {}

    def engine_fingerprint(self) -> bytes | None:
        """Return the root of the base model's keys, or None while its checkpoint is being hashed."""
        digest = self._weights.model_digest
        return digest and fingerprint([self._description, digest])

    def add(self, request: Request) -> None:
        """Note a request's arrival, and start to hash its media."""
        self._keys[request.request_id] = RequestKeys(request, self._media.identify(request))
        lora = request.lora_request
        adapter = None
        if lora:
            adapter = Adapter(lora.lora_int_id, lora.lora_name, lora.lora_path, lora.load_inplace)
        self._weights.add(request.request_id, adapter)

    def remove(self, request_id: str) -> None:
        """Forget a request that has ended and stores no more."""
        del self._keys[request_id]
        self._weights.remove(request_id)

    def is_outdated(self, request_id: str) -> bool:
        """Return True if the weights have changed since a request was identified."""
        return self._keys[request_id].epoch.is_retired

    def identify(self, request: Request) -> RequestKeys | None:
        """Bind a request to the current weights, which can change its `block_hashes`.

        One with streaming input bypasses the cache, because that rewrites the end of its prompt.

        Args:
            request: A request that has no blocks, and whose keys no transfer uses.

        Returns:
            None if the request must wait, for its media or for the workers.
        """
        keys = self._keys[request.request_id]
        if not keys.media.done():
            return None
        binding = self._weights.bind(request.request_id, time.monotonic())
        if binding is None:
            return None
        has_joined = keys.join(binding.epoch, self._media_suffix(binding))
        # A separate encoder may get an update earlier or later than this engine.
        has_unknown_encoder = self._config.ec_transfer_config and self._weights.model_changes
        is_unpredictable = request.resumable or (request.mm_features and has_unknown_encoder)
        is_cacheable = has_joined and binding.is_identified and not is_unpredictable
        keys.root = self._root(request, binding) if is_cacheable else None
        return keys

    def isolate(self, request: Request) -> None:
        """Let a request run although `identify` has returned None. It shares no blocks with any other."""
        secret = secrets.token_hex(16)
        media_suffix = "" if self._config.ec_transfer_config else f"-{secret}"
        self._keys[request.request_id].join(Epoch(None, secret, is_retired=True), media_suffix)

    def _media_suffix(self, binding: Binding) -> str:
        """Most updates leave the encoder's cache as it is, and so does a reset of the prefix cache."""
        if self._config.ec_transfer_config:  # Another engine encodes the media, under their given names.
            return ""
        settings = self._config.lora_config
        encoder_adapter = binding.adapter if settings and settings.enable_tower_connector_lora else None
        if not self._weights.model_changes and not encoder_adapter:
            return ""
        return f"-{fingerprint([self._weights.model_changes, encoder_adapter]).hex()[:32]}"

    def _root(self, request: Request, binding: Binding) -> bytes | None:
        root = self.engine_fingerprint()
        lora = request.lora_request
        if lora is None:
            return root
        return fingerprint([root, binding.adapter, lora.is_3d_lora_weight, self._describe_lora_settings()])

    def _describe_lora_settings(self) -> object:
        settings = self._config.lora_config
        if settings is None:
            return None
        return [
            settings.lora_dtype,
            settings.target_modules,
            settings.enable_embedding_modules,
            settings.enable_tower_connector_lora,
            settings.enable_mixed_moe_lora_format,
            settings.enable_moe_shared_loras,
        ]
