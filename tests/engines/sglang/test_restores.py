"""Real SGLang with an emulated GPU and cards of limited speed: which hits load, and how misses are counted.

The servers have the manual's command, so the planner and all timeouts have their defaults.
"""

import json
import re
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from akv.cli.local import LocalCard
from bench.links import UNLIMITED, ShapedCluster
from tests.support.engine_log import LogMark
from tests.support.engine_manual import sglang_flags
from tests.support.engine_prompts import wait_until_caching
from tests.support.engine_testbed import GATEWAY_SETTINGS, NO_MEMORY_TIER, EngineTestbed, assert_same_output
from tests.support.fork_server import ForkServer
from tests.support.links import REQUIRES_LINKS
from tests.support.sglang_server import SglangServer

pytestmark = [*REQUIRES_LINKS, pytest.mark.no_memory_tier]

SETTINGS = GATEWAY_SETTINGS | NO_MEMORY_TIER
PAGE = 64
LONG = 16_384
SHORT = 1024
# The model has 1 KiB per token, and the GPU computes 4,000 tokens per second.
SLOW_LINK = 1e6
WAIT_COMPLETE = "--hicache-storage-prefetch-policy=wait_complete"
FLAGS = [
    *("--max-total-tokens=20480", "--context-length=20480", "--chunked-prefill-size=2048"),
    *("--max-running-requests=8", '--json-model-override-args={"max_position_embeddings": 20480}'),
]


class Server(SglangServer):
    main_module = "tests.support.sglang_emulated"

    def abandoned(self) -> Counter[str]:
        """Return the pages of hits that were not used, by reason."""
        families = text_string_to_metric_families(self.scrape())
        samples = [sample for family in families for sample in family.samples]
        name = "sglang:akv_abandoned_blocks_total"
        return Counter(
            {sample.labels["reason"]: int(sample.value) for sample in samples if sample.name == name}
        )


class Rig:
    def __init__(self, testbed: EngineTestbed, server: Server, ranks: int) -> None:
        assert isinstance(testbed.cluster, ShapedCluster)
        self.cluster = testbed.cluster
        self.testbed = testbed
        self.server = server
        self.ranks = ranks

    def store(self, tokens: int, avoid: LocalCard | None = None) -> "Prompt":
        """Return a new prompt that only the cards have, and not the card `avoid`."""
        while (prompt := Prompt(self, tokens)).card is avoid:
            pass
        return prompt

    @contextmanager
    def expect_abandoned(self, gateway_reason: str) -> Iterator[Counter[str]]:
        """Require that SGLang and the gateway count just the pages that the body adds, by SGLang's reason."""
        before = self.server.abandoned()
        misses_before = self.testbed.misses()
        pages: Counter[str] = Counter()
        yield pages
        expected = Counter({reason: count * self.ranks for reason, count in pages.items()})
        keys = 2 * expected.total()  # K and V.
        self.cluster.wait_until(
            lambda: (self.testbed.misses() - misses_before)[gateway_reason] >= keys, f"{keys} misses"
        )
        assert self.server.abandoned() - before == expected
        misses = self.testbed.misses() - misses_before
        del misses["lookup"]
        assert misses == Counter({gateway_reason: keys})


class Prompt:
    def __init__(self, rig: Rig, tokens: int) -> None:
        self.server = rig.server
        self.tokens = rig.testbed.tokens(tokens + 5)
        keys = {card: card.stats()["keys"] for card in rig.cluster.cards if card.running}
        self._computed = rig.server.complete(self.tokens, 2)
        rig.server.drop_local_cache()
        self.card = max(keys, key=lambda card: card.stats()["keys"] - keys[card])

    def repeat(self) -> int:
        """Require the same output again, and return the number of cached tokens."""
        completion = self.server.complete(self.tokens, 2)
        assert_same_output(completion, self._computed, tolerance=0.02)
        return completion.cached_tokens


@pytest.fixture(scope="module")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EngineTestbed]:
    with ShapedCluster(cards=2, capacity=512 << 20, settings=SETTINGS) as cluster:
        yield EngineTestbed(cluster, tmp_path_factory.mktemp("engine"))


@contextmanager
def running(
    testbed: EngineTestbed,
    fork_server: ForkServer,
    model: Path,
    *flags: str,
    ranks: int = 1,
    **options: object,
) -> Iterator[Rig]:
    """Start a server. The `options` are added to the backend's."""
    *manual, config = sglang_flags(testbed.cluster.gateway.socket)
    config = json.dumps(json.loads(config) | options)
    with Server(testbed, fork_server, model, *manual, config, *FLAGS, *flags) as server:
        rig = Rig(testbed, server.wait_ready(), ranks)
        rig.cluster.set_rate(UNLIMITED)
        server.wait_for_keys(ranks)
        yield rig
        rig.cluster.set_rate(UNLIMITED)
        server.drop_local_cache()  # It fails if a transfer still holds a page.
        server.check_log()


@pytest.fixture(
    scope="module", params=["--tp-size=1", "--tp-size=2", "--pp-size=2"], ids=["single", "tp2", "pp2"]
)
def shared_rig(
    request: pytest.FixtureRequest, testbed: EngineTestbed, fork_server: ForkServer, models: Path
) -> Iterator[Rig]:
    with running(testbed, fork_server, models / "llama", request.param, ranks=int(request.param[-1])) as rig:
        yield rig


@pytest.fixture
def rig(shared_rig: Rig) -> Rig:
    shared_rig.cluster.set_rate(UNLIMITED)
    shared_rig.testbed.recover()
    wait_until_caching(shared_rig.testbed, shared_rig.server)
    return shared_rig


def test_hit_on_a_slow_card_is_recomputed_until_the_card_is_fast_again(rig: Rig) -> None:
    prompt = rig.store(LONG)
    rig.cluster.set_rate(SLOW_LINK)
    with rig.expect_abandoned("load_declined") as pages:
        cached = prompt.repeat()
        pages["declined"] = (LONG - cached) // PAGE
    assert cached < LONG / 2

    def is_restored() -> bool:
        rig.server.drop_local_cache()
        return prompt.repeat() == LONG

    rig.cluster.set_rate(UNLIMITED)
    rig.cluster.wait_until(is_restored, "the card to get another chance")


def test_queue_does_not_wait_for_one_timeout_after_another(
    testbed: EngineTestbed, fork_server: ForkServer, models: Path
) -> None:
    # Two prefetches fit at a time. `always_load` leaves only the timeout to end a load, as with a card whose
    # latency is high and whose bandwidth is therefore unknown.
    with running(testbed, fork_server, models / "llama", "--max-total-tokens=2304", always_load=True) as rig:
        prompts = [testbed.tokens(SHORT + 5) for _ in range(24)]
        rig.server.complete_batch(prompts, 1)
        rig.server.drop_local_cache()
        with testbed.card_fault("retrieve delay ms=300"):
            rig.server.complete_batch(prompts, 1)
        pages = rig.server.abandoned()
        assert pages["deadline"]
        assert pages["rate_limit"] >= len(prompts) // 4 * SHORT // PAGE

        def is_restored() -> bool:
            rig.server.drop_local_cache()
            replies = rig.server.complete_batch(prompts, 1)
            return all(reply.cached_tokens == SHORT for reply in replies[len(prompts) // 3 :])

        rig.cluster.wait_until(is_restored, "the queue to wait for its loads again")


def test_chats_that_began_without_the_gateway_become_restorable(rig: Rig) -> None:
    chats = [rig.testbed.tokens(SHORT) for _ in range(3)]
    log = LogMark(rig.server)
    rig.cluster.gateway.dataplane.kill()
    take_two_turns(rig, chats)
    stored = rig.server.metric("akv_store_bytes_total")
    rig.testbed.recover()

    def is_connected() -> bool:
        rig.server.complete(rig.testbed.tokens(SHORT), 1)
        # Each rank reconnects after its own backoff.
        states = dict(re.findall(r"PID(\d+)\].* (cache unavailable|available again)", log.read()))
        has_all_ranks = list(states.values()) == ["available again"] * rig.ranks
        return has_all_ranks and rig.server.metric("akv_store_bytes_total") > stored

    rig.cluster.wait_until(is_connected, "every rank to reconnect, and a store")
    assert_restorable_after_two_turns(rig, chats)


def test_chat_whose_pages_the_cards_lost_becomes_restorable(rig: Rig) -> None:
    prompt = rig.store(SHORT)
    assert prompt.repeat() == SHORT
    for card in rig.cluster.cards:
        card.kill()
    rig.testbed.recover()
    assert_restorable_after_two_turns(rig, [prompt.tokens[:SHORT]])


def take_two_turns(rig: Rig, chats: list[list[int]]) -> None:
    for chat in 2 * chats:
        chat.extend(rig.testbed.tokens(5 * PAGE))
        rig.server.complete(chat, 1)


def assert_restorable_after_two_turns(rig: Rig, chats: list[list[int]]) -> None:
    take_two_turns(rig, chats)
    rig.server.drop_local_cache()
    for chat in chats:
        restored = rig.server.complete([*chat, 1])
        assert restored.cached_tokens == len(chat)
        assert_same_output(restored, rig.server.complete([*chat, 1], cache_salt="recompute"), tolerance=0.02)


def test_all_ranks_stop_when_the_load_of_one_fails(rig: Rig) -> None:
    prompt = rig.store(LONG // 2)
    rig.cluster.set_rate(6 * SLOW_LINK)
    loaded = rig.server.metric("akv_load_bytes_total")
    with (
        rig.expect_abandoned("load_failed") as pages,
        rig.testbed.card_fault("retrieve corrupt after=9 count=1"),
        rig.testbed.expect_restored() as tokens,
    ):
        tokens.append(prompt.repeat())
        pages["failed"] = (LONG // 2 - tokens[0]) // PAGE
    assert pages["failed"]
    rig.server.drop_local_cache()
    share_of_one_rank = LONG // 2 * 1024 / rig.ranks
    assert rig.server.metric("akv_load_bytes_total") - loaded < share_of_one_rank


def test_hit_below_the_threshold_is_counted(rig: Rig) -> None:
    prompt = rig.store(2 * PAGE)
    with rig.expect_abandoned("load_declined") as pages:
        assert rig.server.complete(prompt.tokens + rig.testbed.tokens(SHORT)).cached_tokens == 0
        pages["below_threshold"] = 2


def test_hit_of_an_aborted_request_is_counted(rig: Rig) -> None:
    prompt = rig.store(SHORT)
    body = {"input_ids": prompt.tokens, "rid": "aborted"}
    with rig.expect_abandoned("load_unusable") as pages:
        with rig.testbed.card_fault("retrieve delay ms=700"), ThreadPoolExecutor() as pool:
            pool.submit(rig.server.request, "POST", "/generate", body)
            rig.testbed.wait_for_fault()
            rig.server.call("POST", "/abort_request", {"rid": "aborted"})
        pages["aborted"] = SHORT // PAGE


@pytest.mark.parametrize("ranks", [1, 2])
def test_short_hit_overtakes_the_loads_of_a_slow_or_hung_card(
    testbed: EngineTestbed, fork_server: ForkServer, models: Path, ranks: int
) -> None:
    """The other hit must go on loading, which it does neither if it is declined nor if it times out."""
    flags = [f"--tp-size={ranks}", WAIT_COMPLETE]
    with running(
        testbed, fork_server, models / "llama", *flags, ranks=ranks, always_load=True, io_timeout=10
    ) as rig:
        long = rig.store(LONG)
        short = rig.store(SHORT, avoid=long.card)
        for is_hung in (False, True):
            rig.cluster.set_rate(SLOW_LINK, long.card)
            long.card.control("fault retrieve hang" if is_hung else "fault retrieve delay ms=1 count=1")
            faults = long.card.stats()["faults"]
            with ThreadPoolExecutor() as pool:
                cached = pool.submit(long.repeat)
                rig.cluster.wait_until(lambda: long.card.stats()["faults"] > faults, "a read")  # noqa: B023
                assert short.repeat() == SHORT
                assert not cached.done()
                assert not is_hung or not rig.server.metric("akv_load_failed_blocks_total")
                rig.cluster.set_rate(4 * SLOW_LINK)
                assert cached.result() == (0 if is_hung else LONG)
            long.card.control("fault clear")
            rig.server.drop_local_cache()
        testbed.recover()


def test_hybrid_hit_on_a_slow_card_is_given_up_as_a_whole(
    testbed: EngineTestbed, fork_server: ForkServer, models: Path
) -> None:
    with running(testbed, fork_server, models / "gemma3", WAIT_COMPLETE) as rig:
        prompt = rig.store(LONG // 2)
        assert prompt.repeat() == LONG // 2
        rig.server.drop_local_cache()
        rig.cluster.set_rate(SLOW_LINK / 3)
        with rig.expect_abandoned("load_declined") as pages:
            assert prompt.repeat() == 0
            pages["declined"] = LONG // 2 // PAGE


@pytest.fixture
def beside_peer(tmp_path: Path) -> Iterator[EngineTestbed]:
    """A gateway whose first card is its own, and whose second card is a peer's."""
    with ShapedCluster(cards=2, gateways=0, capacity=512 << 20, settings=SETTINGS) as cluster:
        cluster.add_gateway(own_cards=[cluster.cards[0].serial])
        cluster.wait_active()
        yield EngineTestbed(cluster, tmp_path)


def store_split(rig: Rig, length: int, local_tokens: list[int]) -> list[Prompt]:
    """Store prompts of `length` tokens on the peer, and the first `local_tokens` of each on the own card."""
    rig.cluster.cards[0].kill()
    prompts = [rig.store(length) for _ in local_tokens]
    rig.testbed.recover()
    for prompt, tokens in zip(prompts, local_tokens, strict=True):
        rig.server.complete(prompt.tokens[: tokens + 5], 1)
        rig.server.drop_local_cache()
    rig.cluster.wait_until(lambda: not rig.testbed.counter("prefix_copies_pending"), "the copies")
    return prompts


@pytest.mark.parametrize("model", ["llama", "gemma3"])
def test_slow_or_broken_peer_costs_only_its_part_of_a_hit(
    fork_server: ForkServer, models: Path, beside_peer: EngineTestbed, model: str
) -> None:
    with running(beside_peer, fork_server, models / model, "--tp-size=2", WAIT_COMPLETE, ranks=2) as rig:
        peer = rig.cluster.cards[1]
        healthy, broken, slow = store_split(rig, LONG // 2, [SHORT] * 3)
        assert healthy.repeat() == LONG // 2

        peer.control("fault retrieve corrupt")
        assert broken.repeat() == SHORT
        peer.control("fault clear")
        beside_peer.recover()
        rig.server.drop_local_cache()

        rig.cluster.set_rate(SLOW_LINK / 3, peer)
        assert SHORT <= slow.repeat() < LONG // 2


# SGLang reads batches of 8,192 tokens, so the local prefix ends in the first or the second batch.
@pytest.mark.parametrize(("model", "local"), [("llama", SHORT), ("llama", 9 * SHORT), ("gemma3", SHORT)])
def test_local_prefix_survives_the_default_prefetch_timeout(
    fork_server: ForkServer, models: Path, beside_peer: EngineTestbed, model: str, local: int
) -> None:
    with running(beside_peer, fork_server, models / model, "--tp-size=2", ranks=2) as rig:
        peer = rig.cluster.cards[1]
        [prompt] = store_split(rig, local + SHORT, [local])
        peer.control("fault retrieve hang")
        assert prompt.repeat() == local
        peer.control("fault clear")


@pytest.mark.parametrize("model", ["llama", "gemma3"])
def test_hung_card_costs_only_the_rest_of_a_hit_that_begins_in_memory(
    fork_server: ForkServer, models: Path, beside_peer: EngineTestbed, model: str
) -> None:
    with running(beside_peer, fork_server, models / model, "--tp-size=2", ranks=2) as rig:
        own, peer = rig.cluster.cards
        prompts = store_split(rig, 3 * SHORT, [2 * SHORT] * 3)
        beside_peer.use_memory_tier(True)
        beside_peer.wait_for_memory_tier()
        for prompt in prompts:
            assert rig.server.complete(prompt.tokens[: SHORT + 5], 1).cached_tokens <= SHORT
            rig.server.drop_local_cache()
        assert prompts[0].repeat() == 3 * SHORT

        for prompt, card, tokens in ((prompts[1], peer, 2 * SHORT), (prompts[2], own, SHORT)):
            rig.server.drop_local_cache()
            card.control("fault retrieve hang")
            assert prompt.repeat() == tokens
            card.control("fault clear")


def test_hits_are_loaded_and_declined_without_a_host_cache(
    testbed: EngineTestbed, fork_server: ForkServer, models: Path
) -> None:
    flags = ["--hicache-host-memory-mode=buffer_only", "--tp-size=2"]
    with running(testbed, fork_server, models / "llama", *flags, ranks=2) as rig:
        prompt = rig.store(LONG)
        assert prompt.repeat() == LONG
        rig.server.drop_local_cache()
        rig.cluster.set_rate(SLOW_LINK)
        with rig.expect_abandoned("load_declined") as pages:
            pages["declined"] = (LONG - prompt.repeat()) // PAGE
        assert pages["declined"]


@pytest.mark.parametrize("policy", ["timeout", "best_effort"])
def test_hit_that_the_prefetch_policy_cuts_is_counted(
    testbed: EngineTestbed, fork_server: ForkServer, models: Path, policy: str
) -> None:
    flag = f"--hicache-storage-prefetch-policy={policy}"
    with running(testbed, fork_server, models / "llama", flag, always_load=True) as rig:
        prompt = rig.store(LONG // 4)
        rig.cluster.set_rate(SLOW_LINK / 2)
        found = rig.server.metric("akv_hit_blocks_total")
        with rig.expect_abandoned("load_declined") as pages:
            cached = prompt.repeat()
            # With `best_effort`, SGLang may not even wait for the lookup to start.
            pages["deadline"] = int(rig.server.metric("akv_hit_blocks_total") - found) - cached // PAGE
        assert cached < LONG // 4
        assert pages["deadline"] or policy == "best_effort"


def test_hits_beyond_the_host_pool_and_its_rate_limit_are_counted(
    testbed: EngineTestbed, fork_server: ForkServer, models: Path
) -> None:
    with running(testbed, fork_server, models / "llama") as rig:
        long = rig.store(LONG)
        short = rig.store(SHORT)
    flags = ["--hicache-ratio=0.5", WAIT_COMPLETE]
    with running(testbed, fork_server, models / "llama", *flags, always_load=True) as rig:
        long.server = short.server = rig.server
        rig.cluster.set_rate(2 * SLOW_LINK)
        misses = testbed.misses()
        with ThreadPoolExecutor() as pool:
            cached = pool.submit(long.repeat)
            rig.cluster.wait_until(lambda: rig.server.abandoned()["host_capacity"], "the long load")
            assert short.repeat() == 0
            missing = (LONG - cached.result()) // PAGE
        assert rig.server.abandoned() == {"host_capacity": missing, "rate_limit": SHORT // PAGE}
        assert (testbed.misses() - misses)["load_unusable"] == 2 * missing
        counters = [namespace.counters for namespace in rig.cluster.gateway.status().namespaces.values()]
        assert sum(each["miss_lookup_declined"] for each in counters) >= 2 * SHORT // PAGE
