"""The chunks of DeepSeek V4, whose caches of different sizes vLLM packs into one block.

One group has the compressed entries and index keys of all layers. To resume, a prompt also needs each layer's
window, and the inputs of the entries that its compressors have not finished.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from akvcli.sizing.model import Layer, Model

BLOCK_TOKENS = 256
HEAD_DIM = 512
SPARSE_RATIO = 4
HEAVY_RATIO = 128

_ENTRY_BYTES = 584  # 448 dimensions in 8 bits, their scales, and 64 positional ones in 16 bits.
_PAGE_ALIGNMENT = 576
_WINDOW_BLOCK_TOKENS = 64
# A page of a compressor has 8 rows, each with a 32-bit value and score per dimension.
_COMPRESSOR_BYTES_PER_DIMENSION = 8 * 2 * 4
_INDEX_DIM = 128


@dataclass(frozen=True)
class _Cache:
    """A kind of trailing cache: the layers that have it, and the size and number of a checkpoint's pages."""

    layers: int
    page_bytes: int
    pages: int


def pack_chunks(model: Model, block_tokens: int) -> tuple[int, int]:
    """Return the size of a chunk in bytes, and the number of chunks in a checkpoint."""
    history = model.indexers * _page(block_tokens // SPARSE_RATIO * model.index_key_bytes)
    for ratio, layers in model.compressed.items():
        history += layers * _page(block_tokens // ratio * _ENTRY_BYTES)

    compressor = _page(HEAD_DIM * _COMPRESSOR_BYTES_PER_DIMENSION)
    index_compressor = _page(_INDEX_DIM * _COMPRESSOR_BYTES_PER_DIMENSION)
    window_pages = math.ceil(model.window / _WINDOW_BLOCK_TOKENS)
    caches = [
        _Cache(model.layers[Layer.WINDOW], _page(_WINDOW_BLOCK_TOKENS * _ENTRY_BYTES), window_pages),
        _Cache(model.compressed[SPARSE_RATIO], compressor + index_compressor, pages=2),
        _Cache(model.compressed[HEAVY_RATIO], compressor, pages=16),
    ]
    group_layers = _group_layers(model, [cache.layers for cache in caches])
    chunk_bytes = history
    checkpoint_chunks = 0
    for cache in caches:
        groups = math.ceil(cache.layers / group_layers)
        chunk_bytes = max(chunk_bytes, math.ceil(cache.layers / groups) * cache.page_bytes)
        checkpoint_chunks += groups * cache.pages
    return chunk_bytes, checkpoint_chunks


def _group_layers(model: Model, counts: list[int]) -> int:
    """Return the largest group size with the least padding. The sparse layers stay in one group."""
    sparse = model.compressed[SPARSE_RATIO]
    if sparse == model.compressed[HEAVY_RATIO]:  # Only then does vLLM count the history's padding.
        counts = [*counts, sparse]
    sizes = reversed(range(sparse, max(counts) + 1))
    return min(sizes, key=lambda size: sum(-count % size for count in counts))


def _page(content_bytes: int) -> int:
    return math.ceil(content_bytes / _PAGE_ALIGNMENT) * _PAGE_ALIGNMENT
