"""The figures and notes of `akv status` and `akv run` for real vLLM servers."""

import fcntl
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from playwright.sync_api import expect

from bench.vllm.server import VllmServer, connector_config
from tests.support import engine_usage
from tests.support.akv_command import processes_using, start_akv
from tests.support.dashboard import assert_fits_the_window, open_browser, open_page, tile
from tests.support.engine_usage import akv_output, cache_notes, new_prompt, read_status, wait_for_note
from tests.support.gateway_proxy import slow_gateway
from tests.support.guide import follow_guide, open_terminal
from tests.support.procs import wait_until
from tests.support.vllm_testbed import SERVER_ENVIRONMENT

FLAGS = {"max_model_len": 1024, "kv_cache_memory_bytes": 4 << 20}


@contextmanager
def akv_run(
    name: str, model: Path, directory: Path, capacity: str = "256M", **flags: Any
) -> Iterator[VllmServer]:
    """Run vLLM with a server of its own, and wait until that server has stopped again."""
    cache = ("--dir", directory, "--drive", directory, f"--capacity={capacity}", "--memory-tier=64M")
    settings = FLAGS | {"tokenizer": model.parent / "tokenizer"} | flags
    with VllmServer(name, model, directory, SERVER_ENVIRONMENT, akv_run=cache, **settings) as server:
        yield server.wait_ready()
    wait_until(lambda: not processes_using(directory), "the server to stop")


def counts(server: VllmServer) -> tuple[int, int]:
    restored = server.metric("prompt_tokens_by_source_total", source="external_kv_transfer")
    return int(server.metric("prompt_tokens_total")), int(restored)


def test_status_explains_the_traffic_and_agrees_with_vllm(models: Path, short_path: Path) -> None:
    with akv_run("usage", models / "llama", short_path) as server:
        engine_usage.check_useless_traffic(server, short_path, min_tokens=256)
        engine_usage.check_credit(server, short_path, lambda: counts(server))
        restored = counts(server)[1]
    last_line = (
        f"akv: restored {restored:,} tokens, saved about .* s of prefill .an estimate., and stored .* MiB"
    )
    assert re.search(last_line, server.read_log())


def test_page_agrees_with_vllm(models: Path, short_path: Path, tmp_path: Path) -> None:
    with (
        akv_run("page", models / "llama", short_path) as server,
        start_akv("dashboard", "--dir", short_path, "--port=0") as dashboard,
        open_browser() as browser,
        open_page(browser, dashboard, tmp_path) as page,
    ):
        engine_usage.check_credit(server, short_path, lambda: counts(server))
        prompt_tokens, restored = counts(server)
        cached = int(server.metric("prompt_tokens_by_source_total", source="local_cache_hit"))
        expect(tile(page, "Tokens restored")).to_have_text(f"{restored:,}")
        for source, tokens in (("engine's cache", cached), ("computed", prompt_tokens - cached - restored)):
            row = page.locator("#cache tr", has=page.get_by_text(source, exact=True))
            expect(row.locator("td[title=Tokens]")).to_have_text(f"{tokens:,} ({tokens / prompt_tokens:.1%})")
        hit_ratio = page.locator("#cache .charts strong").first
        expect(hit_ratio).to_have_text(f"{restored / (prompt_tokens - cached):.1%}")
        expect(page.locator("#cache")).not_to_contain_text("No engine is connected")
        assert_fits_the_window(page)


def test_guide_gets_a_hit_after_a_restart(models: Path, short_path: Path) -> None:
    """Runs docs/guide/start.md. The first engine gets SIGTERM while it is still storing the prompt."""
    sections = {"guide/start.md": ["Get a hit after a restart"]}
    replace = {
        "localhost:8000": "$ENGINE",
        # The tiny model's tokenizer cannot split text, so the prompt is a list of tokens.
        "\\\"$(seq -s ' ' 300)\\\"": "[$(seq -s , 300)]",
    }
    varying = {r"\b[1-9]\d* \([\d.]+%\)": "SOME"}
    with (
        follow_guide(sections, replace=replace, varying=varying) as guide,
        open_terminal(short_path, AKV_DIR=str(short_path)) as terminal,
    ):
        _, curl_line = guide.remaining[0].commands.splitlines()
        with (
            slow_gateway(short_path) as slow,
            akv_run(
                "before", models / "llama", short_path, kv_transfer_config=connector_config(**slow)
            ) as server,
        ):
            terminal.run(f"ENGINE={server.url}")
            guide.run(terminal)
        with akv_run("after", models / "llama", short_path) as server:
            terminal.run(f"ENGINE={server.url}\n{curl_line}")
            guide.poll(terminal)


def test_restart_names_what_changed_and_prices_restores_with_the_earlier_rate(
    models: Path, short_path: Path
) -> None:
    model = shutil.copytree(models / "llama", short_path / "llama")
    (short_path / "tokenizer").symlink_to(models / "tokenizer")
    prompt = new_prompt()
    with akv_run("first", model, short_path) as server:
        server.complete(prompt)
        wait_until(lambda: "llama" in akv_output(short_path, "namespace", "list"), "the model's use")
        server.wait_idle()

    # The lock delays the hash of the checkpoint, as the size of a real one does.
    lock = os.open(model, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_EX)
    with akv_run("other-dtype", model, short_path, dtype="bfloat16") as server:
        os.close(lock)
        assert "dtype float32 → bfloat16" in wait_for_note(short_path, "engine-changed")
        assert re.search(
            "akv: this engine starts with a cold cache.*: dtype float32 → bfloat16$", server.read_log(), re.M
        )

    with akv_run("again", model, short_path) as server:
        assert not cache_notes(short_path)
        assert server.complete(prompt).cached_tokens == 512
        wait_until(
            lambda: read_status(short_path)["traffic"]["total"]["saved_prefill_seconds"], "the estimate"
        )
        assert read_status(short_path)["traffic"]["total"]["prompt_tokens"]["drives"] == 512
        assert "cold cache" not in server.read_log()


def test_cache_smaller_than_the_engines_own_is_noted(models: Path, short_path: Path) -> None:
    with akv_run("small", models / "llama", short_path, "64M", kv_cache_memory_bytes=128 << 20):
        screen = wait_for_note(short_path, "small-cache")
    assert "own KV cache (128 MiB), so they help only after a restart" in screen
    assert "--capacity" in screen


def test_counts_of_two_ranks_agree_with_vllm(models: Path, short_path: Path) -> None:
    with akv_run("ranks", models / "llama", short_path, tensor_parallel_size=2) as server:
        engine_usage.check_credit(server, short_path, lambda: counts(server))
