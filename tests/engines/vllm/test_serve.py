"""Real vLLM under an `akv serve` with default settings."""

from pathlib import Path

import pytest

from tests.support.engine_testbed import ALWAYS_LOAD, assert_no_exception
from tests.support.hit_sources import check_restarts_under_akv_serve
from tests.support.vllm_testbed import VllmTestbed


@pytest.mark.usefixtures("steady_memory")
def test_memory_outlasts_the_engine_and_the_drive_outlasts_the_server(
    testbed: VllmTestbed, short_path: Path
) -> None:
    environment = {"AKV_GATEWAY_SOCKET": short_path / "gateway.sock"}
    engine = testbed.connector_server("served", "llama", {**ALWAYS_LOAD}, environment=environment)

    def start_engine() -> None:
        engine.kill()
        engine.start()
        engine.wait_ready()

    try:
        check_restarts_under_akv_serve(testbed, short_path, engine, start_engine)
    finally:
        engine.kill()
    assert_no_exception(engine.read_log())
