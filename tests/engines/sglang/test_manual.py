"""The one real SGLang server in CI, with the command of docs/sglang.md. See `engine_manual`."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from akvcli.local import LocalCluster
from tests.support import engine_manual
from tests.support.engine_prompts import wait_until_caching
from tests.support.engine_testbed import EngineTestbed
from tests.support.fork_server import ForkServer
from tests.support.sglang_server import SglangServer


@pytest.fixture(scope="module")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EngineTestbed]:
    with LocalCluster(cards=2) as cluster:
        yield EngineTestbed(cluster, tmp_path_factory.mktemp("engine"))


@pytest.fixture(scope="module")
def server(testbed: EngineTestbed, fork_server: ForkServer, models: Path) -> Iterator[SglangServer]:
    flags = engine_manual.manual_flags("sglang.md", testbed.cluster.gateway.socket)
    with SglangServer(testbed, fork_server, models / "llama", *flags) as process:
        yield process.wait_ready()


@pytest.fixture
def engine(testbed: EngineTestbed, server: SglangServer) -> Iterator[SglangServer]:
    """The shared server, which must log no exception."""
    yield server
    testbed.recover()
    server.check_log()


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


def test_corrupted_page_is_recomputed(testbed: EngineTestbed, engine: SglangServer) -> None:
    engine_manual.check_corrupted_block(testbed, engine, engine.metric)


def test_requests_outlive_the_cards(testbed: EngineTestbed, engine: SglangServer) -> None:
    engine_manual.check_dead_cards(testbed, engine)


def test_requests_outlive_the_gateway(testbed: EngineTestbed, engine: SglangServer) -> None:
    engine_manual.check_dead_gateway(testbed, engine)
