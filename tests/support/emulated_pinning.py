"""Setup functions for emulated engines, with which a small pool grows as a large one does."""

import threading
import time
from collections.abc import Callable, Sequence
from unittest.mock import patch

from akv_client.compat.hooks import wrap
from akv_client.identity.probe import WorkerInfo
from akv_client.vllm.probe_reporter import ProbeReporter

from bench.vllm.emulated.runtime import EmulatedRuntime


def grow_slowly() -> None:
    """Pin a few rows at a time, and so slowly that requests run meanwhile."""
    register = EmulatedRuntime.register_host

    def register_slowly(runtime: EmulatedRuntime, ptr: int, num_bytes: int) -> bool:
        if threading.current_thread() is not threading.main_thread():
            time.sleep(0.01)
        return register(runtime, ptr, num_bytes)

    patch.object(EmulatedRuntime, "register_host", register_slowly).start()
    patch("akv_client.host_memory.growth._STEP_BYTES", 128 << 10).start()


def grow_and_log_surveys() -> None:
    """Also log the pinned bytes that the workers report to `akv verify`."""

    def log(receive: Callable[..., None], reporter: ProbeReporter, workers: Sequence[WorkerInfo]) -> None:
        print("pinned bytes:", *(worker.pinned_bytes for worker in workers), flush=True)
        receive(reporter, workers)

    grow_slowly()
    wrap(ProbeReporter, "receive_survey", log)


def grow_by_slices() -> None:
    """Also let each worker pin only its own slice of a row, as with a large model."""
    grow_slowly()
    patch("vllm.v1.kv_offload.cpu.endpoints.local.MIN_HOST_REGISTER_SAVED_BYTES", 4096).start()
    patch("akv_client.vllm.paths.pinning._PAUSE_RATIO", 0).start()
