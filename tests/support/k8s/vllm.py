"""Real vLLM as the engine of a release, started by the chart's default command."""

from __future__ import annotations

import shutil
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from bench.vllm.server import ENGINE_PYTHON
from tests.support.k8s.commands import image, wait_for
from tests.support.k8s.engine import PORT
from tests.support.k8s.release import Pod, Release

BLOCK_TOKENS = 128
PROMPT = " ".join(f"Item {number} is in box {number * 7}." for number in range(26))
PAUSE_SECONDS = 4
CPU_FLAGS = [
    "--dtype=float32",
    "--enforce-eager",
    "--max-model-len=2048",
    f"--kv-cache-memory-bytes={256 << 20}",
]
ENVIRONMENT = {
    "GLOO_SOCKET_IFNAME": "lo",
    "LD_LIBRARY_PATH": "/python/lib",
    "OMP_NUM_THREADS": "1",  # OpenMP spins, which is very slow on shared cores
    "PATH": "/files:/usr/bin",
    "PYTHONPATH": "/packages",
    # With this cache, vLLM's processes compile the read-only packages only once.
    "PYTHONPYCACHEPREFIX": "/home/vllm/pycache",
    "TORCHDYNAMO_DISABLE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_NO_USAGE_STATS": "1",
}


def chart_values(model: Path, files: Path) -> dict[str, Any]:
    """Mount the environment of tools/setup-engines read-only, which saves building an image of 3 GB."""
    python = ENGINE_PYTHON.resolve()
    [packages] = ENGINE_PYTHON.parents[1].glob("lib/python*/site-packages")
    shutil.copytree(model, files / "model", copy_function=shutil.copyfile)
    script = ENGINE_PYTHON.with_name("vllm").read_text().partition("\n")[2]
    (files / "vllm").write_text(f"#!/python/bin/{python.name}\n{script}")
    (files / "vllm").chmod(0o755)
    mounts = {"usr": "/usr", "python": python.parents[1], "packages": packages.resolve(), "files": files}
    return {
        "volumes": [{"name": name, "hostPath": {"path": str(path)}} for name, path in mounts.items()],
        "engine": {
            "image": image("libraries"),
            "model": "/files/model",
            "args": [*CPU_FLAGS, "--enable-prompt-tokens-details"],
            "env": [{"name": name, "value": value} for name, value in ENVIRONMENT.items()],
            "volumeMounts": [{"name": name, "mountPath": f"/{name}", "readOnly": True} for name in mounts],
        },
    }


class Completion(NamedTuple):
    text: str
    cached_tokens: int
    prompt_tokens: int


def complete(pod: Pod, salt: str) -> Completion:
    """Send the prompt. Each salt gives it other cache keys, but the same output."""
    request = {"prompt": PROMPT, "cache_salt": salt, "max_tokens": 4, "temperature": 0}
    reply = pod.call("/v1/completions", request)
    cached = (reply["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0)
    return Completion(reply["choices"][0]["text"], cached, reply["usage"]["prompt_tokens"])


def share_prompt(writer: Pod, reader: Pod) -> bool:
    """Compute a new prompt in one pod and repeat it in another. Returns True if all its blocks were hits."""
    salt = uuid.uuid4().hex
    computed, loaded = complete(writer, salt), complete(reader, salt)
    assert computed.cached_tokens == 0
    assert loaded.text == computed.text
    return loaded.cached_tokens == (computed.prompt_tokens - 1) // BLOCK_TOKENS * BLOCK_TOKENS


class VllmRelease(Release):
    """A release with two vLLM pods."""

    def assert_pods_share_blocks(self) -> None:
        first, second = self.pods()
        wait_for(lambda: share_prompt(first, second), "a vLLM pod reuses the prompt of the other")
        wait_for(lambda: second.metric("vllm:akv_load_bytes_total", PORT), "vLLM reports the load")

    @contextmanager
    def under_load(self) -> Iterator[None]:
        """Send requests during the body. Each must succeed, with the same text on a hit as on a miss."""
        pods, stop = self.pods(), threading.Event()

        def generate_load() -> None:
            while not stop.wait(PAUSE_SECONDS):
                share_prompt(*pods)
                pods.reverse()

        with ThreadPoolExecutor(1) as executor:
            load = executor.submit(generate_load)
            try:
                yield
            finally:
                stop.set()
            load.result()
