"""Setup functions that make an emulated engine log what a test cannot see. They run in its process."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

from akv_client.vllm.scheduler import AkvScheduler
from vllm.v1.kv_offload.base import get_offload_group_idx


def log_store_jobs() -> None:
    """Log each store job as the positions at which its full-attention and its other chunks end, or 0."""
    track = AkvScheduler._track_store_job

    def log_and_track(scheduler: AkvScheduler, request_id: str, keys: Any, **options: Any) -> int:
        context = scheduler._req_status[request_id].make_req_context()
        ends = {False: 0, True: 0}
        for key in keys:
            is_trailing = scheduler._path.geometry.is_trailing(get_offload_group_idx(key))
            ends[is_trailing] = max(ends[is_trailing], context.get_offload_key_position(key) or 0)
        print(f"store job: {ends[False]} {ends[True]}")
        return int(track(scheduler, request_id, keys, **options))

    patch.object(AkvScheduler, "_track_store_job", log_and_track).start()
