"""Real vLLM servers with tiny models on a local cluster, checked against a server without any cache."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from bench.vllm.server import Completion, VllmServer, connector_config
from controlplane.local import LocalCard, LocalCluster
from tests.support.engine_testbed import TIMEOUTS, EngineTestbed, assert_same_output

BLOCK = 32
# K and V x 2 layers x 2 heads x 32 dimensions x float32.
BLOCK_BYTES = BLOCK * 2 * 2 * 2 * 32 * 4


class VllmTestbed(EngineTestbed):
    def __init__(self, cluster: LocalCluster, directory: Path) -> None:
        super().__init__(cluster, directory)
        self.reference = self.server("reference", no_enable_prefix_caching=True)

    def server(self, name: str, model: str = "llama", gateway: int = 0, **flags: Any) -> VllmServer:
        """Return a server that has not been started. Its KV cache holds 1,280 tokens."""
        environment = {
            "AKV_GATEWAY_SOCKET": self.cluster.gateways[gateway].socket,
            "OMP_NUM_THREADS": 1,
            "PYTHONHASHSEED": gateway,  # Keys must not depend on it.
        }
        defaults = {
            "skip_tokenizer_init": True,
            "return_tokens_as_token_ids": True,
            "max_model_len": 1024,
            "block_size": BLOCK,
            "num_gpu_blocks_override": 41,
        }
        return VllmServer(name, self.directory / model, self.directory, environment, **defaults | flags)

    def connector_server(
        self, name: str, options: dict[str, object] | None = None, **flags: Any
    ) -> VllmServer:
        """Return a server with `AkvConnector`. A batch of its transfers holds only three blocks."""
        config = connector_config(staging_bytes=24 * BLOCK_BYTES, **TIMEOUTS, **(options or {}))
        return self.server(name, kv_transfer_config=config, **flags)

    def verify(self, server: VllmServer, prompt: list[int], max_tokens: int = 8, **fields: Any) -> Completion:
        """Run a completion and assert that its output equals that of the server without a cache."""
        completion = server.complete(prompt, max_tokens, **fields)
        assert len(completion.token_ids) == max_tokens
        assert_same_output(completion, self.reference.complete(prompt, max_tokens))
        return completion

    def stored_prompt(self, server: VllmServer, blocks: int = 10) -> list[int]:
        """Return a new prompt whose `blocks` full blocks are on the cards but not in the server's memory."""
        prompt = self.tokens(blocks * BLOCK + 5)
        assert self.verify(server, prompt).cached_tokens == 0
        self.evict(server)
        return prompt

    def evict(self, server: VllmServer) -> None:
        """Wait for the server's stores, then empty its prefix cache and its host pool, if it has one."""
        server.drop_local_cache(reset_connector="OffloadingConnector" in str(server.command))
        self.cluster.wait_until(lambda: not self.counter("prefix_copies_pending"), "copies between cards")

    @contextmanager
    def during_load(self, server: VllmServer, prompt: list[int]) -> Iterator[LocalCard]:
        """Run the body while a card delays the prompt's load, then require the request to succeed."""
        with self.card_fault("retrieve delay ms=3000"), ThreadPoolExecutor() as pool:
            request = pool.submit(self.verify, server, prompt)
            yield self.wait_for_fault()
            request.result()

    def wait_until_caching(self, server: VllmServer) -> None:
        """Restart failed cards and gateways, and wait until the server stores and loads blocks again."""
        self.recover()

        def loads_blocks() -> bool:
            prompt, hits = self.stored_prompt(server, blocks=2), self.counter("hits")
            self.verify(server, prompt)
            return self.counter("hits") >= hits + 2

        self.cluster.wait_until(loads_blocks, "the engine to use the cache")
