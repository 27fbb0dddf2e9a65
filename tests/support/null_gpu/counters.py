"""Reads the counters that the stand-in libraries keep for each process."""

from __future__ import annotations

import struct
from dataclasses import dataclass, fields
from pathlib import Path

DEVICE_BYTES = 81079 << 20


@dataclass(frozen=True)
class Counters:
    """One process's use of the GPUs. `Counters` in native/state.hpp has the same layout.

    Attributes:
        device_mask: Bit N is set if the process has a context on GPU N.
        used_bytes: Device memory, including the contexts and the page tables of pinned host memory.
        registered_bytes: Host memory for KV that is pinned with `cudaHostRegister`.
        captured_graphs: The number of CUDA graphs.
        staged_bytes_to_device: Bytes copied from registered memory, which is how KV is loaded.
        staged_bytes_to_host: Bytes copied to registered memory, which is how KV is stored.
        staged_copies: The number of copies in both directions.
        largest_staged_copy: The bytes of the largest one.
        staging_stream_kernels: Kernels that were launched on a stream after its first such copy.
        broadcast_bytes: Bytes that NCCL's broadcasts of `uint8` tensors have sent or received.
        violations: Calls that broke a rule of CUDA. The process's log names the first few.
    """

    device_mask: int
    used_bytes: int
    registered_bytes: int
    captured_graphs: int
    staged_bytes_to_device: int
    staged_bytes_to_host: int
    staged_copies: int
    largest_staged_copy: int
    staging_stream_kernels: int
    broadcast_bytes: int
    violations: int

    @property
    def free_bytes(self) -> int:
        return DEVICE_BYTES - self.used_bytes


def read_counters(folder: Path) -> list[Counters]:
    """Return the counters of the processes that have a CUDA context, in the order of their GPUs."""
    layout = struct.Struct(f"{len(fields(Counters))}q")
    contents = (path.read_bytes() for path in folder.iterdir())
    # A file is empty for a moment after its process has created it.
    processes = [Counters(*layout.unpack(content)) for content in contents if content]
    with_context = [process for process in processes if process.device_mask]
    return sorted(with_context, key=lambda process: process.device_mask)
