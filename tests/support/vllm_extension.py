"""A vLLM worker extension that injects faults into restores, and trims the heap."""

import ctypes
import os
import signal
from collections.abc import Callable
from unittest.mock import patch

from akv_client.vllm.chunks.geometry import Group, Kind, Span
from akv_client.vllm.staging.host_buffers import Buffers, Fence
from akv_client.vllm.staging.jobs import Batch, Job

_divide = Buffers.divide
_copy = Buffers.copy


def _fill(is_affected: Callable[[Group, Span], bool], byte: int) -> None:
    groups: dict[int, Group] = {}

    def divide(buffers: Buffers, job: Job, rank: int, ranks: int) -> dict[Batch, int]:
        groups.update(job.geometry.groups)
        return _divide(buffers, job, rank, ranks)

    async def copy(buffers: Buffers, batch: Batch, buffer: memoryview, after: Fence) -> bool:
        # Only loads are corrupted, because a store's copy from the device overwrites the buffer afterwards.
        for chunk, value in zip(batch.chunks, batch.values(buffer), strict=True):
            if chunk.group in groups and is_affected(groups[chunk.group], chunk):
                value[:] = bytes([byte]) * value.nbytes
        return await _copy(buffers, batch, buffer, after)

    patch.multiple(Buffers, divide=divide, copy=copy).start()


class Extension:
    def corrupt_restores(self, chunk_end: str, byte: str) -> None:
        """Fill the chunks that end at this token with one value, whenever they are read."""
        _fill(lambda _, chunk: chunk.end == int(chunk_end), int(byte))

    def corrupt_states(self) -> None:
        """Clear the recurrent states, whenever they are read."""
        _fill(lambda group, _: group.kind is Kind.STATE, 0)

    def corrupt_chunk(self, kind: str, chunk_end: str) -> None:
        """Clear the chunk that ends at this token in the groups of one `Kind`, whenever it is read."""
        _fill(lambda group, chunk: group.kind is Kind[kind] and chunk.end == int(chunk_end), 0)

    def kill_at_next_copy(self, pid: str) -> None:
        """Kill the gateway when the next load has read its first batch."""

        async def copy(buffers: Buffers, batch: Batch, buffer: memoryview, after: Fence) -> bool:
            patch.stopall()
            os.kill(int(pid), signal.SIGKILL)
            return await _copy(buffers, batch, buffer, after)

        patch.object(Buffers, "copy", copy).start()

    def repair_restores(self) -> None:
        patch.stopall()

    def trim_heap(self) -> None:
        """Return freed memory to the kernel. Otherwise glibc keeps up to 24 MiB of freed memory resident."""
        ctypes.CDLL(None).malloc_trim(0)
