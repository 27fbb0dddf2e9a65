"""Counts the threads that PyTorch starts for each kind of akv's threads. Runs in the engine's environment.

With the argument `function`, the engine calls `torch.set_num_threads`. Otherwise `OMP_NUM_THREADS` applies.
"""

from __future__ import annotations

import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import torch
from akv_client.identity.background import run_in_background
from akv_client.identity.checksum import checksum_tensors
from akv_client.vllm.chunks.geometry import Slice
from akv_client.vllm.media import MediaIdentifier
from akv_client.vllm.staging.copier import Copier, Pages, view_pages

from tests.support.vllm_driver import make_request

_BYTES = 4 << 20  # PyTorch divides only large operations among threads.
_TIMEOUT = 60


def _native_threads() -> set[int]:
    """Return the ids of the threads that Python did not start."""
    return set(map(int, os.listdir("/proc/self/task"))) - {each.native_id for each in threading.enumerate()}


def _checksum_and_list_threads(tensor: torch.Tensor) -> set[int]:
    checksum_tensors([tensor])
    return _native_threads()  # A team ends with the thread that started it.


def check(team_size: int) -> None:
    cache = torch.ones(_BYTES, dtype=torch.uint8)
    known = _native_threads()

    views = {Slice(0): view_pages([Pages(cache, 0, _BYTES, _BYTES)], 1)}
    for to_device in (False, True):
        copier = Copier(views, cache.device, _BYTES, depth=1, to_device=to_device)
        with ThreadPoolExecutor(1) as loop:
            loop.submit(copier.copy, Slice(0), [0], [memoryview(bytearray(_BYTES))]).result(_TIMEOUT).result()
            assert _native_threads() <= known, "a thread that copies has a team"

    threads = run_in_background(lambda: _checksum_and_list_threads(cache)).result(_TIMEOUT)
    assert threads <= known, "a background thread has a team"

    request = make_request(image="uuid:a", pixels=1)
    request.mm_features[0].data["pixels"].data = cache[::2]  # The hash needs a contiguous copy.
    config = Mock(ec_transfer_config=None)
    config.model_config.get_multimodal_config().mm_hasher_algorithm = "sha256"
    media = MediaIdentifier(config)
    media.identify(request).result(_TIMEOUT)
    assert _native_threads() <= known, "the thread that hashes media has a team"

    assert torch.get_num_threads() == team_size
    with ThreadPoolExecutor(1) as later_thread:
        threads = later_thread.submit(_checksum_and_list_threads, cache).result(_TIMEOUT)
    assert len(threads - known) == team_size - 1, "a later thread of the engine lacks its team"


if __name__ == "__main__":
    if sys.argv[1] == "function":
        torch.set_num_threads(4)
    check(torch.get_num_threads())
