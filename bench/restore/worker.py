"""The load and store pipelines of a vLLM worker, with the default staging memory and without a GPU."""

from __future__ import annotations

import os
from collections.abc import Sequence
from concurrent.futures import Future

from akv_client.connector_options import DEFAULT_CHUNK_TOKENS, VLLM_STAGING_BYTES
from akv_client.transfer.block_store import BlockStore
from akv_client.vllm.chunks.geometry import Geometry, Group, Slice, Span
from akv_client.vllm.chunks.lookup import look_up
from akv_client.vllm.staging.host_buffers import Buffers, plan_buffers
from akv_client.vllm.staging.jobs import Extent, Job, LoadJob
from akv_client.vllm.staging.load_pipeline import LoadPipeline
from akv_client.vllm.staging.store_pipeline import StorePipeline

from bench.results import require

VALUE_BYTES = 10 << 20  # One rank's share of a chunk of Llama-70B, on eight GPUs.
_SLICE = Slice(group=0)
_GEOMETRY = Geometry({0: Group(DEFAULT_CHUNK_TOKENS)}, DEFAULT_CHUNK_TOKENS, {0: [_SLICE]})


def split(memory: memoryview, size: int) -> list[memoryview]:
    """Return as many consecutive blocks of `size` bytes as fit."""
    return [memory[start : start + size] for start in range(0, len(memory) - size + 1, size)]


class Worker:
    """Stores and restores prompts of `values` chunks.

    Attributes:
        memory: All staging buffers. Other code may use the memory between two transfers.
    """

    def __init__(self, store: BlockStore, values: int) -> None:
        self._store = store
        self._values = values
        self._tokens = values * DEFAULT_CHUNK_TOKENS
        self._extents = [Extent(Span(0, 0, self._tokens), list(range(values)))]
        self._hashes: list[bytes] = []
        plan = plan_buffers(VLLM_STAGING_BYTES, VALUE_BYTES)
        self.memory = store.client.allocate(plan.number * plan.size).view
        buffers = split(self.memory, plan.size)
        noise = os.urandom(plan.size)
        for buffer in buffers:
            buffer[:] = noise
        block_bytes = {_SLICE: VALUE_BYTES}
        self._loads = LoadPipeline(Buffers(store, buffers[::2], _NoDevice(is_load=True), block_bytes))
        self._stores = StorePipeline(Buffers(store, buffers[1::2], _NoDevice(is_load=False), block_bytes))

    def store(self) -> None:
        """Store a new prompt."""
        self._hashes = [os.urandom(32) for _ in range(self._values)]
        job = Job(0, "", _GEOMETRY, self._hashes, self._extents)
        require(self._stores.start(job, _done(), [_SLICE]).result.result(), "a store failed")

    def restore(self) -> None:
        """Look up and load the prompt that was stored last."""
        card = self._store.run(look_up(self._store, _GEOMETRY, self._hashes, self._tokens)).card
        job = LoadJob(0, "", _GEOMETRY, self._hashes, self._extents, card, self._tokens)
        require(self._loads.start(job, _done()).result.result(), "a load failed")


def _done() -> Future[None]:
    future: Future[None] = Future()
    future.set_result(None)
    return future


class _NoDevice:
    """A stand-in for the GPU copier, which only writes or checks each block's number."""

    def __init__(self, *, is_load: bool) -> None:
        self._is_load = is_load

    def copy(self, kv_slice: Slice, blocks: Sequence[int], host: list[memoryview]) -> Future[None]:
        values = [value for piece in host for value in split(piece, VALUE_BYTES)]
        for block, value in zip(blocks, values, strict=True):
            require(not self._is_load or value[0] == block, "a block was wrong")
            value[0] = block
        return _done()
