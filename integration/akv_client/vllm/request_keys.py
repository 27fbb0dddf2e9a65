"""Derives a request's keys on the cards, and salts its block hashes in vLLM's own caches.

vLLM's block hashes identify a LoRA adapter by its name, and a media item by a client's UUID or by a hash that
includes the model's path. They do not cover the weights. akv therefore computes its own hashes from the
content.

A request can reuse blocks from vLLM's prefix cache or CPU tier, and akv then stores the result. vLLM's hashes
must therefore also distinguish different weights and media: see `akv_client.vllm.weights.epochs` and
`MediaIdentifier`.
"""

from __future__ import annotations

import hashlib
import secrets
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass

import torch
from vllm.config import VllmConfig
from vllm.lora.request import LoRARequest
from vllm.v1.request import Request

from akv_client.identity.background import run_in_background
from akv_client.identity.keys import VLLM_KEY_VERSION, fingerprint
from akv_client.identity.verification import VerificationSalt
from akv_client.vllm import compat
from akv_client.vllm.chunks.hashes import ChunkHashes, Input
from akv_client.vllm.media import Media, MediaIdentifier, rename_media
from akv_client.vllm.weights.epochs import Epoch
from akv_client.vllm.weights.messages import Adapter
from akv_client.vllm.weights.tracker import Binding, WeightTracker


class RequestKeys:
    """The keys of one request on the cards. Use only on the scheduler's thread.

    Attributes:
        verification_salt: The parsed `cache_salt` of a verification request, or None for other requests.
    """

    def __init__(self, request: Request, epoch: Epoch, media: Sequence[Media], hashes: ChunkHashes) -> None:
        self.request = request
        self.verification_salt = VerificationSalt.parse(request.cache_salt)
        self._epoch = epoch
        self._media = [(item, item.digest) for item in media]
        self._hashes = hashes
        self._prompt_tokens = request.num_prompt_tokens

    @property
    def is_valid(self) -> bool:
        """False if the weights, media or prompt have changed, so that the keys may not describe the KV."""
        return (
            not self._epoch.is_retired
            and all(item.digest == digest for item, digest in self._media)
            # A connector for disaggregated prefill may shorten the prompt.
            and self.request.num_prompt_tokens == self._prompt_tokens
        )

    def hashes(self) -> list[bytes]:
        """Return the hashes of the chunks whose tokens are known. The list grows with the reply."""
        return self._hashes.extend(self.request.all_token_ids)


@dataclass
class _Identity:
    """The state from which one request's keys and salt are derived.

    Attributes:
        client_salt: The `cache_salt` that the client sent.
        embeddings: The hashes of the prompt embeddings, if the request has any.
        media_suffix: The suffix that was appended to the media identifiers when the request was first bound
            to weights, or None before then.
        is_apart: True if the request may use KV that its keys would not describe. The request then bypasses
            akv, and gets a separate salt, so that requests that use akv cannot reuse its blocks.
        hash_changes: The number of times that akv has recomputed the request's `block_hashes`.
    """

    client_salt: str | None
    media: Future[Sequence[Media]]
    embeddings: Future[list[Input]] | None
    binding: Binding | None = None
    keys: RequestKeys | None = None
    media_suffix: str | None = None
    is_apart: bool = False
    hash_changes: int = 0


def _hash_embeddings(request: Request, chunk_tokens: int) -> list[Input]:
    assert request.prompt_embeds is not None
    inputs = []
    for start in range(0, len(request.prompt_embeds), chunk_tokens):
        end = start + chunk_tokens
        rows = request.prompt_embeds[start:end].contiguous()
        digest = hashlib.sha256(rows.view(torch.uint8).numpy())
        is_token = request.prompt_is_token_ids and request.prompt_is_token_ids[start:end]
        digest.update(fingerprint([rows.dtype, is_token]))
        inputs.append(Input(start, start + len(rows), digest.hexdigest()))
    return inputs


class RequestIdentifier:
    """Derives the keys of an engine's requests. Use only on the scheduler's thread. No method blocks.

    Args:
        config: The engine's configuration.
        description: The parts of the engine's fingerprint other than the weights, by name.
        weights: The scheduler's view of the weights.
        chunk_tokens: Tokens per chunk.
        has_siblings: True if the engine has other connectors, which use vLLM's block hashes as keys.
    """

    def __init__(
        self,
        config: VllmConfig,
        description: Mapping[str, object],
        weights: WeightTracker,
        chunk_tokens: int,
        has_siblings: bool,
    ) -> None:
        self._config = config
        self._description = fingerprint(description)
        self._weights = weights
        self._chunk_tokens = chunk_tokens
        self._has_siblings = has_siblings
        self._media = MediaIdentifier(config)
        self._identities: dict[str, _Identity] = {}

    def engine_fingerprint(self) -> bytes | None:
        """Return the hash of the engine's settings and weights, or None until the weights are hashed."""
        digest = self._weights.model_digest
        return digest and fingerprint([VLLM_KEY_VERSION, self._description, digest])

    def add(self, request: Request, *, is_apart: bool = False) -> None:
        """Register a new request, start hashing its media and embeddings, and try to bind it to weights.

        If `is_apart` is True, the request bypasses akv, and shares no blocks with the requests that use akv.
        """
        names = [feature.identifier for feature in request.mm_features]
        media = self._media.identify(request)
        embeddings = None
        if request.prompt_embeds is not None:
            embeddings = run_in_background(lambda: _hash_embeddings(request, self._chunk_tokens))
        # The later inputs of a `resumable` request rewrite the end of its prompt, and bring new parameters
        # and media that vLLM does not show to the connector.
        identity = _Identity(request.cache_salt, media, embeddings, is_apart=is_apart or request.resumable)
        self._identities[request.request_id] = identity
        if names != [feature.identifier for feature in request.mm_features]:
            self._rehash(request)
        lora = request.lora_request
        adapter = None
        if lora:
            adapter = Adapter(lora.lora_int_id, lora.lora_name, lora.lora_path, lora.load_inplace)
        self._weights.add(request.request_id, adapter)
        # If the weights may have changed (`has_event`), bind the request later. Binding now could make the
        # workers checksum their weights while the engine is paused and the weights are unmapped.
        if self._weights.has_event or not self._bind(request, is_new=True):
            # Other connectors read the request's hashes before the request is bound to the weights. So apply
            # the expected salt now. If the weights turn out unchanged, binding then leaves the hashes alone.
            salt = self._salt(identity, self._weights.expected_salt(request.request_id))
            if salt != request.cache_salt:
                request.cache_salt = salt
                self._rehash(request)

    def remove(self, request_id: str) -> None:
        """Stop tracking a request whose stores have all been sent to the workers."""
        del self._identities[request_id]
        self._weights.remove(request_id)

    def keys(self, request_id: str) -> RequestKeys | None:
        """Return the keys that `identify` derived for a request, or None if the request bypasses akv."""
        return self._identities[request_id].keys

    def hash_changes(self, request_id: str) -> int:
        """Return a number that rises whenever a request's `block_hashes` are changed."""
        return self._identities[request_id].hash_changes

    def identify(self, request: Request) -> bool:
        """Derive a request's keys for the current weights.

        The request must not hold device blocks, because its `block_hashes` may change.

        Returns:
            False if the caller must retry later, because a hash of media or embeddings or a worker's report
            is pending. True if `keys` now returns the result.
        """
        identity = self._identities[request.request_id]
        binding = self._bind(request, is_new=False)
        if binding is None or not identity.media.done():
            return False
        if identity.embeddings and not identity.embeddings.done():
            return False
        # A separate encoder may receive a weight update earlier or later than this engine. After any update,
        # the weights that encode the media are therefore unknown.
        has_unknown_encoder = self._config.ec_transfer_config and self._weights.model_changes
        is_unpredictable = request.mm_features and has_unknown_encoder
        if identity.is_apart or is_unpredictable or not binding.is_identified:
            identity.keys = None
        elif identity.keys is None or not identity.keys.is_valid:
            identity.keys = self._create_keys(request, identity, binding)
        return True

    def isolate(self, request: Request) -> None:
        """Give a random salt to a request that must run before its keys are known.

        From then on, the request bypasses akv and shares no blocks with other requests.
        """
        identity = self._identities[request.request_id]
        identity.is_apart = True
        identity.keys = None
        secret = secrets.token_hex(16)
        request.cache_salt = self._salt(identity, secret)
        if not self._config.ec_transfer_config:
            rename_media(request, f"-{secret}")
        self._rehash(request)
        # Other connectors may cache this request's blocks under its old hashes regardless. Give later
        # requests for the same adapter a new salt, so that they cannot find those blocks.
        if self._has_siblings:
            self._weights.distrust_adapter(request.request_id)

    def _bind(self, request: Request, *, is_new: bool) -> Binding | None:
        """Bind a request to the current weights, or return None if it must wait for the workers' reports.

        This updates the request's salt and media identifiers, so that vLLM's caches return only blocks and
        encoder outputs that the same weights computed.
        """
        identity = self._identities[request.request_id]
        binding = self._weights.bind(request.request_id, time.monotonic())
        if binding is None or binding is identity.binding:
            return binding
        identity.binding = binding
        identity.keys = None
        suffix = self._media_suffix(binding) if request.mm_features else ""
        renames_media = bool(suffix) and identity.media_suffix is None
        if identity.media_suffix is None:
            identity.media_suffix = suffix
        changes_hashes = renames_media or self._salt(identity, binding.epoch.salt) != request.cache_salt
        # Other connectors keep the block hashes that they have already read, and vLLM keeps the media
        # identifiers that it has already used. If either would have to change now, the request bypasses akv.
        is_too_late = changes_hashes and self._has_siblings and not is_new
        identity.is_apart |= is_too_late or suffix != identity.media_suffix
        salt = self._salt(identity, binding.epoch.salt)
        if renames_media:
            rename_media(request, suffix)
        if renames_media or salt != request.cache_salt:
            request.cache_salt = salt
            self._rehash(request)
        return binding

    def _rehash(self, request: Request) -> None:
        request.block_hashes.clear()  # Clear in place, because vLLM's CPU tier has a reference to the list.
        request.update_block_hashes()
        self._identities[request.request_id].hash_changes += 1

    def _salt(self, identity: _Identity, epoch_salt: str | None) -> str | None:
        if identity.is_apart:
            epoch_salt = f"{epoch_salt}-apart"
        if epoch_salt is None:
            return identity.client_salt
        salt = fingerprint([identity.client_salt, epoch_salt]).hex()[:32]
        verification = VerificationSalt.parse(identity.client_salt)
        return VerificationSalt(verification.shared, salt).for_engine if verification else salt

    def _media_suffix(self, binding: Binding) -> str:
        """Return the suffix that makes media identifiers specific to the current weights of the encoder.

        Without the suffix, vLLM could reuse stale encoder outputs: its encoder cache survives most weight
        updates, and resets of the prefix cache.
        """
        if self._config.ec_transfer_config:  # A separate encoder uses the original identifiers.
            return ""
        settings = self._config.lora_config
        encoder_adapter = binding.adapter if settings and settings.enable_tower_connector_lora else None
        if not self._weights.model_changes and not encoder_adapter:
            return ""
        return f"-{fingerprint([self._weights.model_changes, encoder_adapter]).hex()[:32]}"

    def _create_keys(self, request: Request, identity: _Identity, binding: Binding) -> RequestKeys:
        verification = VerificationSalt.parse(identity.client_salt)
        root = [self.engine_fingerprint(), verification.for_cards if verification else identity.client_salt]
        if request.lora_request:
            root += [binding.adapter, self._describe_adapter_use(request.lora_request)]
        media = identity.media.result()
        inputs = list(identity.embeddings.result()) if identity.embeddings else []
        for feature, item in zip(request.mm_features, media, strict=True):
            position = feature.mm_position
            inputs.append(Input(position.offset, position.offset + position.length, str(item.digest)))
        lookahead = compat.lookahead_tokens(self._config)
        hashes = ChunkHashes(fingerprint(root), self._chunk_tokens, lookahead, inputs)
        return RequestKeys(request, binding.epoch, media, hashes)

    def _describe_adapter_use(self, adapter: LoRARequest) -> bytes:
        settings = compat.settings(
            self._config.lora_config,
            "lora_dtype",
            "target_modules",
            "enable_embedding_modules",
            "enable_tower_connector_lora",
            "enable_mixed_moe_lora_format",
            "enable_moe_shared_loras",
        )
        return fingerprint([adapter.is_3d_lora_weight, settings])
