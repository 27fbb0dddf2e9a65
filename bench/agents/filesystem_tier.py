"""vLLM's filesystem tier, with simulated threads and files. vLLM's manager of the tiers is the real one."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, ClassVar
from uuid import uuid4

from typing_extensions import override
from vllm.distributed.device_communicators.shm_broadcast import SHM_PATH
from vllm.v1.kv_offload.base import LookupResult, Medium, OffloadKey, ReqContext
from vllm.v1.kv_offload.tiering.base import JobResult, SecondaryTierManager, TransferJob

from bench.agents.client import LOOKUP_SECONDS
from bench.agents.clock import Clock
from bench.agents.volume import Volume

_THREADS_PER_QUEUE = 16  # The default of vLLM's `n_read_threads` and `n_write_threads`.


@contextmanager
def filesystem_connector(clock: Clock, volume: Volume, pool_bytes: int) -> Iterator[dict[str, object]]:
    """Yield the `--kv-transfer-config` of one engine, which must start within the context."""
    engine_id = uuid4().hex
    FilesystemTier.starting = (clock, volume)
    try:
        yield {
            "kv_connector": "OffloadingConnector",
            "kv_role": "kv_both",
            "engine_id": engine_id,
            "kv_connector_extra_config": {
                "cpu_bytes_to_use": pool_bytes,
                "spec_name": "TieringOffloadingSpec",
                "secondary_tiers": [{"type": FilesystemTier.__name__, "module_path": __name__}],
            },
        }
    finally:
        # vLLM deletes the files of its pool only at shutdown, and a simulation's process is killed.
        for path in Path(SHM_PATH).glob(f"vllm_offload_{engine_id}*"):
            path.unlink()


class FilesystemTier(SecondaryTierManager):
    """A stand-in for vLLM's `FileSystemTierManager`, which runs each load or store on a single thread.

    Attributes:
        starting: The clock and the volume of the engine that is starting. vLLM's configuration, from which
            vLLM creates the tier, can hold only plain data.
    """

    medium = Medium.STORAGE
    starting: ClassVar[tuple[Clock, Volume]]

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        self._clock, self._volume = self.starting
        self._lookups_end_at: dict[str, float] = {}
        self._loads: deque[TransferJob] = deque()
        self._stores: deque[TransferJob] = deque()
        # A thread is represented by the queue that it serves first.
        self._idle_threads = deque([self._loads, self._stores] * _THREADS_PER_QUEUE)
        self._finished: list[JobResult] = []

    @override
    def lookup(self, key: OffloadKey, req_context: ReqContext) -> LookupResult:
        ends_at = self._lookups_end_at.setdefault(req_context.req_id, self._clock.now + LOOKUP_SECONDS)
        if self._clock.now < ends_at:
            return LookupResult.RETRY
        return LookupResult.HIT if key in self._volume.files else LookupResult.MISS

    @override
    def submit_load(self, job_metadata: TransferJob) -> None:
        self._loads.append(job_metadata)
        self._clock.call_later(0, self._start_jobs)

    @override
    def submit_store(self, job_metadata: TransferJob) -> None:
        self._stores.append(job_metadata)
        self._clock.call_later(0, self._start_jobs)

    @override
    def get_finished_jobs(self) -> list[JobResult]:
        finished = self._finished
        self._finished = []
        return finished

    @override
    def on_request_finished(self, req_context: ReqContext) -> None:
        self._lookups_end_at.pop(req_context.req_id, None)

    @override
    def drain_jobs(self) -> None:
        raise NotImplementedError("a simulation never resets an engine's caches")

    def _start_jobs(self) -> None:
        while self._idle_threads and (self._loads or self._stores):
            thread = self._idle_threads.popleft()
            queue = thread or self._loads or self._stores
            self._start(queue.popleft(), thread)

    def _start(self, job: TransferJob, thread: deque[TransferJob]) -> None:
        if not job.is_promotion:
            keys = [key for key in job.keys if key not in self._volume.files]
            self._volume.write(len(keys) * self.block_size_bytes, partial(self._finish, job, keys, thread))
            return
        has_room_in_pool = job.materialize()
        blocks = len(job.keys) if has_room_in_pool else 0
        self._volume.read(blocks * self.block_size_bytes, partial(self._finish, job, [], thread))

    def _finish(self, job: TransferJob, written: list[OffloadKey], thread: deque[TransferJob]) -> None:
        self._volume.files.update(written)
        self._finished.append(JobResult(job.job_id, success=True))
        self._idle_threads.append(thread)
        self._start_jobs()
