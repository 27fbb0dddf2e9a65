"""Prefix hits and write amplification of one server's full file card, scaled down."""

from __future__ import annotations

import heapq
import sys
import tempfile
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from itertools import takewhile
from pathlib import Path
from statistics import fmean

from akv_client import Client, Status
from akv_client.connector_options import DEFAULT_CHUNK_TOKENS
from akv_client.identity.keys import part_key

from akv.cli.local import LocalCard, LocalCluster
from akv.cli.replay.replayer import Prompt
from akv.cli.replay.synthetic_agents import generate_agents
from akv.cli.replay.trace import block_key
from akv.cli.replay.workload import Workload, read_workload
from bench.measure import LruCache
from bench.options import Options
from bench.results import Result, require

# The model is Llama-70B on eight ranks, whose values have 10 MiB. A card of 1.4 TB has 9,800 segments, and a
# segment fits eight values of the maximum size of 17 MiB, or 13 of these values. The benchmark keeps these
# ratios, but its values are 2,560 times smaller.
_RANKS = [b"rank %d" % rank for rank in range(8)]
_VALUE = bytes(4096)
_ENVELOPE_BYTES = 64
_VALUES_PER_SEGMENT = 13
_MAX_VALUE_BYTES = 7040
# A new card of this capacity gets segments of eight values of the maximum size, which is `_SEGMENT_BYTES`.
_FORMATTED_CAPACITY = 128 * 8 * _MAX_VALUE_BYTES
_SEGMENT_BYTES = 56 << 10
_LABEL_AND_TEST_BYTES = 12 << 10
_SEGMENTS = (4900, 9800)
_QUICK_SEGMENTS = (1024,)
# These cards hold only a few conversations, so they are rewritten many times in few requests.
_SMALL_SEGMENTS = (256, 512, 1024, 2048)
_SMALL_SEGMENTS_PER_REQUEST = 2
# A worker's PUT has at most 32 MiB.
_VALUES_PER_PUT = 3
_CONVERSATIONS = 16
_REQUESTS = 4000
_QUICK_REQUESTS = 60
# A busy machine must not cause misses.
_TIMEOUT = 60
_SETTINGS = {"lookup_timeout_ms": 30_000, "io_timeout_ms": 1000 * _TIMEOUT, "thread_pool_size": 1}


@dataclass(frozen=True)
class Outcome:
    """A replay's prefix hits in chunks, and the write amplification and mean live share of the full card."""

    hits: int
    amplification: float
    live_share: float


class _Engine:
    """Makes the PUTs of vLLM's tensor parallel workers, each of which stores its shard of every chunk."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.hits = 0

    def serve(self, hashes: Prompt) -> None:
        """Look up a prompt, and store the chunks after its hit."""
        # A card evicts a chain from its end, and a use of a value protects its prefix. Bisection therefore
        # has the same result and the same effect as loading the whole hit, and is much faster.
        hit = bisect_left(hashes, True, key=self._is_missing)
        self.hits += hit
        if hit < len(hashes):
            self._store(hashes, hit)

    def _is_missing(self, chunk_hash: bytes) -> bool:
        return not all(self._client.exists([part_key(chunk_hash, rank) for rank in _RANKS]))

    def _store(self, hashes: Prompt, hit: int) -> None:
        anchored = self._client.anchor(hashes[max(hit - 1, 0) :], extend=hit > 0)
        require(anchored, "the gateway did not anchor a prompt")
        for start in range(hit, len(hashes), _VALUES_PER_PUT):
            chunks = hashes[start : start + _VALUES_PER_PUT]
            parents = hashes[max(start - 1, 0) : start]
            puts = [
                self._client.submit_put(
                    [part_key(chunk_hash, rank) for chunk_hash in chunks],
                    [_VALUE] * len(chunks),
                    [part_key(chunk_hash, rank) for chunk_hash in parents],
                    anchor=hashes[-1],
                )
                for rank in _RANKS
            ]
            require(all(set(put.result()) == {Status.OK} for put in puts), "the card did not store a value")


def run(options: Options, result: Result) -> None:
    """Prefix hits and write amplification of one full file card under eight ranks.

    The results do not depend on speed, so each case runs once.
    """
    prompts = read_prompts(options.trace, _QUICK_REQUESTS if options.quick else _REQUESTS)
    result.conditions = {
        "trace": options.trace.name if options.trace else "generated",
        "requests": len(prompts),
        "open_conversations": _CONVERSATIONS,
        "distinct_chunks": len({chunk_hash for hashes in prompts for chunk_hash in hashes}),
        "ranks": len(_RANKS),
        "value_bytes": len(_VALUE),
        "values_per_segment": _VALUES_PER_SEGMENT,
        **_SETTINGS,
    }
    for segments in _QUICK_SEGMENTS if options.quick else (*_SMALL_SEGMENTS, *_SEGMENTS):
        print(f"Replaying on {segments:,} segments", file=sys.stderr)
        _measure(prompts, segments, result, is_small=segments in _SMALL_SEGMENTS and not options.quick)


def _measure(prompts: Sequence[Prompt], segments: int, result: Result, *, is_small: bool) -> None:
    """Add a card's results. A small card replays fewer requests, so its hits are not comparable."""
    case = f"{segments:,} segments"
    if is_small:
        prompts = prompts[: segments // _SMALL_SEGMENTS_PER_REQUEST]
    chunks = sum(map(len, prompts))
    capacity = segments * _VALUES_PER_SEGMENT // len(_RANKS)
    lru = lru_hits(prompts, capacity)
    ours = replay_on_card(prompts, segments)
    if not is_small:
        for system, hits in (("LRU", lru), ("akv", ours.hits), ("optimum", optimal_hits(prompts, capacity))):
            result.add(case, system, "% hits", 100 * hits / chunks)
    result.add(case, "bytes written / stored", "full card", ours.amplification)
    result.add(case, "live bytes / capacity", "full card", ours.live_share)
    result.add(case, "tokens computed / with LRU", "full card", (chunks - ours.hits) / (chunks - lru))


def replay_on_card(prompts: Sequence[Prompt], segments: int) -> Outcome:
    """Serve the prompts from a new card with this many segments."""
    with _start_server(segments) as (card, client):
        return _replay(prompts, _Engine(client), card, segments)


def lru_hits(prompts: Sequence[Prompt], capacity: int) -> int:
    """Return the prefix hits of an exact LRU cache of `capacity` blocks."""
    cache = LruCache(capacity)
    return sum([*map(cache.access, keys), False].index(False) for keys in prompts)


def optimal_hits(prompts: Sequence[Prompt], capacity: int) -> int:
    """Return the prefix hits of Belady's algorithm, which evicts the block whose next use is furthest away.

    Ties evict the block that is latest in its prompt. A block is never needed before its parent, so the
    stored prefixes have no gaps.
    """
    next_use: dict[bytes, int] = {}
    next_uses = []
    for number in reversed(range(len(prompts))):
        next_uses.append([next_use.get(key, len(prompts)) for key in prompts[number]])
        next_use.update(dict.fromkeys(prompts[number], number))

    hits = 0
    stored: set[bytes] = set()
    # The heap has the latest next use on top. Outdated entries refer to past requests, so they never reach
    # the top and need not be removed.
    heap: list[tuple[int, int, bytes]] = []
    for keys, uses in zip(prompts, reversed(next_uses), strict=True):
        hits += len(list(takewhile(stored.__contains__, keys)))
        stored.update(keys)
        for depth, (key, use) in enumerate(zip(keys, uses, strict=True)):
            heapq.heappush(heap, (-use, -depth, key))
        while len(stored) > capacity:
            stored.discard(heapq.heappop(heap)[2])
    return hits


def read_prompts(trace: Path | None, requests: int) -> list[Prompt]:
    """Return the chunk hashes of the first requests of a trace, or else of generated agents."""
    if trace:
        workload = read_workload(trace, _CONVERSATIONS)
    else:
        workload = Workload.from_conversations(generate_agents(), _CONVERSATIONS)
    # A block id identifies its whole prefix, so a chunk is identified by the block that contains its end,
    # and by its position, because a block may contain several chunks.
    chunk_hash = cache(lambda block_id, end: block_key(block_id) + end.to_bytes(4))
    prompts: list[Prompt] = []
    for request in workload.requests[:requests]:
        ids = request.block_ids
        tokens = min(request.tokens, len(ids) * workload.block_tokens)
        ends = range(DEFAULT_CHUNK_TOKENS - 1, tokens, DEFAULT_CHUNK_TOKENS)
        prompts.append([chunk_hash(ids[end // workload.block_tokens], end) for end in ends])
    return prompts


@contextmanager
def _start_server(segments: int) -> Iterator[tuple[LocalCard, Client]]:
    """Start a gateway and its card. The card's file is in memory, because each tiny segment needs a sync."""
    max_keys = 4 * segments * _VALUES_PER_SEGMENT
    options = ("--max-value", str(_MAX_VALUE_BYTES), "--max-keys", str(max_keys))
    with (
        tempfile.TemporaryDirectory(prefix="akv-", dir="/dev/shm") as directory,
        LocalCluster(Path(directory), cards=0, gateways=0, persistent=True, settings=_SETTINGS) as cluster,
    ):
        # A new card has thousands of segments only if they are large, but a card that grows keeps their size.
        card = cluster.add_card(_FORMATTED_CAPACITY, options=options)
        card.stop()
        card.capacity = segments * _SEGMENT_BYTES + _LABEL_AND_TEST_BYTES
        card.start()
        cluster.add_gateway()
        cluster.wait_active()
        with cluster.gateway.connect(strict=True, timeout=_TIMEOUT) as client:
            yield card, client


def _replay(prompts: Sequence[Prompt], engine: _Engine, card: LocalCard, segments: int) -> Outcome:
    samples = []
    for hashes in prompts:
        engine.serve(hashes)
        samples.append(card.stats())
    filling = [stats for stats in samples if not stats["evictions"]]
    full = samples[len(filling) :]
    require(bool(filling), "the first prompt does not fit on the card")
    require(len(full) > len(filling), "the card is not full for most of the trace; use a longer one")

    # Headers add 3 % to these small values, and nothing measurable to real ones. A card copies nothing
    # until it is full, so its writes until then show the share of the headers.
    overhead = filling[-1]["file_bytes_written"] / filling[-1]["bytes_stored"]
    written = full[-1]["file_bytes_written"] - filling[-1]["file_bytes_written"]
    stored = full[-1]["bytes_stored"] - filling[-1]["bytes_stored"]
    capacity = segments * _VALUES_PER_SEGMENT * (len(_VALUE) + _ENVELOPE_BYTES)
    live_share = fmean(stats["bytes"] for stats in full) / capacity
    return Outcome(engine.hits, written / stored / overhead, live_share)
