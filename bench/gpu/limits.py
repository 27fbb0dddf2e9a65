"""Prints a GPU's description, and the rates of its link and of a folder's drive: python limits.py FOLDER."""

import json
import mmap
import os
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from pathlib import Path

import torch

_COPY_BYTES = 256 << 20
_COPIES = 5
_FILE_BYTES = 1 << 30
_REQUEST_BYTES = 4 << 20
_QUEUE_DEPTH = 8


def _copy_rate(target: torch.Tensor, source: torch.Tensor) -> float:
    seconds = []
    for _ in range(_COPIES):
        torch.cuda.synchronize()
        started = time.perf_counter()
        target.copy_(source, non_blocking=True)
        torch.cuda.synchronize()
        seconds.append(time.perf_counter() - started)
    return _COPY_BYTES / statistics.median(seconds)


def _link_rates() -> dict[str, float]:
    host = torch.ones(_COPY_BYTES, dtype=torch.uint8, pin_memory=True)
    device = torch.empty_like(host, device="cuda")
    return {"to_gpu": _copy_rate(device, host), "from_gpu": _copy_rate(host, device)}


def _drive_rates(path: Path) -> dict[str, float]:
    buffer = mmap.mmap(-1, _REQUEST_BYTES)  # Direct I/O needs aligned memory.
    buffer.write(os.urandom(_REQUEST_BYTES))
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_DIRECT)
    path.unlink()
    os.ftruncate(descriptor, _FILE_BYTES)
    offsets = range(0, _FILE_BYTES, _REQUEST_BYTES)
    with ThreadPoolExecutor(_QUEUE_DEPTH) as pool:
        started = time.perf_counter()
        written_bytes = sum(pool.map(lambda offset: os.pwritev(descriptor, [buffer], offset), offsets))
        os.fdatasync(descriptor)
        written = time.perf_counter()
        read_bytes = sum(pool.map(lambda offset: os.preadv(descriptor, [buffer], offset), offsets))
        read = time.perf_counter()
    os.close(descriptor)
    return {"to_drive": written_bytes / (written - started), "from_drive": read_bytes / (read - written)}


def main(folder: str) -> None:
    free_bytes, _ = torch.cuda.mem_get_info()
    limits = {
        "gpu": torch.cuda.get_device_name(),
        "free_gpu_bytes": free_bytes,
        "releases": {name: version(name) for name in ("vllm", "torch", "triton")},
        "bytes_per_second": _link_rates() | _drive_rates(Path(folder, "limits")),
    }
    print(json.dumps(limits))


if __name__ == "__main__":
    main(*sys.argv[1:])
