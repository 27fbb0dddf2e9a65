"""The gateway's status file in Prometheus text format."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from akv.v1 import dataplane_pb2
from controlplane.base.disk_errors import write_failure
from controlplane.base.files import write_atomically
from controlplane.base.logging import get_logger
from controlplane.base.tasks import wait_for_event
from controlplane.gateway.dataplane import DataplaneClient, DataplaneError
from controlplane.gateway.metrics import GatewayStatus, render

log = get_logger("status")

ACTIVE_SECONDS = 2.0
# Status calls dominate the CPU use of an idle dataplane, so polling slows down after IDLE_POLLS unchanged
# responses.
IDLE_POLLS = 5
IDLE_SECONDS = 5.0
MIN_INTERVAL_SECONDS = 0.1

StatusBuilder = Callable[[dataplane_pb2.GetStatusResponse | None], GatewayStatus]
StatusListener = Callable[[dataplane_pb2.GetStatusResponse | DataplaneError], None]


class PollInterval:
    """Adaptive interval between status calls to the dataplane."""

    def __init__(self) -> None:
        self._last: tuple[object, ...] | None = None
        self._unchanged_polls = 0

    def after(self, response: dataplane_pb2.GetStatusResponse | None) -> float:
        """Return the seconds until the next call, given the last response (None if the call failed)."""
        content = None if response is None else _content(response)
        self._unchanged_polls = (
            self._unchanged_polls + 1 if content is not None and content == self._last else 0
        )
        self._last = content
        return IDLE_SECONDS if self._unchanged_polls >= IDLE_POLLS else ACTIVE_SECONDS


def _content(response: dataplane_pb2.GetStatusResponse) -> tuple[object, ...]:
    """Return the fields that indicate activity. Excludes `busy_ns`, which each status call increases."""
    counters = {name: value for name, value in response.counters.items() if name != "busy_ns"}
    return counters, list(response.cards), response.plan_sequence


class StatusWriter:
    """Polls the dataplane and rewrites the status file, periodically and after changes.

    Args:
        path: The status file.
        dataplane: Client to poll.
        build_status: Builds the status from the dataplane's response, or from None if the call failed.
        on_status: Receives each response or error before `build_status` runs.

    Attributes:
        text: The latest status as Prometheus text.
    """

    def __init__(
        self, path: Path, dataplane: DataplaneClient, build_status: StatusBuilder, on_status: StatusListener
    ) -> None:
        self._path = path
        self._dataplane = dataplane
        self._build_status = build_status
        self._on_status = on_status
        self._interval = PollInterval()
        self._changed = asyncio.Event()
        self._write_error: str | None = None
        self.text = ""

    def touch(self) -> None:
        """Request an early rewrite."""
        self._changed.set()

    async def run(self) -> None:
        """Update the file until cancelled. Write errors are logged once and retried."""
        while True:
            self._changed.clear()
            response = await self._fetch_status()
            await self._write(response)
            await asyncio.sleep(MIN_INTERVAL_SECONDS)
            if await wait_for_event(self._changed, self._interval.after(response)):
                self._interval = PollInterval()

    async def _write(self, response: dataplane_pb2.GetStatusResponse | None) -> None:
        self.text = render(self._build_status(response))
        try:
            await asyncio.to_thread(write_atomically, self._path, self.text, 0o644, durable=False)
        except OSError as error:
            self._report(write_failure(self._path, error))
        else:
            self._report(None)

    async def _fetch_status(self) -> dataplane_pb2.GetStatusResponse | None:
        try:
            response = await self._dataplane.get_status()
        except DataplaneError as error:
            self._on_status(error)
            return None
        self._on_status(response)
        return response

    def _report(self, error: str | None) -> None:
        if error == self._write_error:
            return
        self._write_error = error
        if error is None:
            log.info("Status file writes recovered", path=str(self._path))
        else:
            log.error("Status file can't be written", error=error)
