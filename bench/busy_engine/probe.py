"""Times the connector's jobs inside vLLM's worker: `--worker-extension-cls=probe.Probe`."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from akv_client.vllm.worker import AkvWorker

_ended_jobs: list[dict[str, Any]] = []
# The CPU seconds of each call that has started a job. These calls run on the model's thread.
_start_seconds: list[float] = []


class Probe:
    """The methods that the benchmark calls through vLLM's `/collective_rpc`."""

    def akv_ended_jobs(self) -> list[dict[str, Any]]:
        return _ended_jobs.copy()

    def akv_cpu_seconds(self) -> dict[str, float]:
        """Return the connector's CPU time by thread. Of the model's thread, only the starts of jobs count."""
        seconds = {"model": sum(_start_seconds)}
        for thread in threading.enumerate():
            if thread.name.startswith("akv") and thread.ident:
                clock = time.pthread_getcpuclockid(thread.ident)
                seconds[f"{thread.name} {thread.native_id}"] = time.clock_gettime(clock)
        return seconds


def _timed(start: Callable[..., Any], kind: str) -> Callable[..., Any]:
    def timed_start(job: Any, *arguments: Any, **options: Any) -> Any:
        tokens = sum(span.end - span.start for span, _ in job.extents)
        started = time.perf_counter()
        cpu_before = time.thread_time()
        state = start(job, *arguments, **options)
        _start_seconds.append(time.thread_time() - cpu_before)

        def record(result: Future[bool]) -> None:
            times = {"started": started, "ended": time.perf_counter()}
            _ended_jobs.append({"kind": kind, "tokens": tokens, "succeeded": result.result(), **times})

        state.result.add_done_callback(record)
        return state

    return timed_start


def _install() -> None:
    real_init = AkvWorker.__init__

    def init(worker: Any, *arguments: Any, **options: Any) -> None:
        real_init(worker, *arguments, **options)
        worker._store_pipeline.start = _timed(worker._store_pipeline.start, "store")
        worker._load_pipeline.start = _timed(worker._load_pipeline.start, "load")

    AkvWorker.__init__ = init  # type: ignore[assignment, method-assign]


# vLLM imports a worker's extension before it creates the connector.
_install()
