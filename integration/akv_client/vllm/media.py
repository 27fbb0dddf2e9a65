"""Identifies images, video and audio by their content, without stalling the scheduler.

vLLM knows an item either by a client's UUID or by a hash that covers the model's path.
"""

from __future__ import annotations

import secrets
import weakref
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace

import torch
from vllm.config import VllmConfig
from vllm.logger import init_logger
from vllm.multimodal.inputs import MultiModalFeatureSpec, MultiModalKwargsItem
from vllm.v1.request import Request

from akv_client.vllm import compat

logger = init_logger("vllm.akv")

_MAX_REMEMBERED_MEDIA = 1 << 16
# Far more than any description of an item's shape, and far less than a patch of pixels or an embedding.
_MIN_BYTES_PER_TOKEN = 128


@dataclass
class Media:
    """The content behind one of vLLM's media identifiers.

    Attributes:
        digest: The hash of the content, or a random value if that is unknown or ambiguous. It becomes random
            when a later request gives the same UUID to other content, so read it anew for each use.
            It is None until the first hash has finished.
        hashed: The tensors that were last hashed. vLLM's processor cache hands them out again.
    """

    digest: str | None = None
    hashed: weakref.ref[MultiModalKwargsItem] | None = None


def _tensor_bytes(value: object) -> int:
    if isinstance(value, (list, tuple)):
        return sum(map(_tensor_bytes, value))
    return int(value.nbytes) if isinstance(value, torch.Tensor) else 0


def _has_content(feature: MultiModalFeatureSpec) -> bool:
    """Return False if the scheduler has only the shape or address of an item's processed tensors.

    That is so with vLLM's shared memory cache and with a separate encoder. vLLM does not always mark it.
    """
    if feature.data is None or getattr(feature, "is_metadata_only", False):
        return False
    size = _tensor_bytes(list(feature.data.get_data().values()))
    return bool(size >= _MIN_BYTES_PER_TOKEN * feature.mm_position.length)


def _contiguous(value: object) -> object:
    """Copy strided tensors with torch, because vLLM's hasher would hold the GIL for that."""
    if isinstance(value, (list, tuple)):
        return [_contiguous(item) for item in value]
    return value.contiguous() if isinstance(value, torch.Tensor) else value


def _is_hashed(media: Media, feature: MultiModalFeatureSpec) -> bool:
    return media.hashed is not None and feature.data is not None and media.hashed() is feature.data


def _done(media: Sequence[Media]) -> Future[Sequence[Media]]:
    future: Future[Sequence[Media]] = Future()
    future.set_result(media)
    return future


def rename_media(request: Request, suffix: str) -> None:
    """Change the names under which vLLM's caches know a request's media."""
    request.mm_features = [
        replace(feature, identifier=feature.identifier + suffix) for feature in request.mm_features
    ]


class MediaIdentifier:
    """Hashes the media of an engine's requests on one thread, in the order of their arrival."""

    def __init__(self, config: VllmConfig) -> None:
        self._config = config
        self._remembered: dict[str, Media] = {}
        self._name_suffix = ""
        self._thread = ThreadPoolExecutor(1, "akv-media")

    def identify(self, request: Request) -> Future[Sequence[Media]]:
        """Start to identify a request's media. It never blocks.

        Call it on the scheduler's thread for every request, even one that bypasses the cache, and do not
        schedule the request before the future is done. Otherwise vLLM's encoder cache could pass its content
        to another request with the same UUID, whose digest is still that of its own content.

        Args:
            request: A request that has just arrived. Its media may get new identifiers, and the caller must
                then recompute its block hashes.

        Returns:
            One `Media` for each of the request's `mm_features`. The future never fails. It is already done
            if there is nothing to hash.
        """
        if self._config.ec_transfer_config:  # Another engine encodes the media, under their given names.
            return _done([Media(secrets.token_hex()) for _ in request.mm_features])
        if len(self._remembered) >= _MAX_REMEMBERED_MEDIA:
            # vLLM's caches may still know the forgotten identifiers, so no later item may have one of them.
            self._remembered = {}
            self._name_suffix = f"-{secrets.token_hex(16)}"
        if self._name_suffix:
            rename_media(request, self._name_suffix)
        # The copies keep the tensors, whatever vLLM does with the request meanwhile.
        features = [replace(feature) for feature in request.mm_features]
        media = [self._remembered.setdefault(feature.identifier, Media()) for feature in features]
        if all(map(_is_hashed, media, features)):
            return _done(media)
        return self._thread.submit(lambda: list(map(self._update, media, features)))

    def _update(self, media: Media, feature: MultiModalFeatureSpec) -> Media:
        if _is_hashed(media, feature):
            return media
        # With processor options, even vLLM's own hash may stand for a UUID, so only the content counts.
        digest = self._hash(feature) if _has_content(feature) else secrets.token_hex()
        # After other content, vLLM's own caches may give either to any request with this UUID, old or new.
        media.digest = digest if media.digest in (None, digest) else secrets.token_hex()
        media.hashed = None if feature.data is None else weakref.ref(feature.data)
        return media

    def _hash(self, feature: MultiModalFeatureSpec) -> str:
        """Hash an item's tensors. All of vLLM's algorithms release the GIL meanwhile."""
        assert feature.data is not None
        try:
            digest = compat.hash_media(
                self._config.model_config,
                modality=feature.modality,
                tensors=_contiguous(sorted(feature.data.get_data().items())),
                positions=[feature.mm_position.length, feature.mm_position.is_embed],
            )
        except Exception:  # The request waits for this thread, and must not fail because of akv.
            logger.exception("akv: cannot hash an item of type %s, so it is not shared", feature.modality)
            return secrets.token_hex()
        return digest
