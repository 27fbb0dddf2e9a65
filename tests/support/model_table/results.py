"""The results of an architecture."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any


class LayoutCheckError(ValueError):
    """An entry is wrong, or akv neither serves its architecture correctly nor refuses it."""


@dataclass(frozen=True)
class Cache:
    """The KV cache that vLLM plans for an architecture.

    Attributes:
        identity: Describes the KV groups in full, except for the names and numbers of their layers.
            Architectures with the same identity share a run.
        kinds: The kinds of layer, as the manual names them.
        window: The tokens that fill the longest window, up to a limit, or 0.
        block_tokens: The tokens in the largest block, at the entry's first tensor parallel size.
        blocks: The device blocks of one request of the maximum length. vLLM also reserves one block.
    """

    identity: str
    kinds: tuple[str, ...]
    window: int
    block_tokens: int
    blocks: int


@dataclass(frozen=True)
class Chunks:
    """The chunks that the connector would store for an architecture.

    Attributes:
        config: The entry's `config.json` as Transformers would save it, which includes the omitted fields.
        plans: The results of `measure_chunks`, by tensor parallel size and KV cache dtype.
    """

    config: dict[str, Any]
    plans: dict[tuple[int, str], dict[str, int]]


@dataclass(frozen=True)
class LayoutChecked:
    """`run` names the architecture on which the KV groups were stored and restored."""

    kinds: tuple[str, ...]
    run: str


@dataclass(frozen=True)
class Refused:
    by: str
    reason: str


@dataclass(frozen=True)
class NotBuilt:
    reason: str


Result = LayoutChecked | Refused | NotBuilt
