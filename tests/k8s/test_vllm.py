"""Real vLLM, started by the chart's default command. Run it with `make test-k8s MODEL=DIRECTORY`."""

from __future__ import annotations

import os
import shutil
import time
from pathlib import Path
from typing import Any

import pytest

from bench.vllm.server import ENGINE_PYTHON
from tests.support.k8s.commands import Namespace, image, wait_for
from tests.support.k8s.engine import PORT
from tests.support.k8s.release import Pod, install

MODEL = os.environ.get("AKV_TEST_MODEL", "")
BLOCK_TOKENS = 128
TOKEN_BYTES = 46_080  # Of SmolLM2-135M in float32.
PROMPT = " ".join(f"Item {number} is in box {number * 7}." for number in range(70))
ENVIRONMENT = {
    "GLOO_SOCKET_IFNAME": "lo",
    "LD_LIBRARY_PATH": "/python/lib",
    "PATH": "/files:/usr/bin",
    "PYTHONPATH": "/opt/akv/python:/packages",
    "TORCHDYNAMO_DISABLE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_NO_USAGE_STATS": "1",
}

pytestmark = pytest.mark.skipif(not MODEL, reason="needs `make test-k8s MODEL=DIRECTORY`")


def chart_values(files: Path) -> dict[str, Any]:
    """Mount the environment of tools/setup-engines read-only, which saves building an image of 3 GB."""
    python = ENGINE_PYTHON.resolve()
    [packages] = ENGINE_PYTHON.parents[1].glob("lib/python*/site-packages")
    shutil.copytree(MODEL, files / "model", copy_function=shutil.copyfile)
    script = ENGINE_PYTHON.with_name("vllm").read_text().partition("\n")[2]
    (files / "vllm").write_text(f"#!/python/bin/{python.name}\n{script}")
    (files / "vllm").chmod(0o755)
    mounts = {"usr": "/usr", "python": python.parents[1], "packages": packages.resolve(), "files": files}
    return {
        "replicas": 2,
        "softcards": {"enabled": True},
        "volumes": [{"name": name, "hostPath": {"path": str(path)}} for name, path in mounts.items()],
        "engine": {
            "image": image("libraries"),
            "model": "/files/model",
            "args": [
                *("--dtype=float32", "--enforce-eager", "--max-model-len=2048"),
                *(f"--kv-cache-memory-bytes={256 << 20}", "--enable-prompt-tokens-details"),
            ],
            "env": [{"name": name, "value": value} for name, value in ENVIRONMENT.items()],
            "volumeMounts": [{"name": name, "mountPath": f"/{name}", "readOnly": True} for name in mounts],
        },
    }


def complete(pod: Pod, prompt: str) -> tuple[str, int, int]:
    """Return the generated text, and the numbers of cached tokens and of prompt tokens."""
    started = time.monotonic()
    reply = pod.call("/v1/completions", {"prompt": prompt, "max_tokens": 8, "temperature": 0})
    total = reply["usage"]["prompt_tokens"]
    cached = (reply["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0)
    print(f"{pod.name}: {cached} of {total} tokens cached, {time.monotonic() - started:.1f} s")
    return reply["choices"][0]["text"], cached, total


def test_replica_reuses_the_prompt_of_another(kubernetes: None, log_dir: Path, tmp_path: Path) -> None:
    with install(Namespace("vllm", "privileged"), chart_values(tmp_path / "files"), log_dir) as release:
        release.wait_cards(2)
        first, second = release.pods()
        with second.expect_restart("akv-dataplane"):
            second.process("akv-dataplane").kill()
            assert complete(second, PROMPT[-400:])[1] == 0
        text, cached, total = complete(first, PROMPT)
        assert cached == 0
        stored = (total - 1) // BLOCK_TOKENS * BLOCK_TOKENS * TOKEN_BYTES
        wait_for(
            lambda: (first.metric("vllm:akv_store_bytes_total", PORT) or 0) >= stored, "the prompt is stored"
        )
        release.wait_cards(2)
        wait_for(
            lambda: second.metric("xkv_gateway_sessions") == first.metric("xkv_gateway_sessions"),
            "vLLM reconnects",
        )
        assert complete(second, PROMPT) == (text, (total - 1) // BLOCK_TOKENS * BLOCK_TOKENS, total)
        wait_for(lambda: second.metric("vllm:akv_load_bytes_total", PORT), "vLLM reports the load")
        assert not second.metric("vllm:akv_load_failed_blocks_total", PORT)
