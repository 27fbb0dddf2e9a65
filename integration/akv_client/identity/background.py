"""Runs slow work in a background thread of the engine's process."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

_Result = TypeVar("_Result")


def run_in_background(work: Callable[[], _Result]) -> Future[_Result]:
    """Run `work` on a new daemon thread, which unlike an executor's thread does not delay process exit."""
    future: Future[_Result] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:  # noqa: BLE001 - the future raises it
            future.set_exception(error)

    threading.Thread(target=run, name="akv-background", daemon=True).start()
    return future
