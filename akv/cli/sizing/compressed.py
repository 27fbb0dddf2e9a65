"""Computes the chunk sizes of DeepSeek V4 and V4.1, which have several caches of different sizes.

One KV cache group has the compressed entries and index keys of all layers. To resume, a prompt of V4
also needs each layer's sliding window, and the compressor inputs that have not yet formed a complete entry.
"""

from __future__ import annotations

import math

from akv.cli.sizing.model import Layer, Model

BLOCK_TOKENS = 256
HEAD_DIM = 512
SPARSE_RATIO = 4
HEAVY_RATIO = 128

_ENTRY_BYTES = 584  # 448 dimensions in 8 bits, their scales, and 64 positional dimensions in 16 bits.
_PAGE_ALIGNMENT = 576
_WINDOW_BLOCK_TOKENS = 64
# A page of a compressor has 8 rows, each with a 32-bit value and score per dimension.
_COMPRESSOR_BYTES_PER_DIMENSION = 8 * 2 * 4
_INDEX_DIM = 128
# The number of pages that a checkpoint stores for each kind of compressor.
_SPARSE_PAGES = 2
_HEAVY_PAGES = 16


def compressed_bytes(model: Model, block_tokens: int) -> tuple[int, int]:
    """Return the bytes of one block's entries and index keys, and the bytes of a checkpoint."""
    history = 0
    for indexer, layers in model.indexers.items():
        history += layers * _page(block_tokens // indexer.ratio * indexer.key_bytes)
    for ratio, layers in model.compressed.items():
        history += layers * _page(block_tokens // ratio * _ENTRY_BYTES)
    if model.replays_window:
        return history, 0

    compressor = _page(HEAD_DIM * _COMPRESSOR_BYTES_PER_DIMENSION)
    index_compressor = _page(_INDEX_DIM * _COMPRESSOR_BYTES_PER_DIMENSION)
    window_pages = math.ceil(model.window / _WINDOW_BLOCK_TOKENS)
    windows = model.layers[Layer.WINDOW] * window_pages * _page(_WINDOW_BLOCK_TOKENS * _ENTRY_BYTES)
    sparse_inputs = model.compressed[SPARSE_RATIO] * _SPARSE_PAGES * (compressor + index_compressor)
    heavy_inputs = model.compressed[HEAVY_RATIO] * _HEAVY_PAGES * compressor
    return history, windows + sparse_inputs + heavy_inputs


def _page(content_bytes: int) -> int:
    return math.ceil(content_bytes / _PAGE_ALIGNMENT) * _PAGE_ALIGNMENT
