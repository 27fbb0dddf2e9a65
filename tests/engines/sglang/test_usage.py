"""The figures and notes of `akv status` for real SGLang servers."""

import json
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.support import engine_manual, engine_usage
from tests.support.akv_command import START_TIMEOUT, start_akv
from tests.support.engine_testbed import EngineTestbed
from tests.support.fork_server import ForkServer
from tests.support.procs import START, wait_until
from tests.support.sglang_server import SglangServer


@pytest.fixture
def directory(short_path: Path) -> Iterator[Path]:
    with start_akv(
        "serve", "--dir", short_path, "--capacity=256M", "--memory-tier=64M", short_path
    ) as server:
        server.wait_line("Ready.", START_TIMEOUT, after=START)
        yield short_path
        server.send_signal(signal.SIGTERM)
        assert server.wait_exit(START_TIMEOUT) == 0


def counts(server: SglangServer) -> tuple[int, int]:
    lines = [line for line in server.scrape().splitlines() if line.startswith("sglang:cached_tokens_total")]
    samples = (
        sample for family in text_string_to_metric_families("\n".join(lines)) for sample in family.samples
    )
    restored = sum(sample.value for sample in samples if sample.labels["cache_source"].startswith("storage"))
    return int(server.metric("prompt_tokens_total")), int(restored)


def test_status_explains_the_traffic_and_agrees_with_sglang(
    testbed: EngineTestbed, fork_server: ForkServer, models: Path, directory: Path
) -> None:
    flags = engine_manual.sglang_flags(directory / "gateway.sock")
    with SglangServer(testbed, fork_server, models / "llama", *flags) as server:
        server.wait_ready().wait_for_keys()
        wait_until(lambda: engine_usage.read_status(directory)["traffic"]["engines"], "the announcement")
        assert engine_usage.read_status(directory)["traffic"]["models"] == [str(models / "llama")]
        [group] = json.loads(engine_usage.akv_output(directory, "stats", "--json"))["engine_groups"]
        assert "layout" in group["parts"]
        engine_usage.check_useless_traffic(server, directory, min_tokens=257)
        engine_usage.check_credit(server, directory, lambda: counts(server))
        server.check_log()
    wait_until(lambda: not engine_usage.read_status(directory)["traffic"]["engines"], "the engine's exit")

    with SglangServer(testbed, fork_server, models / "llama", *flags, "--tp-size=2") as server:
        server.wait_ready().wait_for_keys(ranks=2)
        assert "tensor parallel size 1 → 2" in engine_usage.wait_for_note(directory, "engine-changed")
        assert "tensor parallel size 1 → 2" in server.read_log()
        before = engine_usage.read_status(directory)["traffic"]["total"]["prompt_tokens"]
        server.complete(engine_usage.new_prompt(300))

        def added() -> int:
            tokens = engine_usage.read_status(directory)["traffic"]["total"]["prompt_tokens"]
            return sum(tokens.values()) - sum(before.values())

        assert wait_until(added, "the prompt") == 300
