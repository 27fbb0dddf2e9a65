"""A real vLLM server as a replica of `weight_history`."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import closing
from itertools import chain, count
from pathlib import Path
from typing import Any

from bench.vllm.server import Completion, VllmServer
from tests.support.vllm_testbed import reset_device
from tests.support.weight_history import Prompt
from tests.support.weight_replicas import LONG_REPLY_TOKENS, REPLY_TOKENS, ServerReplica

FLAGS: dict[str, Any] = {
    "environment": {"VLLM_ALLOW_RUNTIME_LORA_UPDATING": 1},
    "weight_transfer_config": {"backend": "file"},
    "worker_extension_cls": "tests.support.vllm_trainer.Trainer",
}
# The server keeps two adapters in memory, and reads any other from its files again.
LORA_FLAGS: dict[str, Any] = {"enable_lora": True, "max_loras": 2, "max_cpu_loras": 2}

_SCORED_EVERY = 5


class VllmReplica(ServerReplica[VllmServer]):
    update_methods: Sequence[str] = ("reload", "extension", "pause", "keep", "sleep", "transfer")

    def __init__(self, versions: Path, directory: Path, make_server: Callable[[Path], VllmServer]) -> None:
        super().__init__(versions, directory, make_server)
        self.adapter_methods = ("in place", "unload") if "--enable-lora" in self.server.command else ()
        self._adapters: set[str] = set()
        # Count from 1, so that no scored request (with `prompt_logprobs`) fills the cache before the first
        # request.
        self._requests = count(1)

    def complete(self, prompt: Prompt, adapter: str | None) -> Completion:
        # Sometimes request `prompt_logprobs` first, because vLLM lets no connector delay such a request.
        if next(self._requests) % _SCORED_EVERY == 0:
            self.server.complete(prompt, model=adapter, prompt_logprobs=0)
        return self.server.complete(prompt, REPLY_TOKENS, model=adapter)

    def begin(self, prompt: Prompt, adapter: str | None) -> Callable[[], list[int]]:
        connection = self.server.send(prompt, LONG_REPLY_TOKENS, model=adapter)
        lines = (line for line in connection.getresponse() if line.startswith(b"data: {"))
        first = next(lines)

        def finish() -> list[int]:
            with closing(connection):
                events = [json.loads(line.removeprefix(b"data: ")) for line in chain([first], lines)]
            assert not any("error" in event for event in events), events
            return [token for event in events for choice in event["choices"] for token in choice["token_ids"]]

        return finish

    def update(self, version: int, method: str) -> None:
        model = self.versions / f"weights-{version}/llama"
        file = model / "model.safetensors"
        match method:
            case "reload":
                self._call_workers("reload_weights", weights_path=self.write_weights(version))
            case "extension":
                self._call_workers("push_weights", file=file)
            case "pause":
                self.server.post("/pause")
                self._call_workers("reload_weights", weights_path=model)
                self.server.post("/resume")
            case "keep":
                self.server.post("/pause?mode=keep&clear_cache=false")
                self._call_workers("reload_weights", weights_path=model)
                self.server.post("/resume")
            case "sleep":
                self.server.post("/sleep?level=2")
                self.server.post("/wake_up?tags=weights")
                self._call_workers("reload_weights", weights_path=model)
                self.server.post("/wake_up?tags=kv_cache")
            case "transfer":
                self.server.post("/init_weight_transfer_engine", {"init_info": {}})
                self.server.post("/pause?mode=keep&clear_cache=false")
                self.server.post("/start_weight_update")
                self.server.post("/update_weights", {"update_info": {"file": str(file)}})
                self.server.post("/finish_weight_update")
                self.server.post("/resume")
            case _:
                raise ValueError(method)

    def load_adapter(self, name: str, version: int, method: str) -> None:
        if method == "unload" and name in self._adapters:
            self.server.post("/v1/unload_lora_adapter", {"lora_name": name})
        self.overwrite_adapter(name, version)
        body = {"lora_name": name, "lora_path": str(self.directory / name)}
        self.server.post("/v1/load_lora_adapter", body | {"load_inplace": method == "in place"})
        self._adapters.add(name)

    def reset(self, *, full: bool) -> None:
        if full:
            self.server.drop_local_cache()
        else:
            reset_device(self.server)

    def restart(self, version: int) -> None:
        super().restart(version)
        self._adapters.clear()

    def wait_for_stores(self) -> None:
        self.server.wait_idle()

    def _call_workers(self, method: str, **paths: Path) -> None:
        arguments = {name: str(path) for name, path in paths.items()}
        self.server.post("/collective_rpc", {"method": method, "kwargs": arguments})
