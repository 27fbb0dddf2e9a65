"""Hashes a prompt's chunks by their content, independently of vLLM's block hashes."""

from __future__ import annotations

import hashlib
from array import array
from collections.abc import Sequence
from typing import NamedTuple

from akv_client.identity.keys import fingerprint


class Input(NamedTuple):
    """An image, embeddings or other content for which the tokens from `start` to `end` are placeholders."""

    start: int
    end: int
    digest: str


class ChunkHashes:
    """One request's hash chain. Each hash covers everything that determines the KV up to the end of a chunk.

    Args:
        root: The fingerprint of the engine, the adapter and the request's salt.
        chunk_tokens: Tokens per chunk.
        lookahead: The number of subsequent tokens on which a draft model's KV at a position depends.
        inputs: The request's media and prompt embeddings.

    Attributes:
        values: The hashes so far. The list only grows.
    """

    def __init__(self, root: bytes, chunk_tokens: int, lookahead: int, inputs: Sequence[Input]) -> None:
        self.values: list[bytes] = []
        self._latest = root
        self._chunk_tokens = chunk_tokens
        self._lookahead = lookahead
        self._inputs: dict[int, list[Input]] = {}  # Keyed by the first chunk whose KV depends on the input.
        for item in inputs:
            self._inputs.setdefault(max(0, item.start - lookahead) // chunk_tokens, []).append(item)

    def extend(self, token_ids: Sequence[int]) -> list[bytes]:
        """Hash the chunks that are now complete, given all of the request's tokens, and return `values`."""
        hashed_tokens = self._chunk_tokens + self._lookahead
        first = len(self.values) * self._chunk_tokens
        for start in range(first, len(token_ids) - hashed_tokens + 1, self._chunk_tokens):
            digest = hashlib.sha256(self._latest)
            digest.update(array("i", token_ids[start : start + hashed_tokens]))
            if inputs := self._inputs.get(len(self.values)):
                digest.update(fingerprint(inputs))
            self._latest = digest.digest()
            self.values.append(self._latest)
        return self.values
