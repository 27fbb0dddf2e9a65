"""Hits, writes and network reads of servers with full cards, unshared and with each `placement`."""

from __future__ import annotations

import heapq
import random
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from hashlib import sha256
from itertools import count, islice, product
from statistics import fmean
from typing import NamedTuple

from akv_client.connector_options import ConnectorOptions
from akv_client.identity.keys import part_key
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.parts import Part

from akv.cli.local import LocalCard, LocalCluster
from akv.cli.local.process import wait_until
from akv.cli.replay.replayer import Prompt, block_value, unlimited_cache_hits
from akv.cli.replay.synthetic_agents import generate_agents
from akv.cli.replay.trace import read_conversations
from bench.agents.conversations import Corpus, Session
from bench.options import Options
from bench.results import Result, require

_SERVERS = (4, 16)
_SESSIONS_PER_SERVER = 8
# As many turns again precede the measurement.
_TURNS_PER_SESSION = 40
_BLOCK_TOKENS = 2048
_BLOCK_BYTES = 16_000
_PART = b"kv"
_UNSHARED = "unshared"
_ROUND_ROBIN = "round robin"
_MOVING_SHARE = 0.1
# A card's capacity is this multiple of the open conversations: of one server's if it is scarce, and of all
# servers' if it is ample.
_HEADROOM = 2
# With the default maximum value size, a small card would have too few segments.
_CARD_OPTIONS = ("--max-value", "16K", "--max-keys", "100000")
# A busy machine must not cause misses.
_TIMEOUT = 60
_SETTINGS = {"lookup_timeout_ms": 30_000, "io_timeout_ms": 1000 * _TIMEOUT, "thread_pool_size": 1}


class _Request(NamedTuple):
    seconds: float
    server: int
    hashes: Prompt


class _Server:
    """A gateway, its own card, and an engine that keeps no KV itself."""

    def __init__(self, cluster: LocalCluster, card: LocalCard, placement: str) -> None:
        self.card = card
        self.gateway = cluster.add_gateway(own_cards=[card.serial], placement=placement, memory_tier_size=0)
        options = ConnectorOptions(str(self.gateway.socket), io_timeout=_TIMEOUT)
        self.store = BlockStore(options, arena_bytes=16 << 20)

    def serve(self, hashes: Prompt) -> int:
        """Make the calls of the vLLM connector for one prompt, and return the number of restored blocks."""
        keys = [part_key(block_hash, _PART) for block_hash in hashes]
        found = self.store.run(self.store.match_prefix(keys, time.monotonic() + _TIMEOUT))
        will_copy = found.own_card not in (0, found.card)
        buffers = [bytearray(_BLOCK_BYTES) for _ in range(found.value)]
        client = self.store.client
        client.submit_get(keys[: found.value], buffers, keep_copy=not will_copy, timeout=_TIMEOUT).result()
        values = [block_value(block_hash, _BLOCK_BYTES) for block_hash in hashes[: found.value]]
        require(buffers == values, "the gateway did not return the blocks that its lookup found")
        self.write(hashes, found.value)
        if found.own_card:  # Copy the part of the hit that only peers have.
            self.write(hashes[: found.value], found.own_prefix)
        wait_until(
            lambda: not client.stats(timeout=_TIMEOUT)["prefix_copies_pending"], "the gateway's copies"
        )
        return found.value

    def write(self, hashes: Prompt, start: int) -> None:
        blocks = {at: memoryview(block_value(hashes[at], _BLOCK_BYTES)) for at in range(start, len(hashes))}
        stored = self.store.run(self.store.store_parts(hashes, {_PART: Part(blocks)}))
        require(stored.complete, f"a store was not completed: {stored.outcome}")

    def totals(self) -> Counter[str]:
        stats = self.card.stats()
        totals = Counter({name: stats[name] for name in ("bytes_stored", "file_bytes_written", "evictions")})
        for card in self.gateway.status().cards:
            totals["read"] += card.metrics["read_bytes_total"]
            if card.serial != self.card.serial:
                totals["read_from_peers"] += card.metrics["read_bytes_total"]
        return totals


def run(options: Options, result: Result) -> None:
    """Hits, writes and network reads of servers with full cards: unshared, `local` and `spread`.

    The results do not depend on speed, so each case runs once.
    """
    conversations = read_conversations(options.trace) if options.trace else generate_agents()
    corpus = Corpus(conversations, _BLOCK_TOKENS)
    prompt_tokens = fmean(turn.input_length for turns in corpus.conversations for turn in turns)
    scarce = round(_HEADROOM * _SESSIONS_PER_SERVER * prompt_tokens / _BLOCK_TOKENS) * _BLOCK_BYTES
    result.conditions = {
        "trace": options.trace.name if options.trace else "generated",
        "sessions_per_server": _SESSIONS_PER_SERVER,
        "turns_per_session": _TURNS_PER_SESSION,
        "block_tokens": _BLOCK_TOKENS,
        "block_bytes": _BLOCK_BYTES,
        "mean_prompt_tokens": round(prompt_tokens),
        "scarce_capacity": scarce,
        **_SETTINGS,
    }
    for size in (2,) if options.quick else _SERVERS:
        capacities = {"scarce": scarce} if options.quick else {"scarce": scarce, "ample": size * scarce}
        for name, system in product(capacities, (_UNSHARED, "local", "spread")):
            with ExitStack() as stack:
                servers = _start(stack, size, capacities[name], system)
                _fill(servers)
                for router in (_ROUND_ROBIN, "a tenth moves"):
                    case = f"{size} servers, {name}, {router}"
                    print(f"Replaying {case}: {system}", file=sys.stderr)
                    for unit, value in _measure(servers, _requests(corpus, size, router)).items():
                        result.add(case, system, unit, value)


def _start(stack: ExitStack, size: int, capacity: int, system: str) -> list[_Server]:
    servers = []
    for cards in [1] * size if system == _UNSHARED else [size]:
        cluster = stack.enter_context(LocalCluster(cards=0, gateways=0, persistent=True, settings=_SETTINGS))
        for _ in range(cards):
            cluster.add_card(capacity, options=_CARD_OPTIONS)
        for card in cluster.cards:
            servers.append(_Server(cluster, card, "local" if system == _UNSHARED else system))
            stack.enter_context(closing(servers[-1].store))
        cluster.wait_active()
    return servers


def _fill(servers: Sequence[_Server]) -> None:
    """Store conversations that never return, until every card evicts."""
    rng = random.Random(0)
    for server in servers:
        while not server.card.stats()["evictions"]:
            server.write([rng.randbytes(32) for _ in range(32)], 0)


def _requests(corpus: Corpus, size: int, router: str) -> Iterator[_Request]:
    """Route the sessions' requests, in the order that their pauses give."""
    rng = random.Random(0)
    sessions = [Session(corpus, f"session {number}") for number in range(size * _SESSIONS_PER_SERVER)]
    homes = [number % size for number in range(len(sessions))]
    messages = [session.next_message() for session in sessions]
    due = sorted((message.pause, number) for number, message in enumerate(messages))
    for position in count():
        now, number = heapq.heappop(due)
        if router == _ROUND_ROBIN:
            homes[number] = position % size
        elif rng.random() < _MOVING_SHARE:
            homes[number] = (homes[number] + rng.randrange(1, size)) % size
        # Both routers get the same conversations on the same cards, so the hashes must differ by router.
        yield _Request(now, homes[number], _block_hashes(messages[number].prompt, salt=router.encode()))
        messages[number] = sessions[number].next_message()
        heapq.heappush(due, (now + messages[number].pause, number))


def _block_hashes(prompt: bytes, salt: bytes) -> Prompt:
    prefix = sha256(salt)
    hashes = []
    for end in range(_BLOCK_TOKENS, len(prompt), _BLOCK_TOKENS):
        prefix.update(prompt[end - _BLOCK_TOKENS : end])
        hashes.append(prefix.digest())
    return hashes


def _measure(servers: Sequence[_Server], source: Iterator[_Request]) -> dict[str, float]:
    turns = len(servers) * _SESSIONS_PER_SERVER * _TURNS_PER_SESSION
    warm_up = list(islice(source, turns))
    measured = list(islice(source, turns))
    for request in warm_up:
        servers[request.server].serve(request.hashes)
    before = [server.totals() for server in servers]
    hits = sum(servers[request.server].serve(request.hashes) for request in measured)
    changes = [server.totals() - earlier for server, earlier in zip(servers, before, strict=True)]
    require(all(change["evictions"] for change in changes), "a card evicted nothing during the measurement")

    total = sum(changes, Counter[str]())
    blocks = sum(len(request.hashes) for request in measured)
    possible_hits = sum(unlimited_cache_hits(request.hashes for request in warm_up + measured)[turns:])
    capacity = sum(server.card.capacity for server in servers)
    minutes = (measured[-1].seconds - measured[0].seconds) / 60
    return {
        "% hits": 100 * hits / blocks,
        "bytes written per new byte": total["file_bytes_written"] / (blocks - possible_hits) / _BLOCK_BYTES,
        "% of reads from peers": 100 * total["read_from_peers"] / total["read"],
        "% hits of an unlimited cache": 100 * possible_hits / blocks,
        "minutes of the trace until a card is overwritten": minutes * capacity / total["bytes_stored"],
    }
