"""Real vLLM servers with default settings and the commands of docs/guide/vllm.md. See `engine_manual`."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from akv.cli.local import LocalCluster
from bench.vllm.server import VllmServer
from tests.support import engine_manual
from tests.support.akv_command import run_verify
from tests.support.engine_log import LogMark
from tests.support.engine_prompts import TOKENS, wait_until_caching
from tests.support.engine_testbed import EngineTestbed, assert_no_exception
from tests.support.vllm_testbed import SERVER_ENVIRONMENT, can_replace_prompt


@pytest.fixture(scope="module")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EngineTestbed]:
    with LocalCluster(cards=2) as cluster:
        yield EngineTestbed(cluster, tmp_path_factory.mktemp("engine"))


def manual_server(name: str, testbed: EngineTestbed, models: Path, **flags: Any) -> VllmServer:
    """Not forked, so that it also shows that `akv run` gives `vllm serve` the connector."""
    return VllmServer(
        name,
        models / "llama",
        testbed.directory,
        SERVER_ENVIRONMENT,
        akv_run=("--socket", testbed.cluster.gateway.socket),
        tokenizer=models / "tokenizer",
        chat_template="{{ '<7>' }}",
        max_model_len=1024,
        kv_cache_memory_bytes=4 << 20,
        **flags,
    )


@pytest.fixture(scope="module")
def server(testbed: EngineTestbed, models: Path) -> Iterator[VllmServer]:
    with manual_server("manual", testbed, models) as server:
        yield server.wait_ready()


@pytest.fixture
def engine(testbed: EngineTestbed, server: VllmServer) -> Iterator[VllmServer]:
    """The shared server, which must log no exception."""
    log = LogMark(server)
    yield server
    testbed.recover()
    assert_no_exception(log.read())


def test_cpu_tier_serves_recent_hits_and_the_longest_hit_wins(testbed: EngineTestbed, models: Path) -> None:
    def reset_device() -> None:
        server.wait_idle()
        server.post("/reset_prefix_cache")

    def loaded_bytes() -> float:
        server.wait_idle()
        return server.metric("akv_load_bytes_total")

    def longest_hit_wins() -> bool:
        server.drop_local_cache()
        server.complete(prompt.tokens[: TOKENS // 2 - 1])
        reset_device()
        return prompt.repeat() == TOKENS

    with manual_server("cpu-tier", testbed, models, kv_offloading_size=1 / 64) as server:
        server.wait_ready()
        assert not can_replace_prompt(server)
        prompt = wait_until_caching(testbed, server)
        testbed.cluster.wait_until(longest_hit_wins, "the cards' hit to win over the tier's shorter one")

        before = loaded_bytes()
        assert before > 0
        reset_device()
        assert prompt.repeat() == TOKENS
        assert loaded_bytes() == before
        assert_no_exception(server.read_log())


@pytest.mark.gate
def test_prompt_survives_a_killed_engine(testbed: EngineTestbed, engine: VllmServer) -> None:
    def restart() -> None:
        engine.kill()
        engine.start()
        engine.wait_ready()

    engine_manual.check_restart(testbed, engine, restart)


@pytest.mark.gate
def test_hit_ends_at_a_changed_token(testbed: EngineTestbed, engine: VllmServer) -> None:
    engine_manual.check_changed_token(testbed, engine)


@pytest.mark.gate
def test_other_salt_misses(testbed: EngineTestbed, engine: VllmServer) -> None:
    engine_manual.check_isolation(testbed, engine, "cache_salt")


@pytest.mark.gate
def test_client_cannot_replace_the_prompt_of_a_chat(engine: VllmServer) -> None:
    assert not can_replace_prompt(engine)


@pytest.mark.gate
def test_other_weights_miss(testbed: EngineTestbed, engine: VllmServer, models: Path) -> None:
    def load_weights(model: str) -> None:
        # As in vLLM's own procedure, the reset comes before the update.
        engine.post("/pause")
        weights = {"weights_path": str(models / model)}
        engine.post("/collective_rpc", {"method": "reload_weights", "kwargs": weights})
        engine.post("/resume")

    engine_manual.check_weight_update(testbed, engine, load_weights)


@pytest.mark.gate
def test_akv_verify_passes(testbed: EngineTestbed, engine: VllmServer) -> None:
    def passes() -> bool:
        passed, causes = run_verify(engine.url, "--max-context", 2 * TOKENS)
        assert "outputs" not in causes
        return passed == {"connection", "source", "outputs"}

    testbed.cluster.wait_until(passes, "akv verify to see its restores")


@pytest.mark.no_memory_tier
@pytest.mark.gate
def test_corrupted_block_is_recomputed(testbed: EngineTestbed, engine: VllmServer) -> None:
    engine_manual.check_corrupted_block(testbed, engine, engine.metric)


@pytest.mark.no_memory_tier
@pytest.mark.gate
def test_requests_outlive_the_cards(testbed: EngineTestbed, engine: VllmServer) -> None:
    engine_manual.check_dead_cards(testbed, engine)


@pytest.mark.gate
def test_requests_outlive_the_gateway(testbed: EngineTestbed, engine: VllmServer) -> None:
    engine_manual.check_dead_gateway(testbed, engine)
