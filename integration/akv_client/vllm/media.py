"""Identifies images, video and audio by their content, without stalling the scheduler.

vLLM knows an item either by a client's UUID or by a hash that covers the model's path.
"""

from __future__ import annotations

import secrets
import threading
import weakref
from collections import OrderedDict
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace
from queue import SimpleQueue

import torch
from vllm.config import VllmConfig
from vllm.logger import init_logger
from vllm.multimodal.hasher import MultiModalHasher
from vllm.multimodal.inputs import MultiModalFeatureSpec, MultiModalKwargsItem
from vllm.v1.request import Request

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
        hashed: The tensors that were last hashed. vLLM's processor cache hands them out again.
    """

    digest: str
    hashed: weakref.ref[MultiModalKwargsItem] | None = None


def _tensor_bytes(value: object) -> int:
    if isinstance(value, (list, tuple)):
        return sum(map(_tensor_bytes, value))
    return int(value.nbytes) if isinstance(value, torch.Tensor) else 0


def _has_content(feature: MultiModalFeatureSpec) -> bool:
    """Return False if the scheduler has only the shape or address of an item's processed tensors.

    That is so with vLLM's shared memory cache and with a separate encoder. vLLM does not always mark it.
    """
    if feature.data is None or feature.is_metadata_only:
        return False
    size = _tensor_bytes(list(feature.data.get_data().values()))
    return bool(size >= _MIN_BYTES_PER_TOKEN * feature.mm_position.length)


def _contiguous(value: object) -> object:
    """Copy strided tensors with torch, because vLLM's hasher would hold the GIL for that."""
    if isinstance(value, (list, tuple)):
        return [_contiguous(item) for item in value]
    return value.contiguous() if isinstance(value, torch.Tensor) else value


class MediaIdentifier:
    """Hashes the media of an engine's requests on one thread, in the order of their arrival."""

    def __init__(self, config: VllmConfig) -> None:
        self._config = config
        self._lock = threading.Lock()  # For `_remembered`. It is never held during a hash.
        self._remembered: OrderedDict[str, Media] = OrderedDict()
        self._queue: SimpleQueue[tuple[list[MultiModalFeatureSpec], Future[Sequence[Media]]]] = SimpleQueue()
        self._thread: threading.Thread | None = None

    def identify(self, request: Request) -> Future[Sequence[Media]]:
        """Start to identify a request's media. It never blocks.

        Call it on the scheduler's thread for every request, even one that bypasses the cache, and do not
        schedule the request before the future is done. Otherwise vLLM's encoder cache could pass its content
        to another request with the same UUID, whose digest is still that of its own content.

        Args:
            request: The request, which is neither modified nor kept.

        Returns:
            One `Media` for each of the request's `mm_features`. The future never fails and cannot be
            cancelled. It is already done if there is nothing to hash.
        """
        future: Future[Sequence[Media]] = Future()
        future.set_running_or_notify_cancel()
        known = [media for feature in request.mm_features if (media := self._find(feature))]
        if len(known) == len(request.mm_features):
            future.set_result(known)
            return future
        # The copies keep the tensors, whatever vLLM does with the request meanwhile.
        self._queue.put(([replace(feature) for feature in request.mm_features], future))
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="akv-media", daemon=True)
            self._thread.start()
        return future

    def _run(self) -> None:
        while True:
            self._identify_queued(*self._queue.get())

    def _identify_queued(
        self, features: list[MultiModalFeatureSpec], future: Future[Sequence[Media]]
    ) -> None:
        future.set_result([self._find(feature) or self._hash_and_remember(feature) for feature in features])

    def _find(self, feature: MultiModalFeatureSpec) -> Media | None:
        """Identify an item, or return None if that takes a hash."""
        if not _has_content(feature):  # With processor options, even vLLM's hash may stand for a UUID.
            return Media(secrets.token_hex())
        with self._lock:
            media = self._remembered.get(feature.identifier)
            if media is None or media.hashed is None or media.hashed() is not feature.data:
                return None
            self._remembered.move_to_end(feature.identifier)
            return media

    def _hash_and_remember(self, feature: MultiModalFeatureSpec) -> Media:
        digest = self._hash(feature)
        with self._lock:
            media = self._remembered.pop(feature.identifier, Media(digest))
            if media.digest != digest:
                # vLLM's own caches may now give either content to any request with this UUID, old or new.
                media.digest = secrets.token_hex()
            assert feature.data is not None
            media.hashed = weakref.ref(feature.data)
            self._remembered[feature.identifier] = media
            if len(self._remembered) > _MAX_REMEMBERED_MEDIA:
                self._remembered.popitem(last=False)
        return media

    def _hash(self, feature: MultiModalFeatureSpec) -> str:
        """Hash an item's tensors. All of vLLM's algorithms release the GIL meanwhile."""
        assert feature.data is not None
        try:
            digest: str = MultiModalHasher.hash_kwargs(
                self._config.model_config.get_multimodal_config().mm_hasher_algorithm,
                modality=feature.modality,
                tensors=_contiguous(sorted(feature.data.get_data().items())),
                positions=[feature.mm_position.length, feature.mm_position.is_embed],
            )
        except Exception:  # The request waits for this thread, and must not fail because of akv.
            logger.exception("akv: cannot hash an item of type %s, so it is not shared", feature.modality)
            return secrets.token_hex()
        return digest
