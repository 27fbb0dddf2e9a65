"""A vLLM worker extension that damages KV after the gateway has verified it."""

from unittest.mock import patch

from akv_client.staging.buffers import Buffers, Fence
from akv_client.staging.jobs import Batch

_copy = Buffers.copy


class Corruption:
    def corrupt_restores(self, chunk_end: str, byte: str) -> None:
        """Fill the chunks that end at this token with one value, whenever they are read."""

        async def copy(buffers: Buffers, batch: Batch, buffer: memoryview, after: Fence) -> bool:
            # A store overwrites the buffer afterwards.
            for chunk, value in zip(batch.chunks, batch.values(buffer), strict=True):
                if chunk.end == int(chunk_end):
                    value[:] = bytes([int(byte)]) * value.nbytes
            return await _copy(buffers, batch, buffer, after)

        patch.object(Buffers, "copy", copy).start()

    def repair_restores(self) -> None:
        patch.stopall()
