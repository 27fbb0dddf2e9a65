"""A vLLM worker extension that damages KV after the gateway has verified it.

It needs an engine with one worker, which shares the scheduler's process.
"""

from collections.abc import Sequence
from unittest.mock import patch

from akv_client.chunks.geometry import ChunkList
from akv_client.transfer.block_store import BlockStore
from akv_client.transfer.card_queue import Transfer

_load = ChunkList.load


class Corruption:
    def corrupt_restores(self, chunk_end: str, byte: str) -> None:
        """Fill the chunks that end at this token with one value, whenever they are read."""

        async def load(
            chunks: ChunkList,
            store: BlockStore,
            slices: Sequence[int],
            buffers: Sequence[memoryview],
            transfer: Transfer,
        ) -> int:
            count = await _load(chunks, store, slices, buffers, transfer)
            for chunk, buffer in zip(chunks.chunks, buffers, strict=True):
                if chunk.end == int(chunk_end):
                    buffer[:] = bytes([int(byte)]) * buffer.nbytes
            return count

        patch.object(ChunkList, "load", load).start()

    def repair_restores(self) -> None:
        patch.stopall()
