"""HTTP readiness probes, liveness probes and drain requests for an engine."""

from __future__ import annotations

import asyncio
import random
import time
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus

import aiohttp

from controlplane.base.addresses import bracketed
from controlplane.base.logging import get_logger
from controlplane.fleet.agent.shards.spec import ShardSpec

REQUEST_SECONDS = 3.0
READY_POLL = 0.5

_NO_LIMIT = aiohttp.ClientTimeout()  # `_request` applies its own deadline

log = get_logger("shards")


@dataclass(frozen=True, slots=True)
class ProbeConfig:
    """Liveness probe settings. `interval` and `deadline` are in seconds.

    An engine is stopped after `misses` consecutive failures. A value of 0 disables the probe.

    The defaults tolerate a long prefill or kernel compilation. A hung engine is stopped after 3.5 to 4
    minutes, and an engine that returns errors is stopped after 30 to 60 seconds.
    """

    interval: float = 10.0
    deadline: float = 30.0
    misses: int = 6


class LivenessProbe:
    """Counts consecutive failures of an engine's liveness probe. Times are monotonic seconds.

    The limit is a number of failed probes, not a duration, so a suspension of the agent itself adds at most
    one failure to the count.
    """

    def __init__(self, probe_config: ProbeConfig, now: float) -> None:
        self._probe_config = probe_config
        self._last_success = now
        self.missed = 0

    def next_delay(self, uniform: float) -> float:
        """Return the interval, reduced by up to half by the jitter value `uniform` in [0, 1)."""
        return self._probe_config.interval * (1.0 - uniform / 2.0)

    def record(self, error: str | None, now: float) -> str | None:
        """Record a probe's result. `error` is None for a success.

        Returns:
            The reason to stop the engine once `misses` consecutive probes have failed, otherwise None.
        """
        if not error:
            self._last_success, self.missed = now, 0
            return None
        self.missed += 1
        if self.missed < self._probe_config.misses:
            return None
        return (
            f"unresponsive: {self.missed} health probes failed in a row, the last success was "
            f"{now - self._last_success:.0f} s ago; last error: {error}"
        )


async def wait_ready(spec: ShardSpec) -> None:
    """Poll the health path until it returns 200. The leader enforces the start deadline."""
    while True:
        with suppress(aiohttp.ClientError, OSError, TimeoutError):
            if await _request("GET", spec, spec.health_path) == HTTPStatus.OK:
                return
        await asyncio.sleep(READY_POLL)


async def wait_unresponsive(spec: ShardSpec, probe_config: ProbeConfig) -> str:
    """Send liveness probes until the engine reaches the failure limit, and return the reason."""
    probe = LivenessProbe(probe_config, time.monotonic())
    while True:
        await asyncio.sleep(probe.next_delay(random.random()))
        error = await _probe(spec, probe_config.deadline)
        previous_misses = probe.missed
        if reason := probe.record(error, time.monotonic()):
            return reason
        if error and not previous_misses:
            log.warning("Shard liveness probe failed", shard=spec.shard_id, reason=error)
        elif previous_misses and not error:
            log.info("Shard liveness probe recovered", shard=spec.shard_id, missed=previous_misses)


async def _probe(spec: ShardSpec, seconds: float) -> str | None:
    """Send one liveness probe. Return None for status 200, otherwise a description of the error."""
    try:
        status = await _request("GET", spec, spec.health_path, seconds)
    except TimeoutError:
        return f"no response within {seconds:g} s"
    except (aiohttp.ClientError, OSError) as error:
        return f"{type(error).__name__}: {error}"
    return None if status == HTTPStatus.OK else f"HTTP status {status}"


async def drain_by_http(spec: ShardSpec, interval: float) -> None:
    """POST to the drain path every `interval` seconds until it returns 200. The caller sets the deadline."""
    logged = None
    while True:
        try:
            status = await _request("POST", spec, spec.drain_path)
            if status == HTTPStatus.OK:
                return
            failure = None if status == HTTPStatus.ACCEPTED else f"HTTP status {status}"
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            failure = f"{type(error).__name__}: {error}"
        if failure and failure != logged:
            logged = failure
            log.warning("Shard drain request failed", shard=spec.shard_id, error=failure)
        await asyncio.sleep(interval)


async def _request(method: str, spec: ShardSpec, path: str, seconds: float = REQUEST_SECONDS) -> int:
    url = f"http://{bracketed(spec.address)}:{spec.port}{path}"
    async with (
        asyncio.timeout(seconds),
        aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar(), timeout=_NO_LIMIT) as session,
        session.request(method, url, allow_redirects=False) as response,
    ):
        return response.status
