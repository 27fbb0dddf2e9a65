"""Identifies a request's blocks by content.

vLLM's block hashes do so for tokens, salts and prompt embeddings. But they know a LoRA adapter by its name
and path, and an image or other media item either by a client's UUID or by a hash that covers the model's
path. Requests with these are hashed a second time, with content in place of the names. So are the probes of
`akv verify`, with only the shared part of their salt.
"""

from __future__ import annotations

import copy
import secrets
import time
import weakref
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from vllm.config import VllmConfig
from vllm.logger import init_logger
from vllm.multimodal.hasher import MultiModalHasher
from vllm.multimodal.inputs import MultiModalFeatureSpec, MultiModalKwargsItem
from vllm.multimodal.processing.inputs import _MM_HASH_TAG_CONTENT
from vllm.v1.request import Request

from akv_client.connector.adapters import AdapterFingerprints
from akv_client.connector.keys import fingerprint
from akv_client.offload.probe import ProbeSalt

logger = init_logger("vllm.akv")

_MAX_REMEMBERED_MEDIA = 1 << 16
# Far more than any description of an item's shape, and far less than a patch of pixels or an embedding.
_MIN_BYTES_PER_TOKEN = 128


def _tensor_bytes(value: object) -> int:
    if isinstance(value, (list, tuple)):
        return sum(map(_tensor_bytes, value))
    return int(value.nbytes) if isinstance(value, torch.Tensor) else 0


@dataclass
class _Media:
    """The content behind one of vLLM's media identifiers.

    Attributes:
        digest: The hash of the content, or a random value if that is unknown or ambiguous.
        hashed: The tensors that were last hashed. vLLM's processor cache hands them out again.
    """

    digest: str
    hashed: weakref.ref[MultiModalKwargsItem] | None = None


class RequestKeys:
    """The root and block hashes of one request's keys. For the scheduler's thread only.

    Attributes:
        root: The prefix of the keys, which covers the engine and the adapter.
    """

    def __init__(self, root: bytes, request: Request, media: Sequence[_Media]) -> None:
        self.root = root
        self._request = request
        self._media = media
        self._probe = ProbeSalt.parse(request.cache_salt)
        self._renamed: Request | None = None

    def block_hashes(self) -> Sequence[bytes]:
        """Return one hash for each of the request's `block_hashes`. Call it for each lookup or store."""
        request = self._request
        if request.lora_request or request.mm_features or self._probe:
            request = self._rename()
            request.update_block_hashes()
        hashes: Sequence[bytes] = request.block_hashes
        return hashes

    def _rename(self) -> Request:
        """Return a copy of the request that shares its growing list of tokens, but none of its names."""
        digests = [media.digest for media in self._media]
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
        if self._probe:
            renamed.cache_salt = self._probe.for_cards
        renamed.mm_features = [
            replace(feature, identifier=digest, data=None)
            for feature, digest in zip(self._request.mm_features, digests, strict=True)
        ]
        self._renamed = renamed
        return renamed


class RequestIdentifier:
    """Derives the keys of an engine's requests. Create it before the engine loads any adapter."""

    def __init__(self, config: VllmConfig) -> None:
        self._config = config
        self._adapters = AdapterFingerprints(time.time_ns(), logger)
        self._media: OrderedDict[str, _Media] = OrderedDict()

    def identify(self, engine_root: bytes, request: Request) -> RequestKeys | None:
        """Derive a request's keys, on the scheduler's thread.

        Call it for every request before that is scheduled. It blocks while it hashes adapters and media that
        are new to it.

        Args:
            engine_root: The engine's fingerprint.
            request: The request, which is not modified.

        Returns:
            None if the request must bypass the cache: its input is streamed, or its adapter's files are not
            local or have changed.
        """
        media = [self._identify_media(feature) for feature in request.mm_features]
        if request.resumable:  # Streaming input rewrites the end of the prompt.
            return None
        lora = request.lora_request
        if lora is None:
            return RequestKeys(engine_root, request, media)
        adapter = self._adapters.get(lora.lora_path)
        if adapter is None:
            logger.warning_once(
                "akv: LoRA adapter %s bypasses the cache: its files are not local or have changed",
                lora.lora_name,
            )
            return None
        root = fingerprint([engine_root, adapter, lora.is_3d_lora_weight, self._describe_lora_settings()])
        return RequestKeys(root, request, media)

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

    def _identify_media(self, feature: MultiModalFeatureSpec) -> _Media:
        tensors = self._encoder_input(feature)
        if tensors is None:
            is_hash = (feature.mm_hash or feature.identifier).startswith(_MM_HASH_TAG_CONTENT)
            return _Media(feature.identifier if is_hash else secrets.token_hex())
        media = self._media.pop(feature.identifier, None)
        already_hashed = media is not None and media.hashed is not None and media.hashed() is tensors
        if media is None:
            media = _Media(self._hash_media(feature, tensors))
        elif not already_hashed and media.digest != self._hash_media(feature, tensors):
            # vLLM's own caches may now give either content to any request with this UUID, even an old one.
            media.digest = secrets.token_hex()
        media.hashed = weakref.ref(tensors)
        self._media[feature.identifier] = media
        if len(self._media) > _MAX_REMEMBERED_MEDIA:
            self._media.popitem(last=False)
        return media

    def _encoder_input(self, feature: MultiModalFeatureSpec) -> MultiModalKwargsItem | None:
        """Return an item's processed tensors, or None if the scheduler has only their shape or address.

        That is so with vLLM's shared memory cache and with a separate encoder. vLLM does not always mark it.
        """
        if feature.data is None or feature.is_metadata_only:
            return None
        size = _tensor_bytes(list(feature.data.get_data().values()))
        return feature.data if size >= _MIN_BYTES_PER_TOKEN * feature.mm_position.length else None

    def _hash_media(self, feature: MultiModalFeatureSpec, tensors: MultiModalKwargsItem) -> str:
        digest: str = MultiModalHasher.hash_kwargs(
            self._config.model_config.get_multimodal_config().mm_hasher_algorithm,
            modality=feature.modality,
            tensors=sorted(tensors.get_data().items()),
            positions=[feature.mm_position.length, feature.mm_position.is_embed],
        )
        return digest
