"""A real SGLang server as a replica of `weight_history`."""

from __future__ import annotations

import base64
import http.client
import json
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from akv.cli.local.process import wait_until
from bench.vllm.ports import HOST
from bench.vllm.server import Completion
from tests.support.engine_testbed import EngineTestbed
from tests.support.sglang_server import SglangServer
from tests.support.weight_history import Prompt
from tests.support.weight_replicas import LONG_REPLY_TOKENS, REPLY_TOKENS, ServerReplica

# The server's device has the capacity for two adapters in addition to the base model.
LORA_FLAGS = [
    *("--enable-lora", "--lora-backend=torch_native", "--max-lora-rank=8", "--max-loras-per-batch=3"),
    *("--lora-target-modules", "q_proj", "k_proj", "v_proj"),
]
_TIMEOUT = 600.0
_QUIET_SECONDS = 0.1


class SglangReplica(ServerReplica[SglangServer]):
    update_methods: Sequence[str] = (
        *("tensors", "tensors without flush", "tensors while paused in place"),
        *("disk", "disk without flush", "disk while retracted"),
    )
    adapter_methods: Sequence[str] = ("files", "tensors")

    def __init__(
        self,
        testbed: EngineTestbed,
        versions: Path,
        directory: Path,
        make_server: Callable[[Path], SglangServer],
        ranks: int = 1,
    ) -> None:
        super().__init__(versions, directory, make_server)
        self._testbed = testbed
        self._ranks = ranks
        self._adapters: set[str] = set()

    def complete(self, prompt: Prompt, adapter: str | None) -> Completion:
        return self.server.complete(list(prompt), REPLY_TOKENS, lora_path=adapter)

    def begin(self, prompt: Prompt, adapter: str | None) -> Callable[[], list[int]]:
        sampling = {"temperature": 0, "max_new_tokens": LONG_REPLY_TOKENS, "ignore_eos": True}
        body = {"input_ids": prompt, "sampling_params": sampling, "lora_path": adapter, "stream": True}
        connection = http.client.HTTPConnection(HOST, self.server.port, timeout=_TIMEOUT)
        connection.request("POST", "/generate", json.dumps(body), {"Content-Type": "application/json"})
        lines = (line for line in connection.getresponse() if line.startswith(b"data: {"))
        # The first token comes from prefill, and only the second one shows that the request is decoding.
        prefilled = next(lines)
        latest = next(lines, prefilled)

        def finish() -> list[int]:
            with closing(connection):
                *_, last = latest, *lines
            tokens: list[int] = json.loads(last.removeprefix(b"data: "))["output_ids"]
            assert len(tokens) == LONG_REPLY_TOKENS
            return tokens

        return finish

    def update(self, version: int, method: str) -> None:
        match method:
            case "tensors" | "tensors without flush":
                self._update_from_tensors(version, flush=method == "tensors")
            case "tensors while paused in place":
                with self._paused("in_place"):
                    self._update_from_tensors(version, flush=False)
            case "disk" | "disk without flush":
                self._update_from_disk(self.write_weights(version), flush=method == "disk")
            case "disk while retracted":
                with self._paused("retract"):
                    self._update_from_disk(self.versions / f"weights-{version}/llama", flush=True)
            case _:
                raise ValueError(method)

    def load_adapter(self, name: str, version: int, method: str) -> None:
        if name in self._adapters:
            self.server.call("POST", "/unload_lora_adapter", {"lora_name": name})
        self.overwrite_adapter(name, version)
        files = self.directory / name
        if method == "files":
            self.server.call("POST", "/load_lora_adapter", {"lora_name": name, "lora_path": str(files)})
        else:
            body = {
                "lora_name": name,
                "config_dict": json.loads((files / "adapter_config.json").read_text()),
                "serialized_named_tensors": self._serialized(f"adapter-{version}"),
            }
            self.server.call("POST", "/load_lora_adapter_from_tensors", body)
        self._adapters.add(name)

    def reset(self, *, full: bool) -> None:
        """Empty all of the server's caches regardless of `full`, because SGLang has no partial reset."""
        self.server.drop_local_cache()

    def restart(self, version: int) -> None:
        self.server.check_log()
        super().restart(version)
        self._adapters.clear()

    def wait_for_stores(self) -> None:
        """Wait until the gateway's PUT counter stops rising.

        SGLang itself can wait for its stores only in a flush, which would also empty its caches.
        """

        def is_quiet() -> bool:
            puts = self._testbed.counter("puts")
            time.sleep(_QUIET_SECONDS)  # The interval over which the counter must stand still.
            return self._testbed.counter("puts") == puts

        wait_until(is_quiet, "the stores to end", _TIMEOUT)

    @contextmanager
    def _paused(self, mode: str) -> Iterator[None]:
        self.server.call("POST", "/pause_generation", {"mode": mode})
        yield
        self.server.call("POST", "/continue_generation", {})

    def _serialized(self, source: str) -> list[str]:
        return [
            base64.b64encode((self.versions / source / "tensors.pickle").read_bytes()).decode()
        ] * self._ranks

    def _update_from_tensors(self, version: int, *, flush: bool) -> None:
        self.server.call("POST", "/begin_weight_update", {})
        body = {"serialized_named_tensors": self._serialized(f"weights-{version}")}
        self._update("/update_weights_from_tensor", body, flush=flush)
        self.server.call("POST", "/end_weight_update", {})

    def _update_from_disk(self, model: Path, *, flush: bool) -> None:
        self._update("/update_weights_from_disk", {"model_path": str(model)}, flush=flush)

    def _update(self, path: str, body: Mapping[str, object], *, flush: bool) -> None:
        """Update the weights. The update applies even if SGLang refuses the flush during a transfer."""
        status, text = self.server.request("POST", path, {**body, "flush_cache": flush})
        assert status == http.client.OK or "the cache was not flushed" in text, text
