"""Keeps the pages of different weights and adapters apart, by a tag at the end of each request's `extra_key`.

SGLang's radix tree and its page hashes both include `extra_key`. So a page stays tied to the weights that
computed it, whether the page is on the device, in the host pool or in a queue, and a weight update needs no
cache flush. A request without an adapter has no tag while the model has its startup weights, unless its own
`extra_key` contains `_MARKER`. Such a key is always tagged, so that a client cannot forge another request's
tag.

All ranks must make the same calls of `tag_request`, because their radix trees must stay equal.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from sglang.srt.mem_cache.base_prefix_cache import CacheRequestOutcome

from akv_client.identity.keys import fingerprint

_MARKER = "|akv:"
# The tag for unidentified weights or adapters. Requests with this tag insert no pages into the radix tree, so
# no lookup with this tag can hit.
_UNKNOWN = f"{_MARKER}unknown"


@dataclass(frozen=True)
class Identities:
    """The identities of the weights and adapters, as agreed by all ranks.

    Attributes:
        weights: The checksum of all ranks, "" for the weights loaded at startup, or None if not known.
        adapters: The digest of each adapter's content, by SGLang's `lora_id`.
    """

    weights: str | None
    adapters: dict[str, str]


@dataclass
class _Tag:
    """The state that is kept on each request.

    Attributes:
        caller_key: The `extra_key` that the client sent.
        suffix: The tag that is appended to `caller_key`, or None before the request is first tagged.
        bars_insert: akv has set the request's `skip_radix_cache_insert`, and so may clear it again.
    """

    caller_key: str | None
    suffix: str | None = None
    bars_insert: bool = False


def _suffix(request: Any, tag: _Tag, identities: Identities) -> str:
    adapter = identities.adapters.get(request.lora_id) if request.lora_id else ""
    if identities.weights is None or adapter is None:
        return _UNKNOWN
    imitates_tag = _MARKER in (tag.caller_key or "")
    if identities.weights or adapter or imitates_tag:
        return _MARKER + fingerprint([identities.weights, adapter]).hex()
    return ""


def _bar_insert(request: Any, tag: _Tag) -> None:
    tag.bars_insert = tag.bars_insert or not request.skip_radix_cache_insert
    request.skip_radix_cache_insert = True


def tag_request(scheduler: Any, request: Any, identities: Identities) -> None:
    """Tag a request that enters the queue, or bring the tag of a live request up to date.

    A request that already has KV from different weights continues as it would without akv, but inserts no
    pages into the radix tree.
    """
    if not hasattr(request, "akv_tag"):
        # Remove the `lora_id` that SGLang appends. The id is random or derived from a name and a path, so it
        # does not identify the adapter's content.
        key = request.extra_key.removesuffix(request.lora_id) if request.lora_id else request.extra_key
        request.akv_tag = _Tag(key)
    tag = request.akv_tag
    suffix = _suffix(request, tag, identities)
    if request.kv.holds_kv:
        if suffix != tag.suffix:
            _bar_insert(request, tag)
        return
    if tag.suffix not in (None, suffix):  # Abort the request's prefetch, which used the old tag.
        scheduler.tree_cache.finish(request.cache_request_handle, CacheRequestOutcome.ABORT)
        request.advance_cache_request_handle()
    tag.suffix = suffix
    request.extra_key = (tag.caller_key or "") + suffix if suffix else tag.caller_key
    scheduler._record_kv_event_lora_name(request, None)
    if suffix == _UNKNOWN:
        _bar_insert(request, tag)
    elif tag.bars_insert:
        tag.bars_insert = False
        request.skip_radix_cache_insert = False
