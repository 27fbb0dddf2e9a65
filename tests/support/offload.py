"""Drives the vLLM connector's `offload` package without vLLM. A slice's bytes tell whose KV it is."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from typing import Any

from akv_client.chunks.geometry import Chunk, ChunkList, Geometry, Group
from akv_client.chunks.prompt import Prompt
from akv_client.connector_options import ConnectorOptions
from akv_client.transfer.block_store import BlockStore

from tests.support.dataplane import Dataplane
from tests.support.procs import DEFAULT_TIMEOUT, wait_until

SLICE_BYTES = 4096
BLOCK = 16
FULL = 0
WINDOW = 1
DENSE = Geometry({FULL: Group(BLOCK)}, BLOCK)
HYBRID = Geometry({FULL: Group(BLOCK), WINDOW: Group(BLOCK, trailing_chunks=2)}, BLOCK)


@contextmanager
def connect_store(dataplane: Dataplane, **options: Any) -> Iterator[BlockStore]:
    """Connect a store that has generous timeouts, unless `options` say otherwise."""
    timeouts = {"lookup_timeout": DEFAULT_TIMEOUT, "io_timeout": DEFAULT_TIMEOUT}
    parsed = ConnectorOptions.parse({"socket": str(dataplane.client_socket), **timeouts, **options})
    with closing(BlockStore(parsed)) as store:
        wait_until(lambda: store.available, "the connection")
        yield store


@dataclass(frozen=True)
class Request:
    """A prompt with one letter per block, and the engine that serves it. By default its model is unique."""

    text: str = "abcd"
    geometry: Geometry = DENSE
    ranks: int = 2
    fingerprint: bytes = field(default_factory=lambda: os.urandom(32))

    @property
    def chunks(self) -> list[Chunk]:
        """All chunks, in prompt order."""
        ends = range(BLOCK, BLOCK * len(self.text) + 1, BLOCK)
        return [Chunk(group, end) for end in ends for group in self.geometry.groups]

    def kv(self, chunk: Chunk, rank: int) -> bytes:
        """Return the bytes that a rank computes for a chunk."""
        inputs = (self.fingerprint, self.text[: chunk.end // BLOCK], chunk.group, rank)
        return hashlib.shake_128(repr(inputs).encode()).digest(SLICE_BYTES)

    def prompt(self, store: BlockStore) -> Prompt:
        """Return the scheduler's record of a request that has just arrived."""
        prefixes = (self.text[: index + 1] for index in range(len(self.text)))
        hashes = [hashlib.sha256(prefix.encode()).digest() for prefix in prefixes]
        return Prompt(store, self.geometry, self.ranks, self.fingerprint, lambda: hashes)

    def select(self, store: BlockStore) -> ChunkList:
        """Describe a transfer of all chunks."""
        return self.prompt(store).select(self.chunks)

    def save(self, store: BlockStore) -> int:
        """Store all chunks as a host pool does, and return the number that it reports as stored."""
        buffers = [memoryview(self._whole_chunk(chunk)) for chunk in self.chunks]
        return store.run(self.select(store).store(store, range(self.ranks), buffers))

    def restore(self, store: BlockStore) -> int:
        """Load all chunks as a host pool does. Return the number that it reports, which must all be right."""
        size = self.ranks * SLICE_BYTES
        buffers = [memoryview(bytearray(size)) for _ in self.chunks]
        transfer = store.create_load(0, size * len(buffers), BLOCK * len(self.text))
        count = store.run(self.select(store).load(store, range(self.ranks), buffers, transfer))
        wrong = [
            chunk
            for chunk, buffer in zip(self.chunks[:count], buffers, strict=False)
            if buffer != self._whole_chunk(chunk)
        ]
        assert not wrong, f"wrong bytes in {wrong}"
        return count

    def evict(self, store: BlockStore, chunk: Chunk, rank: int) -> None:
        """Remove one slice from the cards."""
        keys = self.select(store).keys_of([chunk], [rank])
        assert store.client.delete(keys, timeout=DEFAULT_TIMEOUT) == [True]

    def _whole_chunk(self, chunk: Chunk) -> bytes:
        return b"".join(self.kv(chunk, rank) for rank in range(self.ranks))


def find_hits(prompt: Prompt, chunks: Sequence[Chunk]) -> list[Chunk]:
    """Return the chunks that the scheduler would load, after any lookup that it needs."""
    for chunk in chunks:
        prompt.query(chunk)
    if prompt.needs_lookup:
        prompt.start_lookup(computed_tokens=0)
        assert prompt.finish_lookup(2 * DEFAULT_TIMEOUT)
    return [chunk for chunk in chunks if prompt.query(chunk)]
