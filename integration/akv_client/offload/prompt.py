"""A request's knowledge of which of its chunks are on the cards."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future

from akv_client.connector.store import BlockStore
from akv_client.offload.chunks import Chunk, ChunkList, Geometry
from akv_client.offload.lookup import look_up


class Prompt:
    """The chunks of one request. Its methods are for the scheduler's thread, and never block.

    Args:
        store: The connection to the gateway.
        geometry: The division of the prompt into chunks.
        slices: The number of slices in a chunk. It counts as stored if all of them are.
        root: The fingerprint of what the block hashes leave out.
        block_hashes: Returns the request's hashes, whose number grows with its reply.
    """

    def __init__(
        self,
        store: BlockStore,
        geometry: Geometry,
        slices: int,
        root: bytes,
        block_hashes: Callable[[], Sequence[bytes]],
    ) -> None:
        self._store = store
        self._geometry = geometry
        self._slices = range(slices)
        self._root = root
        self._block_hashes = block_hashes
        self._stored: dict[Chunk, bool] = {}
        self._unknown: set[Chunk] = set()
        self._lookup: Future[dict[Chunk, bool]] | None = None

    def select(self, chunks: Sequence[Chunk]) -> ChunkList:
        """Describe some of the chunks for a transfer."""
        end = max((chunk.end for chunk in chunks), default=0)
        hashes = self._block_hashes()[: end // self._geometry.hash_tokens]
        return ChunkList(self._geometry, self._root, hashes, chunks)

    def query(self, chunk: Chunk) -> bool | None:
        """Return whether the chunk is on the cards, or None if the next lookup has to find that out."""
        if chunk in self._stored:
            return self._stored[chunk]
        if not self._store.available:
            return False
        self._unknown.add(chunk)
        return None

    def is_stored(self, chunk: Chunk) -> bool:
        """Return True if the chunk is already known to be on the cards."""
        return self._stored.get(chunk, False)

    def record(self, chunks: Iterable[Chunk], *, stored: bool) -> None:
        """Note the outcome of a transfer."""
        self._stored.update(dict.fromkeys(chunks, stored))

    def record_card_lost(self) -> None:
        """Take all known chunks as missing, so that they are stored again."""
        self.record(self._stored, stored=False)

    def start_lookup(self) -> bool:
        """Start to look up the chunks that `query` did not know. Returns False if there are none."""
        if not self._unknown:
            return False
        task = look_up(self._store, self.select(sorted(self._unknown)), self._slices)
        self._lookup = self._store.create_queue().submit(task)
        return True

    def finish_lookup(self) -> bool:
        """Take over the results of the lookup, if there is one. Returns False while it is still running."""
        if self._lookup is None:
            return True
        if not self._lookup.done():
            return False
        if self._lookup.exception() is None:
            self._stored.update(self._lookup.result())
        else:
            self.record(self._unknown, stored=False)
        self._unknown.clear()
        self._lookup = None
        return True
