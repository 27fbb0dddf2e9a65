"""An LMCache server and an older vLLM in front of it, started with the commands of docs/lmcache.md."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path
from typing import Any, Self

from akvcli.local.process import LocalClusterError, python_module
from bench.vllm.ports import server_port
from bench.vllm.server import ENGINE_PYTHON, VllmServer
from tests.support.engine_process import EngineProcess
from tests.support.engine_testbed import EngineTestbed
from tests.support.paths import REPO_ROOT

ADAPTER = "adapter"
_MANUAL_PORT = "5555"
_OLDER_VLLM = ENGINE_PYTHON.parents[1] / "older"
_ENGINE_ENVIRONMENT = {
    "DO_NOT_TRACK": 1,
    "OMP_NUM_THREADS": 1,
    "PYTHONPATH": _OLDER_VLLM,
    "VLLM_PLUGINS": "akv",  # Leaves out the plugin that adapts the pinned release to a CPU.
}


def _manual_arguments(start: str, port: int) -> list[str]:
    """Return the rest of the manual's command that begins with `start`, for another LMCache port."""
    page = (REPO_ROOT / "docs/lmcache.md").read_text()
    [arguments] = re.findall(rf"```sh\n{start} (.*?)```", page, re.DOTALL)
    return shlex.split(arguments.replace("\\\n", "").replace(_MANUAL_PORT, str(port)))


class _Server(EngineProcess):
    def __init__(self, testbed: EngineTestbed, name: str, port: int) -> None:
        super().__init__(testbed, f"lmcache-{name}", "lmcache")
        environment = self.command[: self.command.index(str(ENGINE_PYTHON))]
        arguments = [word.replace("lora=none", "lora=salted") for word in _manual_arguments("akv run", port)]
        self.command = [
            *environment,
            *python_module("akvcli", "run", "--socket", testbed.cluster.gateway.socket, *arguments),
            *("--l1-size-gb=0.125", f"--shm-name=akv{port}", f"--http-port={self.port}"),
        ]


class LmcachePair:
    """Both processes, with default timeouts. vLLM serves the tiny Llama, and `adapter` as `ADAPTER`.

    Entering starts them without waiting, so that several pairs can start together.
    """

    def __init__(self, testbed: EngineTestbed, name: str, models: Path, adapter: Path) -> None:
        if not _OLDER_VLLM.exists():
            raise LocalClusterError("the older vLLM is missing; run tools/setup-engines --all --older-vllm")
        port = server_port()
        self.server = _Server(testbed, name, port)
        self.engine = VllmServer(
            name,
            models / "llama",
            testbed.directory,
            _ENGINE_ENVIRONMENT,
            tokenizer=models / "tokenizer",
            max_model_len=2048,
            kv_cache_memory_bytes=16 << 20,
            enable_lora=True,
            lora_modules=f"{ADAPTER}={adapter}",
            enable_prompt_tokens_details=None,  # The manual's command must have it.
        )
        self.engine.command = [*self.engine.command, *_manual_arguments("vllm serve MODEL", port)]

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.kill()

    def start(self) -> None:
        self.server.start()
        self.engine.start()

    def kill(self) -> None:
        self.engine.kill()
        self.server.kill()

    def wait_ready(self) -> Self:
        self.server.wait_ready()
        self.engine.wait_ready()
        return self

    def status(self, name: str) -> Any:
        """Return a field of the status of akv's adapter."""
        return json.loads(self.server.call("GET", "/status"))["storage_manager"]["l2_adapters"][0][name]
