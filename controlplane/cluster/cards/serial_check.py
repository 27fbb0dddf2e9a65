"""Verify card serials with NVMe Identify, in the background.

A verified card keeps its identity until it stops or its NQN or addresses change. Later checks only record
whether it still answers, because the card CLI lists a hung card as running. Failed checks and mismatches are
retried with backoff.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from dataclasses import replace
from typing import Protocol

from controlplane.base.backoff import Backoff, Clock
from controlplane.base.tasks import cancel_and_wait
from controlplane.health.identify import IdentifyError, SubsystemIdentity
from controlplane.model.card_check import IdentifyResult
from controlplane.model.cards import CardRecord
from controlplane.model.nvme import CardPath

MIN_BACKOFF, MAX_BACKOFF = 5.0, 60.0
LIVENESS_SECONDS = 10.0
MAX_CONCURRENT_CHECKS = 4

# NQN and paths. The device name is left out because renaming a device needs no new check.
Key = tuple[str, tuple[CardPath, ...]]


class Identifier(Protocol):
    """Sends NVMe Identify to a subsystem."""

    async def identify(self, path: CardPath, nqn: str) -> SubsystemIdentity:
        """Identify the subsystem `nqn` at `path`. Raises IdentifyError."""


class _CheckState:
    def __init__(self, now: float) -> None:
        self.first_attempt_at = now
        self.results: dict[CardPath, IdentifyResult] = {}
        self.backoff = Backoff(MIN_BACKOFF, MAX_BACKOFF)
        self.next_at = now
        self.task: asyncio.Task[None] | None = None


class SerialChecker:
    """Schedules serial checks and caches their results."""

    def __init__(self, identifier: Identifier, clock: Clock = time.monotonic) -> None:
        self._identifier = identifier
        self._clock = clock
        self._states: dict[Key, _CheckState] = {}
        self._semaphore = asyncio.Semaphore(MAX_CONCURRENT_CHECKS)

    def schedule(self, records: Iterable[CardRecord]) -> None:
        """Start the checks that are due, and drop the state of cards that are unlisted or stopped."""
        running = {_key(record): record.xdp_serial for record in records if record.state == "running"}
        for key in self._states.keys() - running.keys():
            state = self._states.pop(key)
            if state.task is not None:
                state.task.cancel()
        now = self._clock()
        for key, serial in running.items():
            state = self._states.setdefault(key, _CheckState(now))
            if state.task is None and now >= state.next_at:
                state.task = asyncio.create_task(self._check(key, state, serial), name="card-check")

    async def wait_pending(self, seconds: float) -> None:
        """Wait up to `seconds` for running checks. Most cards respond immediately."""
        tasks = [state.task for state in self._states.values() if state.task is not None]
        if tasks:
            await asyncio.wait(tasks, timeout=seconds)

    def results(self, record: CardRecord) -> dict[CardPath, IdentifyResult]:
        """Return the latest result for each path that has been checked."""
        state = self._states.get(_key(record))
        return dict(state.results) if state is not None else {}

    def has_results(self, record: CardRecord) -> bool:
        """Return True once the check of every path has succeeded or failed at least once."""
        return self.results(record).keys() >= set(record.paths)

    def pending_seconds(self, record: CardRecord) -> float:
        """Return the seconds since the card's first check started, or 0 if no check has started."""
        state = self._states.get(_key(record))
        return self._clock() - state.first_attempt_at if state is not None else 0.0

    async def close(self) -> None:
        """Cancel all running checks."""
        tasks = [state.task for state in self._states.values() if state.task is not None]
        self._states.clear()
        await cancel_and_wait(*tasks)

    async def _check(self, key: Key, state: _CheckState, serial: str) -> None:
        nqn, paths = key
        try:
            for path in paths:
                result = await self._identify(path, nqn)
                known = state.results.get(path)
                if known is not None and known.serial == serial:
                    result = replace(known, error=result.error)
                state.results[path] = result
        finally:
            has_answered = any(result.serial == serial for result in state.results.values())
            state.next_at = self._clock() + (LIVENESS_SECONDS if has_answered else state.backoff.next())
            state.task = None

    async def _identify(self, path: CardPath, nqn: str) -> IdentifyResult:
        async with self._semaphore:
            try:
                identity = await self._identifier.identify(path, nqn)
            except IdentifyError as error:
                return IdentifyResult(error=str(error))
        return IdentifyResult(identity.serial, identity.multi_controller, identity.namespaces)


def _key(record: CardRecord) -> Key:
    return record.nqn, record.paths
