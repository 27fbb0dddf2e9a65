"""Per-request record of which chunks are on the cards."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, wait

from akv_client.chunks.geometry import Chunk, ChunkList, Geometry
from akv_client.chunks.lookup import Found, Lookup
from akv_client.transfer.block_store import BlockStore
from akv_client.values import LoadMiss


class Prompt:
    """The chunks of one request. For the scheduler's thread; only `finish_lookup` can block.

    The scheduler calls `query` for the chunks that it wants. If `needs_lookup` is then True, it calls
    `start_lookup`, polls `finish_lookup`, and queries again.

    Args:
        store: The connection to the gateway.
        geometry: The division of the prompt into chunks.
        slices: The number of slices in a chunk. It counts as stored if all of them are.
        root: The fingerprint of what the block hashes leave out.
        block_hashes: Returns the request's hashes, whose number grows with its reply.

    Attributes:
        card: The id of the card on which a lookup found it, or 0.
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
        # By group and end. An object for each chunk would lengthen every full garbage collection.
        self._stored: dict[int, dict[int, bool]] = {group: {} for group in geometry.groups}
        self._unknown: set[Chunk] = set()
        self._lookup: Future[Found] | None = None
        self._matches: list[tuple[range, int]] = []
        self._trusts_card = True
        self.card = 0

    def select(self, chunks: Sequence[Chunk]) -> ChunkList:
        """Describe some of the chunks for a transfer."""
        end = max((chunk.end for chunk in chunks), default=0)
        hashes = self._block_hashes()[: end // self._geometry.hash_tokens]
        return ChunkList(self._geometry, self._root, hashes, chunks)

    def query(self, chunk: Chunk) -> bool | None:
        """Check if a chunk can be loaded, without any I/O. If that is unknown, `needs_lookup` becomes True.

        Returns:
            True or False if the answer is known, and False while the gateway is unavailable. Otherwise None,
            or a provisional False for a whole chunk of full attention: its lookup covers the rest of the
            prompt, so the caller can stop asking.
        """
        if (is_stored := self._stored[chunk.group].get(chunk.end)) is not None:
            return is_stored
        if not self._store.available:
            return False
        self._unknown.add(chunk)
        return False if self._is_in_prefix(chunk) else None

    def is_stored(self, chunk: Chunk) -> bool:
        """Return True if the chunk is already known to be on the cards."""
        return self._trusts_card and self._stored[chunk.group].get(chunk.end, False)

    def record(self, chunks: Iterable[Chunk], *, stored: bool) -> None:
        """Note the outcome of a transfer."""
        for group, end in chunks:
            self._stored[group][end] = stored

    def distrust_card(self) -> None:
        """Make `is_stored` False after a failed load, so that all chunks are offered to the cards again."""
        self._trusts_card = False

    def count_unused_hits(self, cached_tokens: int, reason: LoadMiss) -> None:
        """Report to the gateway, once, the hits that the engine computes anyway.

        Args:
            cached_tokens: The position at which the engine starts to compute.
            reason: Why it does not load the rest.
        """
        while self._matches:
            ends, found = self._matches.pop()
            used = bisect_right(ends, cached_tokens) * len(self._slices)
            self._store.client.count_misses(reason, found - used)

    @property
    def needs_lookup(self) -> bool:
        """True if an answer of `query` was provisional."""
        return bool(self._unknown)

    def start_lookup(self, computed_tokens: int) -> None:
        """Start to look up the chunks that `query` did not know, without blocking.

        Args:
            computed_tokens: The leading tokens that are on the device already.
        """
        hashes = self._block_hashes()[:]
        tokens = len(hashes) * self._geometry.hash_tokens
        prefixes: dict[int, range] = {}
        single: dict[int, list[int]] = defaultdict(list)
        for chunk in sorted(self._unknown):
            if self._is_in_prefix(chunk):
                size = self._geometry.groups[chunk.group].chunk_tokens
                prefixes.setdefault(chunk.group, range(chunk.end, tokens + 1, size))
            else:
                single[chunk.group].append(chunk.end)

        others: dict[int, Sequence[int]] = dict(single)
        if prefixes:  # The search ended early, and would need another lookup for each further group.
            for number, group in self._geometry.groups.items():
                ends = range(0, tokens + 1, group.chunk_tokens)[computed_tokens // group.chunk_tokens + 1 :]
                if group.trailing_chunks is not None:
                    others[number] = ends
                elif ends and ends[0] not in self._stored[number]:
                    prefixes.setdefault(number, ends)
        prompt = ChunkList(self._geometry, self._root, hashes, chunks=())
        self._lookup = Lookup(self._store, prompt, self._slices).start(prefixes, others)

    def finish_lookup(self, timeout: float = 0) -> bool:
        """Apply the result of the running lookup, if there is one. If it raised, its chunks are misses.

        Args:
            timeout: Seconds to block for it.

        Returns:
            False if it is still running.
        """
        if self._lookup is None:
            return True
        if timeout > 0:
            wait([self._lookup], timeout)
        if not self._lookup.done():
            return False
        if self._lookup.exception() is None:
            found = self._lookup.result()
            for group, by_end in found.stored.items():
                self._stored[group] = by_end | self._stored[group]
            self.card = found.card or self.card
            self._matches += found.matches
        else:
            self.record(self._unknown, stored=False)
        self._unknown.clear()
        self._lookup = None
        return True

    def _is_in_prefix(self, chunk: Chunk) -> bool:
        group = self._geometry.groups[chunk.group]
        return group.trailing_chunks is None and chunk.end % group.chunk_tokens == 0
