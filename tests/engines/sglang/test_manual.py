"""The one real SGLang server in CI, with the command of docs/guide/sglang.md. See `engine_manual`."""

import base64
import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from akv.cli.local import LocalCluster
from tests.support import engine_manual
from tests.support.engine_prompts import wait_until_caching
from tests.support.engine_testbed import EngineTestbed, assert_same_output
from tests.support.fork_server import ForkServer
from tests.support.sglang_replica import LORA_FLAGS
from tests.support.sglang_server import SglangServer

pytestmark = pytest.mark.gate


@pytest.fixture(scope="module")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EngineTestbed]:
    with LocalCluster(cards=2) as cluster:
        yield EngineTestbed(cluster, tmp_path_factory.mktemp("engine"))


@pytest.fixture(scope="module")
def server(testbed: EngineTestbed, fork_server: ForkServer, models: Path) -> Iterator[SglangServer]:
    flags = engine_manual.sglang_flags(testbed.cluster.gateway.socket)
    with SglangServer(testbed, fork_server, models / "llama", *flags, *LORA_FLAGS) as process:
        yield process.wait_ready()


@pytest.fixture
def engine(testbed: EngineTestbed, server: SglangServer) -> Iterator[SglangServer]:
    """The shared server, which must log no exception."""
    yield server
    testbed.recover()
    server.check_log()


def test_scheduler_overlaps_its_steps_as_on_a_gpu(engine: SglangServer) -> None:
    [scheduler] = json.loads(engine.call("GET", "/server_info"))["internal_states"]
    assert scheduler["disable_overlap_schedule"] is False


def test_pages_are_transferred_without_a_copy(testbed: EngineTestbed, engine: SglangServer) -> None:
    assert "kv transfers are direct" in engine.read_log()
    wait_until_caching(testbed, engine)
    assert engine.metric("akv_direct_values_total") > 0
    assert "akv: set" not in engine.read_log()


def test_prompt_survives_a_killed_engine(testbed: EngineTestbed, engine: SglangServer) -> None:
    def restart() -> None:
        engine.check_log()
        engine.kill()
        engine.start()
        engine.wait_ready()

    engine_manual.check_restart(testbed, engine, restart)


def test_hit_ends_at_a_changed_token(testbed: EngineTestbed, engine: SglangServer) -> None:
    engine_manual.check_changed_token(testbed, engine)


@pytest.mark.parametrize("field", ["cache_salt", "extra_key"])
def test_other_salt_or_extra_key_misses(testbed: EngineTestbed, engine: SglangServer, field: str) -> None:
    engine_manual.check_isolation(testbed, engine, field)


def test_other_weights_miss(testbed: EngineTestbed, engine: SglangServer, models: Path) -> None:
    def load_weights(model: str) -> None:
        engine.call("POST", "/update_weights_from_disk", {"model_path": str(models / model)})

    engine_manual.check_weight_update(testbed, engine, load_weights)


def test_update_from_tensors_needs_no_flush(
    testbed: EngineTestbed, engine: SglangServer, versions: Path
) -> None:
    def load_weights(model: str) -> None:
        tensors = versions / f"weights-{int(model != 'llama')}/tensors.pickle"
        body = {"serialized_named_tensors": [base64.b64encode(tensors.read_bytes()).decode()]}
        prompt = testbed.tokens(100)
        engine.complete(prompt)
        engine.call("POST", "/begin_weight_update", {})
        engine.call("POST", "/update_weights_from_tensor", body | {"flush_cache": False})
        engine.call("POST", "/end_weight_update", {})
        assert engine.complete(prompt).cached_tokens == 0

    engine_manual.check_weight_update(testbed, engine, load_weights)


def test_adapter_counts_by_content(
    testbed: EngineTestbed, engine: SglangServer, versions: Path, tmp_path: Path
) -> None:
    prompt = wait_until_caching(testbed, engine)

    def load(name: str, version: int) -> None:
        shutil.copytree(versions / f"adapter-{version}/files", tmp_path, dirs_exist_ok=True)
        engine.call("POST", "/load_lora_adapter", {"lora_name": name, "lora_path": str(tmp_path)})

    def is_shared() -> bool:
        tokens = testbed.tokens(len(prompt.tokens))
        computed = engine.complete(tokens, lora_path="first")
        engine.drop_local_cache()
        assert engine.complete(tokens, lora_path="other").cached_tokens == 0
        restored = engine.complete(tokens, lora_path="again")
        assert_same_output(restored, computed)
        return restored.cached_tokens > 0

    for name, version in {
        "first": 0,
        "again": 0,
        "other": 1,
    }.items():  # Each overwrites the last one's files.
        load(name, version)
    testbed.cluster.wait_until(is_shared, "a hit under another name")
    testbed.cluster.wait_until(prompt.is_restored, "a hit of the base model")


@pytest.mark.no_memory_tier
def test_corrupted_page_is_recomputed(testbed: EngineTestbed, engine: SglangServer) -> None:
    engine_manual.check_corrupted_block(testbed, engine, engine.metric)


@pytest.mark.no_memory_tier
def test_requests_outlive_the_cards(testbed: EngineTestbed, engine: SglangServer) -> None:
    engine_manual.check_dead_cards(testbed, engine)


def test_requests_outlive_the_gateway(testbed: EngineTestbed, engine: SglangServer) -> None:
    engine_manual.check_dead_gateway(testbed, engine)
