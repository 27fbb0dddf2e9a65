"""vLLM on the GPU, alone or under `akv run`."""

from __future__ import annotations

import json
import os
import shlex
import signal
import socket
import struct
import sys
import uuid
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path

import psutil

from akv.cli.local.gateway import GatewayMonitor
from akv.cli.local.process import DEFAULT_TIMEOUT, wait_until
from bench.restores import random_prompt
from bench.results import REPO_ROOT
from bench.vllm.ports import HOST
from bench.vllm.server import VllmProcess
from controlplane.base.programs import python_module

LOGS = Path(os.environ.get("LOGS", REPO_ROOT / "build/gpu/logs"))
# The null GPU computes nothing, so its outputs and times have no meaning.
IS_REHEARSAL = "NULL_GPU_COUNTERS" in os.environ

_VARIABLES = {
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": 1,
    "PYTHONDONTWRITEBYTECODE": "",
    "VLLM_HOST_IP": HOST,
    "VLLM_NO_USAGE_STATS": 1,
    "VLLM_SERVER_DEV_MODE": 1,  # For /pause, /sleep and /reset_prefix_cache.
}
_FLAGS = (
    "--enable-prompt-tokens-details",
    "--disable-uvicorn-access-log",
    # The checkpoints have no tokenizer.
    "--skip-tokenizer-init",
    "--return-tokens-as-token-ids",
    # Several engines share the GPU. With a fixed KV cache, this share is only what must be free at the start.
    "--gpu-memory-utilization=0.01",
    "--max-num-seqs=32",
)
_PROBE_TOKENS = 2048
_PEER_CREDENTIALS = struct.Struct("3i")


def allow_interrupts() -> None:
    """Let tools/gpu stop this process with SIGINT, which the background job of a script ignores."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


class Engine(VllmProcess):
    """`vllm serve`, which also gets the flags in $ENGINE_FLAGS.

    Args:
        name: Names the log file in `LOGS`.
        model: A checkpoint's folder.
        folder: An empty folder for the engine's files.
        flags: Further flags of `vllm serve`.
        prefix: The words between `env` and `vllm`, which are variables and then a launcher.
    """

    def __init__(
        self, name: str, model: Path, folder: Path, flags: Sequence[str], prefix: Sequence[str] = ()
    ) -> None:
        # The checkpoint's path is new in every run, so vLLM could never reuse what it has compiled.
        variables = _VARIABLES | {"VLLM_CACHE_ROOT": folder / "vllm"}
        command = [
            *("/usr/bin/env", *(f"{variable}={value}" for variable, value in variables.items())),
            *(*prefix, "vllm", "serve", model, *_FLAGS, *flags),
            *shlex.split(os.environ.get("ENGINE_FLAGS", "")),
        ]
        super().__init__(name, command, LOGS)

    def stop(self) -> int | None:
        """Kill the engine's processes, because vLLM takes seconds to shut down."""
        self.kill()
        return self.returncode

    def pids(self) -> list[int]:
        """Return the roots of the process trees that serve the requests."""
        return [self.pid]

    def clear_gpu_cache(self) -> None:
        """Empty the GPU's prefix cache once no transfer uses it, and keep every other cache."""
        wait_until(
            lambda: json.loads(self.post("/reset_prefix_cache"))["success"],
            f"{self.name} to release its blocks",
            processes=[self],
        )
        self.complete([0], max_tokens=1)  # akv checks the weights with the first request after a reset.

    def wait_caching(self) -> None:
        """Wait until a new prompt is restored. Requests bypass akv while it hashes the model or connects."""

        def restores() -> bool:
            prompt = random_prompt(_PROBE_TOKENS, uuid.uuid4())
            self.complete(prompt, max_tokens=1)
            self.wait_idle()
            self.clear_gpu_cache()
            return self.complete(prompt, max_tokens=1).cached_tokens > 0

        wait_until(restores, f"{self.name} to restore a prompt", processes=[self], every=0.5)


class AkvEngine(Engine):
    """`akv run vllm serve`, with an automatic server of its own in `folder`.

    Args:
        capacity: The bytes of the server's file.
        options: The connector's options, as for `akv run --option`.
        python: The interpreter whose installation of akv runs the server and supplies the connector.
    """

    def __init__(
        self,
        name: str,
        model: Path,
        folder: Path,
        flags: Sequence[str],
        capacity: int,
        *,
        options: Sequence[str] = (),
        variables: Sequence[str] = (),
        python: Path = Path(sys.executable),
    ) -> None:
        self._directory = folder / "akv"
        words = [f"--dir={self._directory}", f"--capacity={capacity}", *(f"--option={o}" for o in options)]
        _, *arguments = python_module("akv.cli", "run", *words)
        super().__init__(name, model, folder, flags, [*variables, str(python), *arguments])

    def stop(self) -> int | None:
        """Stop the engine, and wait until its server has followed."""
        servers = []
        with suppress(OSError, psutil.Error):  # The server may have failed.
            servers.append(self._server())
        code = super().stop()
        psutil.wait_procs(servers, DEFAULT_TIMEOUT)
        return code

    def pids(self) -> list[int]:
        return [self.pid, self._server().pid]

    def gateway_pid(self) -> int:
        """Return the process that listens on the gateway's socket."""
        with socket.socket(socket.AF_UNIX) as probe:
            probe.connect(str(self._directory / "gateway.sock"))
            credentials = probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
        pid, _, _ = _PEER_CREDENTIALS.unpack(credentials)
        return int(pid)

    def monitor(self) -> closing[GatewayMonitor]:
        return closing(GatewayMonitor(self._directory))

    def clear_memory_tier(self) -> None:
        """Stop the gateway, and wait until the engine uses the new one that the server starts."""
        gateway = psutil.Process(self.gateway_pid())
        gateway.terminate()
        gateway.wait(DEFAULT_TIMEOUT)
        self.wait_caching()

    def _server(self) -> psutil.Process:
        return psutil.Process(psutil.Process(self.gateway_pid()).ppid())
