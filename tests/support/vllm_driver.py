"""Examines vLLM configurations without starting a server. Runs in the engine's environment."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from xmlrpc.server import SimpleXMLRPCServer

import torch
from akv_client.connector.keys import AdapterFingerprints, fingerprint
from akv_client.vllm import AkvConnector
from akv_client.vllm.identity import describe_model, request_root
from akv_client.vllm.pool import host_memory
from akv_client.vllm.weights import checksum_weights
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole
from vllm.engine.arg_utils import EngineArgs
from vllm.model_executor.model_loader.reload import record_metadata_for_reloading
from vllm.v1.kv_cache_interface import KVCacheConfig


class Driver:
    def _config(self, model: str, flags: dict[str, Any]) -> Any:
        return EngineArgs(model=model, skip_tokenizer_init=True, **flags).create_engine_config()

    def fingerprint(self, model: str, flags: dict[str, Any]) -> str:
        return fingerprint(describe_model(self._config(model, flags), None)).hex()

    def refusal(self, model: str, flags: dict[str, Any]) -> str | None:
        """Return the connector's error for these flags, if any."""
        try:
            AkvConnector(
                self._config(model, flags), KVConnectorRole.SCHEDULER, KVCacheConfig(1, [], [])
            ).shutdown()
        except ValueError as error:
            return str(error)
        return None

    def caches_media(self, model: str, flags: dict[str, Any], processor_cache_gb: int) -> bool:
        config = self._config(model, flags)
        config.model_config.multimodal_config = SimpleNamespace(mm_processor_cache_gb=processor_cache_gb)
        request = SimpleNamespace(resumable=False, mm_features=["image"], lora_request=None)
        return request_root(config, b"root", request, AdapterFingerprints()) is not None

    def host_memory_mib(self, cgroup_root: str) -> list[int]:
        return [size >> 20 for size in host_memory(Path(cgroup_root))]

    def checksums(self) -> list[str]:
        """Return a layer's checksum twice each: as loaded, with two rows swapped, and with hidden weights."""
        layer = torch.nn.Linear(1500, 1501, dtype=torch.bfloat16)
        record_metadata_for_reloading(layer)
        checksums = [checksum_weights(), checksum_weights()]
        layer.weight.data[[-1, -2]] = layer.weight.data[[-2, -1]]
        checksums += [checksum_weights(), checksum_weights()]
        layer.weight = torch.nn.Parameter(torch.empty(0))
        return [checksum.hex() for checksum in (*checksums, checksum_weights(), checksum_weights())]


if __name__ == "__main__":
    with SimpleXMLRPCServer(("127.0.0.1", int(sys.argv[1])), allow_none=True, logRequests=False) as server:
        server.register_instance(Driver())
        server.serve_forever()
