"""Real vLLM 0.32 in front of LMCache's server, with the commands and the default settings of docs/lmcache.md.

One pair computes prompts, and another repeats them, which can get their chunks only from the cards. On a busy
machine any single hit may be lost, so each test requires the right output always, and repeats until it hits.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from akvcli.local import LocalCluster
from bench.vllm.server import Completion
from tests.support.akv_command import run_verify
from tests.support.engine_testbed import EngineTestbed, assert_no_exception, assert_same_output
from tests.support.lmcache_pair import ADAPTER, LmcachePair

pytestmark = pytest.mark.nightly

CHUNKS = 4
TOKENS = CHUNKS * 256
# Of the llama model: K and V x 2 layers x 2 heads x 32 dimensions x float32.
PROMPT_BYTES = TOKENS * 2 * 2 * 2 * 32 * 4
PROMPTS_PER_RESTART = 8


@dataclass
class Prompt:
    tokens: list[int]
    computed: Completion


@dataclass
class Deployment:
    """Two pairs on one cluster. `fields` are added to a request's body."""

    testbed: EngineTestbed
    writer: LmcachePair
    reader: LmcachePair

    def store(self, pair: LmcachePair | None = None, **fields: Any) -> Prompt:
        """Return a new prompt that the writer, or another pair, has computed and stored on the cards."""
        writer = pair or self.writer
        prompts = []

        def lost() -> int:
            return int(writer.status("store_failed_blocks") + writer.status("store_dropped_blocks"))

        def stores() -> bool:
            stored_before, lost_before = writer.status("store_bytes"), lost()
            tokens = self.testbed.tokens(TOKENS + 5)
            prompts.append(Prompt(tokens, writer.engine.complete(tokens, **fields)))
            assert prompts[-1].computed.cached_tokens == 0
            self.testbed.cluster.wait_until(
                lambda: writer.status("store_bytes") >= stored_before + PROMPT_BYTES or lost() > lost_before,
                "the store to end",
            )
            return lost() == lost_before

        self.testbed.cluster.wait_until(stores, "a prompt to be stored")
        return prompts[-1]

    def repeat(self, prompt: Prompt, **fields: Any) -> int:
        """Require the same output from the reader, and return the number of cached tokens."""
        completion = self.reader.engine.complete(prompt.tokens, **fields)
        assert_same_output(completion, prompt.computed)
        return completion.cached_tokens

    def is_restored(self, prompt: Prompt, **fields: Any) -> bool:
        """Repeat a prompt, and return True if it hit. The cards must then have sent all of it."""
        sent, loaded = self._bytes_from_cards(), self.reader.status("load_bytes")
        if self.repeat(prompt, **fields) != TOKENS:
            return False
        assert self.reader.status("load_bytes") - loaded == PROMPT_BYTES
        assert self._bytes_from_cards() - sent >= PROMPT_BYTES
        return True

    def wait_until_sharing(self, **fields: Any) -> None:
        self.testbed.cluster.wait_until(
            lambda: self.is_restored(self.store(**fields), **fields), "a hit on the other server"
        )

    def _bytes_from_cards(self) -> int:
        return sum(card.stats()["bytes_out"] for card in self.testbed.cluster.cards)


@pytest.fixture(scope="module")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EngineTestbed]:
    with LocalCluster(cards=2) as cluster:
        yield EngineTestbed(cluster, tmp_path_factory.mktemp("engine"))


@pytest.fixture(scope="module")
def shared_deployment(testbed: EngineTestbed, models: Path, versions: Path) -> Iterator[Deployment]:
    adapter = versions / "adapter-0/files"
    with (
        LmcachePair(testbed, "writer", models, adapter) as writer,
        LmcachePair(testbed, "reader", models, adapter) as reader,
    ):
        yield Deployment(testbed, writer.wait_ready(), reader.wait_ready())


@pytest.fixture
def deployment(testbed: EngineTestbed, shared_deployment: Deployment) -> Iterator[Deployment]:
    """After each test, the servers must share chunks again, and have logged no exception."""
    yield shared_deployment
    testbed.recover()
    for pair in (shared_deployment.writer, shared_deployment.reader):
        testbed.cluster.wait_until(partial(pair.status, "gateway_connected"), "the adapter to connect")
        assert_no_exception(pair.server.read_log())
    shared_deployment.wait_until_sharing()


def test_other_server_restores_a_prompt_without_a_copy(deployment: Deployment) -> None:
    deployment.wait_until_sharing()
    assert deployment.reader.status("direct_values") >= CHUNKS
    assert deployment.reader.status("staged_values") == 0
    assert "version 0.32.0" in deployment.reader.engine.read_log()


def test_prompt_survives_a_restart_of_engine_lmcache_and_gateway(
    testbed: EngineTestbed, deployment: Deployment
) -> None:
    pair = deployment.reader
    prompts = [deployment.store(pair) for _ in range(PROMPTS_PER_RESTART)]
    pair.kill()
    testbed.cluster.gateway.dataplane.kill()
    testbed.recover()
    pair.start()
    pair.wait_ready()
    assert any(deployment.is_restored(prompt) for prompt in prompts)


def test_engine_outlives_lmcache_once_it_has_noticed(testbed: EngineTestbed, deployment: Deployment) -> None:
    pair = deployment.reader
    deployment.wait_until_sharing()  # The engine's heartbeats start with its first request.
    prompt = deployment.store()
    log_length = len(pair.engine.read_log())

    def wait_for_scheduler_and_worker(message: str) -> None:
        testbed.cluster.wait_until(lambda: pair.engine.read_log()[log_length:].count(message) >= 2, message)

    pair.server.kill()
    wait_for_scheduler_and_worker("entering degraded mode")
    assert deployment.repeat(prompt) == 0
    pair.server.start()
    pair.server.wait_ready()
    wait_for_scheduler_and_worker("resuming normal operation")
    deployment.wait_until_sharing()


def test_requests_outlive_the_gateway(testbed: EngineTestbed, deployment: Deployment) -> None:
    missed, *prompts = (deployment.store() for _ in range(PROMPTS_PER_RESTART))
    testbed.cluster.gateway.dataplane.kill()
    assert deployment.repeat(missed) == 0
    testbed.recover()
    testbed.cluster.wait_until(lambda: deployment.reader.status("gateway_connected"), "a new session")
    assert any(deployment.is_restored(prompt) for prompt in prompts)


def test_requests_outlive_the_cards(testbed: EngineTestbed, deployment: Deployment) -> None:
    prompt = deployment.store()
    for card in testbed.cluster.cards:
        card.kill()
    assert deployment.repeat(prompt) == 0


@pytest.mark.parametrize(
    "fault", ["error after=2", "corrupt after=2 count=1", "short after=1 count=1", "hang after=1"]
)
def test_load_that_fails_part_way_leaves_no_wrong_chunk(
    testbed: EngineTestbed, deployment: Deployment, fault: str
) -> None:
    def load_fails() -> bool:
        prompt = deployment.store()
        failures = deployment.reader.status("load_failed_blocks")
        with testbed.card_fault(f"retrieve {fault}"):
            cached = deployment.repeat(prompt)
            is_injected = bool(testbed.affected_cards())
        # Without vLLM's own copy, the next request gets whatever the failed load has left in L1.
        deployment.reader.engine.post("/reset_prefix_cache")
        deployment.repeat(prompt)
        return is_injected and cached < TOKENS and deployment.reader.status("load_failed_blocks") > failures

    testbed.cluster.wait_until(load_fails, "a load to meet the fault")


def test_adapter_with_its_own_salt_shares_nothing_with_the_base_model(deployment: Deployment) -> None:
    fields: dict[str, Any] = {"model": ADAPTER, "cache_salt": "adapter-v1"}
    deployment.wait_until_sharing(**fields)
    prompt = deployment.store(**fields)
    base = deployment.reader.engine.complete(prompt.tokens)
    assert base.cached_tokens == 0
    assert base.token_ids != prompt.computed.token_ids


def test_adapter_without_a_salt_corrupts_the_base_model(
    testbed: EngineTestbed, deployment: Deployment
) -> None:
    """This is the reason for the option `lora`, which can go once LMCache's keys cover adapters."""
    engine = deployment.reader.engine

    def base_model_gets_the_chunks() -> bool:
        tokens = deployment.store(model=ADAPTER).tokens
        base = engine.complete(tokens)
        right = engine.complete(tokens, cache_salt="recompute")
        return base.cached_tokens == TOKENS and base.token_ids != right.token_ids

    testbed.cluster.wait_until(base_model_gets_the_chunks, "wrong output from the base model")


def test_verify_names_the_risk_of_adapters_and_blames_no_flag(deployment: Deployment) -> None:
    passed, causes = run_verify(deployment.writer.engine.url, deployment.reader.engine.url)
    assert not passed
    assert list(causes) == ["adapters"]
    assert "keys omit adapters" in causes["adapters"]
