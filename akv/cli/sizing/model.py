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
            "docs/guide/choose.md shows how to compute it"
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
    The tensor parallel ranks divide the heads among them, unless `is_sharded` is False.
    """

    count: int
    key_dim: int
    value_dim: int
    is_sharded: bool = True


@dataclass(frozen=True)
class State:
    """The shape of a recurrent layer's state.

    Attributes:
        key_heads: Mamba's group count, or 0 for a convolution.
        updates: The keys and values per token. Only DeltaProduct has more than one.
        is_replicated: Every rank has the whole state, so one copy is stored.
    """

    value_heads: int
    value_dim: int
    key_heads: int
    key_dim: int
    conv_kernel: int
    is_float32: bool = False
    updates: int = 1
    is_replicated: bool = False


@dataclass(frozen=True)
class Indexer:
    """The keys by which a layer with sparse attention selects tokens.

    Attributes:
        key_bytes: The size of one key, which is independent of the cache's dtype.
        ratio: The tokens per key.
        is_replicated: vLLM declares the keys equal on all ranks, so one copy is stored.
    """

    key_bytes: int
    ratio: int = 1
    is_replicated: bool = True


@dataclass(frozen=True)
class Convolution:
    """The inputs of short convolutions, if vLLM caches them as sliding windows of `kernel` tokens.

    Attributes:
        layers: The number of such caches, by the kind of the attention layer whose heads they have.
        replicates_hidden: Every rank caches the whole hidden state, instead of its own share.
    """

    layers: Counter[Layer]
    kernel: int
    hidden_size: int
    replicates_hidden: bool


@dataclass(frozen=True)
class Model:
    """A model's caches.

    Attributes:
        layers: The number of layers of each kind, excluding layers that reuse another layer's cache.
        heads: The heads of each kind of attention layer.
        context: The longest prompt in tokens, or 0 if unknown.
        window: The tokens of a sliding window or of an attention chunk, or 0.
        states: The number of recurrent states of each shape.
        indexers: The number of layers with each kind of indexer.
        compressed: The number of layers with a compressed history, as in DeepSeek V4, by compression ratio
            (tokens per entry).
        block_multiple: The model's kernels require the block size, in tokens, to be a multiple of this value.
        replays_window: vLLM recomputes the windows after a hit, so they are not stored.
        prefers_fp8: vLLM chooses an FP8 cache unless it is given a dtype.
        ignores_fp8: vLLM keeps a cache of 16 bits even if it is given an FP8 dtype.
        packing_ranks: If not 0, vLLM pads no state, and fits several states into one block of all attention
            layers. It computes the block size for a multiple of this tensor parallel size.
    """

    model_type: str
    layers: Counter[Layer]
    heads: dict[Layer, Heads]
    context: int = 0
    is_mla: bool = False
    window: int = 0
    states: Counter[State] = field(default_factory=Counter)
    convolution: Convolution | None = None
    indexers: Counter[Indexer] = field(default_factory=Counter)
    compressed: Counter[int] = field(default_factory=Counter)
    block_multiple: int = 1
    replays_window: bool = False
    prefers_fp8: bool = False
    ignores_fp8: bool = False
    packing_ranks: int = 0

    def __str__(self) -> str:
        text = ", ".join(f"{count} {kind}" for kind, count in self.layers.items()) + " layers"
        if self.is_mla:
            text += " with MLA"
        if self.compressed:
            text += f", {self.compressed.total()} with a compressed history"
        if self.indexers:
            text += f", {self.indexers.total()} with an indexer"
        return text
