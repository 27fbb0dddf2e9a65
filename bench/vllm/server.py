"""Starts `vllm serve` from the environment built by `tools/setup-engines`, and calls its HTTP API."""

from __future__ import annotations

import http.client
import json
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self
from uuid import uuid4

from prometheus_client.parser import text_string_to_metric_families

from akv.cli.local.process import LocalClusterError, Process, wait_until
from bench.vllm.ports import HOST, server_port
from controlplane.base.programs import python_module

_REPO_ROOT = Path(__file__).resolve().parents[2]
ENGINE_PYTHON = _REPO_ROOT / "build/engines/vllm/bin/python"
SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"
SMOLLM2_TOKEN_BYTES = 2 * 30 * 3 * 64 * 4  # K and V, layers, KV heads, head size, float32

_START_TIMEOUT = 900.0
_REQUEST_TIMEOUT = 300.0
CPU_ENVIRONMENT = {
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "PYTHONDONTWRITEBYTECODE": "",
    "TORCHDYNAMO_DISABLE": "1",  # Otherwise the first request compiles sampling kernels for many seconds.
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",  # A single worker shares the scheduler's process, as on a GPU.
    "VLLM_HOST_IP": HOST,
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_SERVER_DEV_MODE": "1",  # For /pause and /sleep.
}
_FLAGS = {
    "dtype": "float32",  # bfloat16 is emulated on most CPUs.
    "enforce_eager": True,
    "max_model_len": 8192,
    "kv_cache_memory_bytes": 512 << 20,
    "enable_prompt_tokens_details": True,
    "disable_uvicorn_access_log": True,
}


def connector_config(**options: object) -> dict[str, Any]:
    """Return the `--kv-transfer-config` for `AkvConnector`."""
    return {
        "kv_connector": "OffloadingConnector",
        "kv_connector_module_path": "akv_client.vllm",
        "kv_role": "kv_both",
        "kv_connector_extra_config": options,
    }


def offloading_config(pool_bytes: int, **options: object) -> dict[str, Any]:
    """Return the `--kv-transfer-config` for vLLM's own `OffloadingConnector`."""
    return {
        "kv_connector": "OffloadingConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"cpu_bytes_to_use": pool_bytes, **options},
    }


def behind_cpu_tier(akv: Mapping[str, object], tier_bytes: int, **options: object) -> dict[str, Any]:
    """Combine akv with vLLM's CPU tier, which gets the `options`, as `akv run` does."""
    connectors = [offloading_config(tier_bytes, **{"offload_prompt_only": False, **options}), akv]
    return {
        "kv_connector": "MultiConnector",
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": {"load_policy": "range_aware", "connectors": connectors},
    }


def fs_tier_config(
    folder: Path, pool_bytes: int, **options: object
) -> AbstractContextManager[dict[str, Any]]:
    """Return the `--kv-transfer-config` for vLLM's filesystem tier, as `removing_pool` does."""
    tiers = [{"type": "fs", "root_dir": folder}]
    return removing_pool(
        offloading_config(pool_bytes, spec_name="TieringOffloadingSpec", secondary_tiers=tiers, **options)
    )


@contextmanager
def removing_pool(config: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield an `offloading_config` for one engine, then delete the engine's pool."""
    engine_id = uuid4().hex
    try:
        yield config | {"engine_id": engine_id}
    finally:
        for path in Path("/dev/shm").glob(f"vllm_offload_{engine_id}*"):  # noqa: S108 - vLLM leaves it there
            path.unlink(missing_ok=True)


@dataclass
class Completion:
    """A completion. `ttft` and `duration` are seconds from the request to its first and last token."""

    text: str = ""
    token_ids: list[int] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)
    prompt_tokens: int = 0
    cached_tokens: int = 0
    ttft: float = 0.0
    duration: float = 0.0


class VllmProcess(Process):
    """A `vllm serve` command on a loopback port. Starting does not wait, so servers can start together.

    Args:
        name: Names the log file.
        command: The complete command, without `--host` and `--port`.
        log_dir: Location of the log file.
    """

    def __init__(self, name: str, command: Sequence[object], log_dir: Path) -> None:
        self._port = server_port()
        self.url = f"http://{HOST}:{self._port}"
        super().__init__(name, [*command, "--host", HOST, "--port", self._port], log_dir / f"vllm-{name}.log")

    def wait_ready(self) -> Self:
        def responds() -> bool:
            try:
                self._call("GET", "/health")
            except OSError:
                return False
            return True

        wait_until(responds, f"vLLM to start (see {self.log_file})", _START_TIMEOUT, [self])
        return self

    def send(
        self,
        prompt: str | Sequence[int],
        max_tokens: int = 8,
        headers: Mapping[str, str] | None = None,
        **fields: Any,
    ) -> http.client.HTTPConnection:
        """Start a streaming completion. Closing the returned connection aborts it."""
        body = {
            "prompt": prompt,
            "max_tokens": max_tokens,
            "temperature": 0,
            "ignore_eos": True,
            "logprobs": 0,
            "return_token_ids": True,
            "stream": True,
            "stream_options": {"include_usage": True},
        }
        return self._request("POST", "/v1/completions", json.dumps(body | fields), headers)

    def complete(self, prompt: str | Sequence[int], max_tokens: int = 8, **fields: Any) -> Completion:
        """Run a completion. `fields` other than `headers` are added to the request body."""
        completion, started = Completion(), time.perf_counter()
        with closing(self.send(prompt, max_tokens, **fields)) as connection:
            for event in self.events(connection):
                for choice in event["choices"]:
                    completion.duration = time.perf_counter() - started
                    completion.ttft = completion.ttft or completion.duration
                    completion.text += choice["text"]
                    completion.token_ids += choice.get("token_ids") or []
                    completion.logprobs += choice["logprobs"]["token_logprobs"] if choice["logprobs"] else []
                if usage := event.get("usage"):
                    completion.prompt_tokens = usage["prompt_tokens"]
                    completion.cached_tokens = (usage.get("prompt_tokens_details") or {}).get(
                        "cached_tokens", 0
                    )
        return completion

    def events(self, connection: http.client.HTTPConnection) -> Iterator[dict[str, Any]]:
        """Yield the events of a completion that `send` has started, as they arrive."""
        for line in self._response(connection):
            if line.startswith(b"data: {"):
                event = json.loads(line.removeprefix(b"data: "))
                if "error" in event:
                    raise LocalClusterError(f"request failed: {event['error']}; see {self.log_file}")
                yield event

    def metrics(self) -> str:
        return self._call("GET", "/metrics")

    def metric(self, name: str, **labels: str) -> float:
        """Return the sum of the series of `vllm:<name>` that have these labels."""
        lines = [line for line in self.metrics().splitlines() if line.startswith(f"vllm:{name}{{")]
        families = text_string_to_metric_families("\n".join(lines))
        samples = (sample for family in families for sample in family.samples)
        return sum(sample.value for sample in samples if labels.items() <= sample.labels.items())

    def wait_idle(self) -> None:
        """Wait until the engine has no request and no transfer. It keeps its caches."""
        self.post("/pause?mode=wait&clear_cache=false")
        self.post("/resume")

    def drop_local_cache(self) -> None:
        """Wait until the engine is idle, then empty its prefix cache and any CPU tier."""
        self.post("/pause?mode=wait&clear_cache=true")
        self.post("/resume")

    def post(self, path: str, body: object = None) -> str:
        """Call one of vLLM's administrative endpoints, and return its reply."""
        return self._call("POST", path, None if body is None else json.dumps(body))

    def _call(self, method: str, path: str, body: str | None = None) -> str:
        with closing(self._request(method, path, body)) as connection:
            return self._response(connection).read().decode()

    def _request(
        self, method: str, path: str, body: str | None = None, headers: Mapping[str, str] | None = None
    ) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection(HOST, self._port, timeout=_REQUEST_TIMEOUT)
        connection.request(method, path, body, {"Content-Type": "application/json", **(headers or {})})
        return connection

    def _response(self, connection: http.client.HTTPConnection) -> http.client.HTTPResponse:
        response = connection.getresponse()
        if response.status != http.client.OK:
            raise LocalClusterError(
                f"vLLM returned {response.status} {response.read()!r}; see {self.log_file}"
            )
        return response


class VllmServer(VllmProcess):
    """A vLLM server on CPU.

    Args:
        name: Names the log file.
        model: A Hub name or a directory.
        log_dir: Location of the log file.
        environment: Extra environment variables.
        akv_run: Start through `akv run`, with these options.
        **flags: Options of `vllm serve`, with underscores for dashes. None omits an option.
    """

    def __init__(
        self,
        name: str,
        model: str | Path,
        log_dir: Path,
        environment: Mapping[str, object] | None = None,
        *,
        akv_run: Sequence[object] | None = None,
        **flags: Any,
    ) -> None:
        if not ENGINE_PYTHON.exists():
            raise LocalClusterError("vLLM is not installed; run tools/setup-engines")
        variables = [f"{key}={value}" for key, value in {**CPU_ENVIRONMENT, **(environment or {})}.items()]
        launcher = [] if akv_run is None else python_module("akv.cli", "run", *akv_run)
        command = ["/usr/bin/env", *variables, *launcher, ENGINE_PYTHON.with_name("vllm"), "serve", model]
        for flag, value in (_FLAGS | flags).items():
            if value is None:
                continue
            command.append(f"--{flag.replace('_', '-')}")
            if value is not True:
                command.append(json.dumps(value, default=str) if isinstance(value, dict) else str(value))
        super().__init__(name, command, log_dir)
