"""Identifies images, video and audio by their content, without stalling the scheduler.

vLLM's own identifiers cannot be shared between engines: each is either a UUID that a client chose, or a hash
that includes the model's path.
"""

from __future__ import annotations

import secrets
import weakref
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace

import torch
from vllm.config import VllmConfig
from vllm.logger import init_logger
from vllm.multimodal.inputs import MultiModalFeatureSpec, MultiModalKwargsItem
from vllm.v1.request import Request

from akv_client.identity.background import disable_openmp, start_executor
from akv_client.vllm import compat

logger = init_logger("vllm.akv")

_MAX_REMEMBERED_MEDIA = 1 << 16
# An item with fewer tensor bytes per placeholder token is treated as metadata only. Shape metadata is far
# smaller than this threshold, and a patch of pixels or an embedding is far larger.
_MIN_BYTES_PER_TOKEN = 128


@dataclass
class Media:
    """The content behind one of vLLM's media identifiers.

    Attributes:
        digest: The hash of the content, or None until the first hash completes. The value is random if the
            content is unknown. It also becomes random when a later request reuses the UUID for different
            content, so callers must not cache it.
        hashed: The tensors that were hashed last. If vLLM's processor cache returns the same object for
            another request, no new hash is needed.
    """

    digest: str | None = None
    hashed: weakref.ref[MultiModalKwargsItem] | None = None


def _tensor_bytes(value: object) -> int:
    if isinstance(value, (list, tuple)):
        return sum(map(_tensor_bytes, value))
    return int(value.nbytes) if isinstance(value, torch.Tensor) else 0


def _has_content(feature: MultiModalFeatureSpec) -> bool:
    """Return False if the scheduler has only the shape or address of an item's processed tensors.

    This happens with vLLM's shared memory cache and with a separate encoder. vLLM does not always set
    `is_metadata_only` in those cases, so the size of the tensors is also checked.
    """
    if feature.data is None or getattr(feature, "is_metadata_only", False):
        return False
    size = _tensor_bytes(list(feature.data.get_data().values()))
    return bool(size >= _MIN_BYTES_PER_TOKEN * feature.mm_position.length)


def _contiguous(value: object) -> object:
    """Make tensors contiguous with torch, because vLLM's hasher would hold the GIL while copying them."""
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
    """Append `suffix` to a request's media identifiers, which vLLM's caches use as keys."""
    request.mm_features = [
        replace(feature, identifier=feature.identifier + suffix) for feature in request.mm_features
    ]


class MediaIdentifier:
    """Hashes the media of an engine's requests on one thread, in the order of their arrival."""

    def __init__(self, config: VllmConfig) -> None:
        self._config = config
        self._remembered: dict[str, Media] = {}
        self._name_suffix = ""
        self._thread = start_executor("akv-media", disable_openmp)

    def identify(self, request: Request) -> Future[Sequence[Media]]:
        """Start hashing a request's media, without blocking.

        Call this method on the scheduler's thread for every request, even if the request bypasses akv, and do
        not schedule the request before the future completes. Otherwise vLLM's encoder cache could supply this
        request's content to another request with the same UUID, before the conflict is detected. The other
        request's KV would then be stored under the digest of the wrong content.

        Args:
            request: A request that has just arrived. Its media may get new identifiers, and the caller must
                then recompute its block hashes.

        Returns:
            One `Media` for each of the request's `mm_features`. The future never fails. It is already done
            if there is nothing to hash.
        """
        # With a separate encoder, the content is not visible here and the identifiers must not change. Random
        # digests prevent the sharing of these items.
        if self._config.ec_transfer_config:
            return _done([Media(secrets.token_hex()) for _ in request.mm_features])
        if len(self._remembered) >= _MAX_REMEMBERED_MEDIA:
            # vLLM's caches may still contain the discarded identifiers, and their reuse for other content
            # could no longer be detected. A new suffix makes all later identifiers distinct from them.
            self._remembered = {}
            self._name_suffix = f"-{secrets.token_hex(16)}"
        if self._name_suffix:
            rename_media(request, self._name_suffix)
        # Shallow copies keep the tensors alive, even if vLLM modifies the request during the hashing.
        features = [replace(feature) for feature in request.mm_features]
        media = [self._remembered.setdefault(feature.identifier, Media()) for feature in features]
        if all(map(_is_hashed, media, features)):
            return _done(media)
        return self._thread.submit(lambda: list(map(self._update, media, features)))

    def _update(self, media: Media, feature: MultiModalFeatureSpec) -> Media:
        if _is_hashed(media, feature):
            return media
        # Hash the content even if the identifier looks like a hash. With processor options, vLLM may derive
        # that hash from a client's UUID.
        digest = self._hash(feature) if _has_content(feature) else secrets.token_hex()
        # If one identifier was used for two different contents, vLLM's caches may return either content to
        # any request with that identifier. A random digest then prevents sharing through akv.
        media.digest = digest if media.digest in (None, digest) else secrets.token_hex()
        media.hashed = None if feature.data is None else weakref.ref(feature.data)
        return media

    def _hash(self, feature: MultiModalFeatureSpec) -> str:
        """Hash an item's tensors. All of vLLM's hash algorithms release the GIL while they run."""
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
