"""The parts of the agents benchmark that need no engine, such as its clock, storage and routers."""

import math
from dataclasses import dataclass
from functools import partial
from itertools import islice, pairwise
from pathlib import Path

import pytest
from akv_client import Status
from akv_client.values import MEMORY_CARD

from akv.cli.replay.synthetic_agents import generate_agents
from akv.cli.replay.trace import Conversation, Turn
from bench.agents.client import SimulatedClient
from bench.agents.clock import Alarm, Clock
from bench.agents.conversations import Corpus, Session
from bench.agents.eviction import PrefixCache, Value
from bench.agents.gateway import Cards, Gateway
from bench.agents.links import Link, Server
from bench.agents.models import SIMULATED_MODELS
from bench.agents.routers import LlmdRouter
from bench.agents.setups import AKV, CPU_TIER, REQUESTS, SYSTEMS, TTFT_P50, TTFT_P99
from bench.agents.volume import Volume
from bench.publish import publish
from bench.restore.report import CARD, CLIENT, GATEWAY, LOCAL_READ, TCP_READ, published_cpu
from bench.results import Result


def test_threads_take_turns_in_virtual_time() -> None:
    clock = Clock()
    start = clock.now
    ticks: list[tuple[str, int]] = []

    def tick(name: str, seconds: int) -> None:
        while True:
            clock.sleep(seconds)
            ticks.append((name, round(clock.now - start)))

    clock.spawn(partial(tick, "slow", 500))
    clock.spawn(partial(tick, "fast", 300))
    clock.sleep(1100)
    assert ticks == [("fast", 300), ("slow", 500), ("fast", 600), ("fast", 900), ("slow", 1000)]


def test_failure_of_a_thread_and_a_deadlock_reach_the_main_thread() -> None:
    clock = Clock()
    with pytest.raises(RuntimeError, match="deadlock"):
        clock.wait(Alarm(clock))

    def fail() -> None:
        raise KeyError

    clock.spawn(fail)
    with pytest.raises(KeyError):
        clock.sleep(1)


def test_clients_share_a_link_evenly_and_each_keeps_its_order() -> None:
    clock = Clock()
    start = clock.now
    link = Link(clock)
    link.set_rate(100)
    ends: dict[str, float] = {}

    def note(name: str, _missing: float) -> None:
        ends[name] = clock.now - start

    for name, size in (("a1", 100), ("a2", 300), ("b1", 200)):
        link.send(name[0], size, timeout=60, on_end=partial(note, name))
    clock.sleep(5)
    link.set_rate(10)
    clock.sleep(50)
    assert ends == pytest.approx({"a1": 2, "b1": 4, "a2": 15})


def test_read_that_times_out_returns_the_blocks_that_arrived() -> None:
    clock = Clock()
    server = Server(clock)
    cards = Cards(clock, [server], count=3, seed=1)
    client = SimulatedClient(clock, Gateway(cards, server, has_peers=False))
    keys = [b"1", b"2", b"3"]
    buffers = [memoryview(bytes(100))] * 3
    client.submit_anchor([b"prompt"], timeout=1)
    client.submit_put(keys, buffers, anchor=b"prompt", timeout=1)
    cards.set_rate(250)
    found = client.submit_match_prefix([*keys, b"4"], timeout=1)
    read = client.submit_get(keys, buffers, timeout=1)
    clock.sleep(1)
    assert (found.result(), found.card) == (3, cards.holders[b"prompt"][0].id)
    assert [result.status for result in read.result()] == [Status.OK, Status.OK, Status.MISS]


@pytest.mark.parametrize(("threads", "seconds"), [(1, 4), (2, 4), (8, 8)])
def test_volume_is_limited_by_each_thread_and_by_its_drives(threads: int, seconds: float) -> None:
    clock = Clock()
    start = clock.now
    volume = Volume(clock, Server(clock))
    volume.set_rates(total=100, per_thread=25)
    ends: list[float] = []
    for _ in range(threads):
        volume.read(100, lambda: ends.append(clock.now - start))
        volume.write(100, lambda: ends.append(clock.now - start))
    clock.sleep(60)
    assert ends == pytest.approx([seconds] * 2 * threads)


@pytest.mark.parametrize(
    ("card", "link", "cores", "seconds"),
    [
        (0, 10, 1000, 1),
        (1, 10, 1000, 10),
        (0, 1000, 1, 100 * published_cpu(LOCAL_READ, CLIENT, GATEWAY, CARD)),
        (1, 1000, 1, 100 * published_cpu(TCP_READ, CLIENT, GATEWAY)),
    ],
)
def test_read_is_limited_by_drives_network_or_cores(
    card: int, link: float, cores: float, seconds: float
) -> None:
    clock = Clock()
    start = clock.now
    servers = [Server(clock), Server(clock)]
    cards = Cards(clock, servers, count=2, seed=1)
    cards.set_rate(100)
    servers[0].inbound.set_rate(link)
    servers[0].cpu.set_rate(cores)
    ends: list[float] = []
    route = Gateway(cards, servers[0], has_peers=True).reads[cards.all[card]]
    route.send("client", 100, math.inf, lambda _missing: ends.append(clock.now - start))
    clock.sleep(1000)
    assert ends == pytest.approx([seconds])


def test_cache_evicts_the_least_recently_used_conversation_from_its_end() -> None:
    cache = PrefixCache(capacity=3)
    cache.insert(b"a1", Value(1))
    cache.insert(b"a2", Value(1, parent=b"a1"))
    cache.insert(b"state", Value(1, trailing=True))
    cache.insert(b"b1", Value(1))
    cache.insert(b"b2", Value(1, parent=b"b1"))
    cache.look_up([b"a2", b"state"])
    assert cache.evict() == [b"state", b"b2"]
    cache.capacity = 0
    assert cache.evict() == [b"b1", b"a2", b"a1"]


def test_memory_keeps_what_a_card_evicts_and_does_not_wait_for_the_card() -> None:
    clock = Clock()
    server = Server(clock)
    cards = Cards(clock, [server], count=1, seed=1)
    client = SimulatedClient(clock, Gateway(cards, server, has_peers=False, memory_bytes=200))
    keys = [b"1", b"2", b"3"]
    buffers = [memoryview(bytes(100))] * 3
    client.submit_anchor([b"prompt"], timeout=1)
    client.submit_put(keys, buffers, anchor=b"prompt", timeout=1)
    cards.set_capacity(100)
    cards.set_rate(1)
    on_card = client.submit_exists(keys, anchor=b"prompt", timeout=1)
    found = client.submit_match_prefix(keys, timeout=1)
    read = client.submit_get(keys, buffers, timeout=1)
    clock.sleep(0.01)
    assert on_card.result() == [True, False, False]
    assert (found.result(), found.card, found.memory_keys) == (2, MEMORY_CARD, b"\1\1\0")
    assert [result.status for result in read.result()] == [Status.OK, Status.OK, Status.MISS]


class SlowCard:
    """A card that moves one value per second, by default behind a tier of nine values and a backlog of six.

    Each letter is a key, and a prompt is anchored by its first key.
    """

    def __init__(self, memory_bytes: int = 900) -> None:
        self.clock = Clock()
        server = Server(self.clock)
        self.cards = Cards(self.clock, [server], count=1, seed=1)
        self.cards.set_rate(100)
        self.gateway = Gateway(self.cards, server, has_peers=False, memory_bytes=memory_bytes)
        self.client = SimulatedClient(self.clock, self.gateway)

    def store(self, new: str, prefix: str = "") -> bool:
        """Return True if the gateway takes the values."""
        anchor = b"hash " + (prefix + new)[0].encode()
        self.client.submit_anchor([anchor], memory_only=True, timeout=1)
        put = self.client.submit_put(
            keys_of(new), buffers_of(new), keys_of(prefix), anchor=anchor, memory_only=True, timeout=1
        )
        self.clock.sleep(0.001)
        assert put.result() == [Status.NOT_STORED] * len(new)
        return all(put.memory_keys)

    def written(self) -> str:
        """Return the keys that have reached the card, in the order of their writes."""
        return "".join(key.decode() for key in self.cards.holders if key in self.cards.values)


def keys_of(letters: str) -> list[bytes]:
    return [letter.encode() for letter in letters]


def buffers_of(letters: str) -> list[memoryview]:
    return [memoryview(bytes(100))] * len(letters)


def test_backlog_hits_at_once_and_writes_the_dialogs_in_turns() -> None:
    card = SlowCard()
    assert card.store("ab")
    assert card.store("c", prefix="ab")
    assert card.store("xy")
    found = card.client.submit_match_prefix(keys_of("abc"), timeout=1)
    card.clock.sleep(0.01)
    assert (found.result(), card.written()) == (3, "")
    card.clock.sleep(5)
    assert card.written() == "axbyc"


@pytest.mark.parametrize(("waited", "is_taken"), [(0.9, False), (1.1, True)])
def test_full_backlog_refuses_values_only_while_its_card_keeps_up(waited: float, *, is_taken: bool) -> None:
    card = SlowCard()
    card.store("abcdef")
    card.clock.sleep(waited)
    assert card.store("gh", prefix="abcdef") == is_taken
    card.clock.sleep(60)
    assert (card.written(), b"h" in card.gateway.memory) == ("abcdef", True)


def test_lookup_before_a_write_through_waits_for_the_backlog() -> None:
    card = SlowCard()
    card.store("ab")
    hasty = card.client.submit_exists(keys_of("abc"), anchor=b"hash a", timeout=1)
    patient = card.client.submit_exists(keys_of("abc"), anchor=b"hash a", timeout=60)
    card.clock.sleep(3)
    assert (hasty.result(), hasty.card) == ([False] * 3, 0)
    assert (patient.result(), patient.card) == ([True, True, False], 1)


def test_backlog_writes_one_value_for_eight_reads() -> None:
    card = SlowCard(memory_bytes=3000)  # The reads would evict the waiting values from a smaller tier.
    old = "ABCDEFGHIJKLMNOPQRST"
    card.cards.values.update(dict.fromkeys(keys_of(old), Value(100)))
    card.cards.store(keys_of(old), card.cards.all[0])
    reads = [card.client.submit_get([key], buffers_of("."), timeout=60) for key in keys_of(old)]
    card.store("abcdef")
    card.clock.sleep(19.5)
    assert (sum(read.done for read in reads), card.written()) == (19, old + "ab")
    card.clock.sleep(5)
    assert card.written() == old + "abcdef"


def test_shared_file_system_moves_the_other_servers_stripes_over_the_network() -> None:
    clock = Clock()
    volumes = [Volume(clock, Server(clock)) for _ in range(4)]
    for volume in volumes:
        volume.join(volumes)
        volume.server.inbound.set_rate(10)
    volumes[0].read(100, lambda: None)
    volumes[1].write(40, lambda: volumes[1].files.add(b"key"))
    clock.sleep(60)
    assert [volume.server.inbound.carried for volume in volumes] == pytest.approx([85, 0, 10, 10])
    assert b"key" in volumes[3].files


@dataclass
class FakeEndpoint:
    waiting: int = 0
    usage: float = 0.0

    def waiting_requests(self) -> int:
        return self.waiting

    def kv_usage(self) -> float:
        return self.usage


@pytest.mark.parametrize(
    ("previous_engine", "shared_tokens", "stays"),
    [
        (FakeEndpoint(waiting=5), 90, True),
        (FakeEndpoint(usage=1), 90, True),
        (FakeEndpoint(waiting=5), 60, False),
        (FakeEndpoint(waiting=5, usage=0.5), 90, False),
    ],
)
def test_llmd_router_weighs_the_prefix_against_the_load(
    previous_engine: FakeEndpoint, shared_tokens: int, *, stays: bool
) -> None:
    router = LlmdRouter([previous_engine, FakeEndpoint()], seed=1)
    router.record(session=0, prompt=b"a" * shared_tokens + b"b" * 20, engine=0)
    assert router.choose(session=0, prompt=b"a" * 100) == (0 if stays else 1)


@pytest.mark.parametrize("name", SIMULATED_MODELS)
def test_late_tokens_cost_more_and_the_mean_rate_is_the_stated_one(name: str) -> None:
    model = SIMULATED_MODELS[name]
    doubling = int(model.doubling_position)
    late = model.prefill_seconds(doubling, doubling + 1)
    assert late == pytest.approx(2 * model.prefill_seconds(0, 1), rel=1e-3)
    halves = model.prefill_seconds(0, 30_000) + model.prefill_seconds(30_000, 100_000)
    assert halves == pytest.approx(100_000 / model.emulated.tokens_per_second)


def test_large_blocks_keep_the_growth_of_a_conversation() -> None:
    turns = [Turn(t=10 * n, input_length=640 * n, hash_ranges=((0, 10 * n),)) for n in range(1, 101)]
    corpus = Corpus([Conversation(requests=tuple(turns))], block_tokens=2048)
    prompts = [corpus.prompt(turn, offset=7) for turn in turns]
    assert all(later.startswith(earlier[:-1]) for earlier, later in pairwise(prompts))
    assert {len(prompt) % 2048 for prompt in prompts} == {1}
    assert math.isclose(len(prompts[-1]), 64_000, abs_tol=2048)
    assert corpus.prompt(turns[-1], offset=8)[:2048] != prompts[-1][:2048]


def test_messages_depend_only_on_the_seed() -> None:
    corpus = Corpus(islice(generate_agents(), 5), block_tokens=1024)
    first, same, other = (list(islice(iter(Session(corpus, seed).next_message, None), 200)) for seed in "aab")
    assert first == same != other
    assert max(message.reply_tokens for message in first) > 100


@pytest.mark.parametrize(("requests", "missed"), [(1.95, 0), (1.9, 1)])
def test_page_labels_the_simulation_and_shows_a_missed_target(
    tmp_path: Path, requests: float, missed: int
) -> None:
    result = Result(suite="agents", conditions={"trace": "t", "seeds": 2, "cases": {"case": {"engines": 4}}})
    for base in (1, 3):
        for system, title in SYSTEMS.items():
            result.add("case", title, REQUESTS, base * {AKV: requests, CPU_TIER: 2}.get(system, 1))
            result.add("case", title, TTFT_P50, base)
            result.add("case", title, TTFT_P99, base)
    result.save(tmp_path / "build")
    page = tmp_path / "performance.md"
    page.write_text("<!-- benchmark agents -->\n<!-- end -->\n")
    publish(tmp_path / "build", tmp_path, page)
    assert "simulated requests/s" in page.read_text()
    assert page.read_text().count("missed") == missed
