"""The properties of a model that determine its KV cache."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from enum import StrEnum


class UnsupportedModelError(ValueError):
    """The size of the model's cache is not known."""

    def __init__(self, model_type: str, cause: str) -> None:
        super().__init__(
            f"cannot size {model_type}: {cause}. Pass the size of its KV cache as --bytes-per-token N; "
            "docs/deploy/size.md shows how to measure it"
        )


class Layer(StrEnum):
    FULL = "full-attention"
    WINDOW = "sliding-window"
    CHUNKED = "chunked-attention"
    STATE = "recurrent"


@dataclass(frozen=True)
class Heads:
    """The KV heads of an attention layer.

    MLA has one head, whose value is the latent vector and whose key is only the positional part.
    """

    count: int
    key_dim: int
    value_dim: int


@dataclass(frozen=True)
class State:
    """The shape of a recurrent layer's state. `key_heads` is Mamba's group count, or 0 for a convolution."""

    value_heads: int
    value_dim: int
    key_heads: int
    key_dim: int
    conv_kernel: int
    is_float32: bool = False


@dataclass(frozen=True)
class Model:
    """A model's caches.

    Attributes:
        layers: The number of layers of each kind, excluding layers that reuse another layer's cache.
        heads: The heads of each kind of attention layer.
        context: The longest prompt in tokens, or 0 if unknown.
        window: The tokens of a sliding window or of an attention chunk, or 0.
        indexers: The number of layers that also cache the keys by which sparse attention selects tokens.
        index_key_bytes: The size of one indexer key, which is independent of the cache's dtype.
        compressed: The number of layers with a compressed history, as in DeepSeek V4, by compression ratio
            (tokens per entry).
        block_multiple: The model's kernels require the block size, in tokens, to be a multiple of this value.
    """

    model_type: str
    layers: Counter[Layer]
    heads: dict[Layer, Heads]
    context: int = 0
    is_mla: bool = False
    window: int = 0
    state: State | None = None
    indexers: int = 0
    index_key_bytes: int = 0
    compressed: Counter[int] = field(default_factory=Counter)
    block_multiple: int = 1

    def __str__(self) -> str:
        text = ", ".join(f"{count} {kind}" for kind, count in self.layers.items()) + " layers"
        if self.is_mla:
            text += " with MLA"
        if self.compressed:
            text += f", {self.compressed.total()} with a compressed history"
        if self.indexers:
            text += f", {self.indexers} with an indexer"
        return text
