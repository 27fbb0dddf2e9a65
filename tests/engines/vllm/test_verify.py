"""`akv verify` against real servers. `test_keys.py` runs it on two equal replicas."""

import json
import signal
from contextlib import ExitStack, nullcontext
from pathlib import Path

import pytest
from akv_client.identity.verification import VerificationSalt

from akv.cli.commands import verify
from bench.vllm.server import VllmServer
from tests.support.akv_command import run_akv, run_verify, survey_server
from tests.support.fork_server import ForkServer
from tests.support.guide import follow_guide, open_terminal
from tests.support.small_cache import check_verify, small_cluster
from tests.support.vllm_testbed import BLOCK, SMALL_CHUNKS, VllmTestbed

ONE_LENGTH = ("--max-context", 3 * BLOCK)


def test_healthy_server_passes_under_stress(engine: VllmServer, tmp_path: Path) -> None:
    """Runs docs/guide/start.md."""
    replace = {
        # A tiny model may compute faster than it restores, which fails `speed`.
        "akv verify\n": f"akv verify {engine.url} --max-context {3 * BLOCK} || [ $? = 1 ]\n",
        ">report.json": f"{engine.url} >report.json || [ $? = 1 ]",
    }
    with (
        follow_guide(
            {"guide/start.md": ["Verify it"]}, replace=replace, varying={r"\d[\d,.]*": "N"}
        ) as guide,
        open_terminal(tmp_path, COLUMNS="110") as terminal,
    ):
        guide.run(terminal)
        guide.run(terminal)
    report = (tmp_path / "report.json").read_text()
    assert "127.0.0.1" not in report
    statuses = {name: check["status"] for name, check in json.loads(report)["checks"].items()}
    [boundary] = json.loads(report)["boundary_prompts"]
    assert boundary["restored"][0]["cached_tokens"]["cards"] >= boundary["tokens"] - 1
    del statuses["speed"]
    assert statuses == {
        **dict.fromkeys(("connection", "source", "outputs", "stress"), "passed"),
        **dict.fromkeys(("fingerprints", "sharing"), "not checked"),
    }


@pytest.mark.parametrize("engine", ["state"], indirect=True)
def test_recurrent_model_is_restored(engine: VllmServer) -> None:
    passed, causes = run_verify(engine.url, "--max-context", 5 * BLOCK)
    assert "source" in passed
    assert not causes


def test_cache_smaller_than_the_context(
    fork_server: ForkServer, models: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with small_cluster() as cluster, ExitStack() as cleanup:
        testbed = VllmTestbed(cluster, models, fork_server, cleanup)
        with testbed.connector_server("small-cache", "llama", SMALL_CHUNKS, tensor_parallel_size=2) as server:
            check_verify(cluster, server.wait_ready().url, capsys)


def test_report_describes_every_worker(testbed: VllmTestbed) -> None:
    with testbed.connector_server(
        "survey", "llama", SMALL_CHUNKS, tensor_parallel_size=2, pipeline_parallel_size=2
    ) as server:
        report = survey_server(server.wait_ready().url, 3 * BLOCK)
    assert report["engine"]["parallel_sizes"].items() >= {"tensor": 2, "pipeline": 2, "data": 1}.items()
    assert [worker["rank"] for worker in report["workers"]] == [0, 1, 2, 3]


def test_different_fingerprints_are_named(
    testbed: VllmTestbed, engine: VllmServer, window_server: VllmServer
) -> None:
    testbed.wait_until_caching(window_server)
    passed, causes = run_verify(engine.url, window_server.url, *ONE_LENGTH)
    assert passed == {"connection", "source", "outputs"}
    assert "weight files" in causes["fingerprints"]
    assert "--dtype" not in causes["fingerprints"]


def test_one_engine_is_not_two_replicas(engine: VllmServer, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_akv("verify", engine.url, engine.url.replace("127.0.0.1", "localhost")) == 2
    assert "same engine" in capsys.readouterr().err


def test_interrupt_reports_the_finished_prompts(
    engine: VllmServer, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    signals = [signal.SIGINT]

    def interrupt_after_one_prompt(_activity: str, done: float) -> None:
        if done and signals:
            signal.raise_signal(signals.pop())

    monkeypatch.setattr(verify, "_show_progress", lambda: nullcontext(interrupt_after_one_prompt))
    assert run_akv("verify", "--json", "--stress", engine.url) == 130
    report = json.loads(capsys.readouterr().out)
    assert report["error"] == "interrupted"
    assert len(report["prompts"]) == 1
    assert report["checks"]["stress"]["status"] == "not checked"


def test_server_without_the_connector_fails(testbed: VllmTestbed) -> None:
    passed, causes = run_verify(testbed.reference().url)
    assert not passed
    assert "akv run vllm serve" in causes["connection"]


def test_stopped_gateway_fails(testbed: VllmTestbed, engine: VllmServer) -> None:
    testbed.cluster.gateway.dataplane.kill()
    passed, causes = run_verify(engine.url, *ONE_LENGTH)
    assert not passed
    assert "gateway is stopped" in causes["connection"]


@pytest.mark.no_memory_tier
@pytest.mark.parametrize("engine", ["dense", "window"], indirect=True)
def test_recomputed_load_is_no_hit(testbed: VllmTestbed, engine: VllmServer) -> None:
    with testbed.card_fault("retrieve error"):
        passed, causes = run_verify(engine.url, *ONE_LENGTH)
    assert passed == {"connection"}
    assert "could not be read" in causes["source"]


def test_one_corrupted_block_fails(engine: VllmServer) -> None:
    engine.post("/collective_rpc", {"method": "corrupt_restores", "args": [str(BLOCK), "0"]})
    try:
        passed, causes = run_verify(engine.url, *ONE_LENGTH)
    finally:
        engine.post("/collective_rpc", {"method": "repair_restores"})
    assert passed == {"connection", "source"}
    assert "KV is corrupted" in causes["outputs"]


def test_verification_request_shares_blocks_only_with_its_twins(
    testbed: VllmTestbed, engine: VllmServer
) -> None:
    prompt = testbed.stored_prompt(engine, blocks=2)
    original = VerificationSalt()
    for salt in (
        original.shared,
        original.for_engine,
        VerificationSalt().for_engine,
        f"{original.for_engine}-tenant",
    ):
        assert testbed.verify(engine, prompt, cache_salt=salt).cached_tokens == 0
        testbed.evict(engine)
    twin = VerificationSalt(original.shared)
    assert testbed.verify(engine, prompt, cache_salt=twin.for_engine).cached_tokens == 2 * BLOCK
