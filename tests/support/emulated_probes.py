"""Setup functions that observe or adjust an emulated engine's connector. They run in its process."""

from __future__ import annotations

from collections.abc import Callable
from unittest.mock import patch

from akv_client.compat.hooks import wrap
from akv_client.staging.jobs import Job
from akv_client.vllm.stores import Stores


def log_checkpoints() -> None:
    """Log the position of each checkpoint that the workers are told to store."""

    def take_and_log(take: Callable[[Stores], list[Job]], stores: Stores) -> list[Job]:
        jobs = take(stores)
        for job in jobs:
            span = job.extents[-1].span
            if job.geometry.groups[span.group].is_trailing:
                print(f"checkpoint at {span.end}")
        return jobs

    wrap(Stores, "take_jobs", take_and_log)


def let_slow_machines_keep_up() -> None:
    """Count a card as keeping up even if the machine that runs the test stalls."""
    patch("akv_client.vllm.stores._MAX_BLOCKING_SECONDS", 10).start()
