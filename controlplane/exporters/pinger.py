"""ICMP probing and sliding-window packet loss for the ping exporter."""

from __future__ import annotations

import asyncio
import random
import time
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from icmplib import (
    AsyncSocket,
    ICMPLibError,
    ICMPRequest,
    ICMPSocketError,
    ICMPv4Socket,
    ICMPv6Socket,
    SocketAddressError,
    SocketPermissionError,
)

from controlplane.base.backoff import Clock
from controlplane.base.files import NotReadableError, read_bounded
from controlplane.base.logging import get_logger
from controlplane.base.resolver import ResolveError, resolve
from controlplane.base.tasks import wait_for_event
from controlplane.exporters.ping_targets import (
    MAX_BYTES,
    PingTarget,
    PingTargets,
    PingTargetsError,
    parse_targets,
)

NO_SOCKET = (
    "this process may open neither raw nor datagram ICMP sockets: give it the capability CAP_NET_RAW "
    "(systemd: AmbientCapabilities=CAP_NET_RAW, containers: --cap-add NET_RAW), or put its group into "
    "net.ipv4.ping_group_range"
)

log = get_logger("ping-exporter")


class ProbeError(Exception):
    """A local failure to send, which must not count as packet loss."""


# (address, timeout in seconds) -> round-trip time in seconds, or None if lost. May raise ProbeError.
Probe = Callable[[str, float], Awaitable[float | None]]


class IcmpProbe:
    """Sends echo requests on a raw socket, falling back to an unprivileged datagram socket.

    Args:
        source: Source address. If empty, the kernel chooses one.
    """

    def __init__(self, source: str = "") -> None:
        self._source = source
        self._privileged = True
        self._id = random.randrange(0xFFFF)

    async def __call__(self, address: str, seconds: float) -> float | None:
        try:
            return await self._ping(address, seconds)
        except SocketPermissionError:
            self._privileged = not self._privileged
        try:
            return await self._ping(address, seconds)
        except SocketPermissionError:
            raise ProbeError(NO_SOCKET) from None

    async def _ping(self, address: str, seconds: float) -> float | None:
        with self._open(address) as socket:
            request = ICMPRequest(destination=address, id=self._next_id(), sequence=0)
            try:
                # A connected socket receives replies from this destination only.
                socket.sock.connect((address, 0))
                socket.send(request)
                reply = await socket.receive(request, seconds)
                reply.raise_for_status()
            except (ICMPLibError, OSError):
                return None
            return float(reply.time - request.time)

    def _open(self, address: str) -> AsyncSocket:
        is_ipv6 = ":" in address
        socket_class = ICMPv6Socket if is_ipv6 else ICMPv4Socket
        source = self._source if self._source and (":" in self._source) == is_ipv6 else None
        try:
            return AsyncSocket(socket_class(source, self._privileged))
        except SocketPermissionError:
            raise
        except SocketAddressError:
            raise ProbeError(f"{self._source} is not an address of this host: correct --source") from None
        except ICMPSocketError as error:
            raise ProbeError(f"no ICMP socket: {error}") from None

    def _next_id(self) -> int:
        """Return a new ICMP id, so that a late reply cannot match a later probe."""
        self._id = self._id % 0xFFFF + 1
        return self._id


@dataclass(frozen=True, slots=True)
class PingOptions:
    """The interval, timeout and averaging window of pings, in seconds, with `timeout` <= `interval`.

    Loss is reported only if the window contains at least `minimum` ICMP probes.
    """

    interval: float = 1.0
    timeout: float = 1.0
    window: float = 20.0
    minimum: int = 5


class LossWindow:
    """Probe results for one destination over a sliding window. Times are monotonic seconds.

    Args:
        seconds: Window length.
        minimum: Probes needed to report loss, so that one lost packet at startup is not 100 %.
    """

    def __init__(self, seconds: float, minimum: int) -> None:
        self._seconds = seconds
        self._minimum = minimum
        self._outcomes: deque[tuple[float, float | None]] = deque()
        self.sent = 0
        self.received = 0

    def record(self, now: float, round_trip: float | None) -> None:
        """Add a probe result: the round-trip time in seconds, or None if the probe was lost."""
        self.sent += 1
        self.received += round_trip is not None
        self._outcomes.append((now, round_trip))
        self._expire(now)

    def loss_percent(self, now: float) -> float | None:
        """Return the loss from 0 to 100, or None if there are too few probes."""
        self._expire(now)
        if len(self._outcomes) < self._minimum:
            return None
        lost = sum(round_trip is None for _, round_trip in self._outcomes)
        return 100.0 * lost / len(self._outcomes)

    def round_trip(self, now: float) -> float | None:
        """Return the mean round-trip time in seconds, or None if there were no replies."""
        self._expire(now)
        times = [round_trip for _, round_trip in self._outcomes if round_trip is not None]
        return sum(times) / len(times) if times else None

    def clear(self) -> None:
        """Empty the window, keeping the cumulative counters."""
        self._outcomes.clear()

    def _expire(self, now: float) -> None:
        while self._outcomes and self._outcomes[0][0] <= now - self._seconds:
            self._outcomes.popleft()


class TargetsFile:
    """Ping targets loaded from a file. If the file becomes invalid, the last valid targets stay in use."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._loaded_version: tuple[int, int, int] | None = None
        self.targets: PingTargets | None = None
        self.error: str | None = "not read yet"

    def refresh(self) -> None:
        """Reload the file if it changed."""
        try:
            status = self._path.stat()
            version = (status.st_ino, status.st_size, status.st_mtime_ns)
            if version == self._loaded_version and not self.error:
                return
            self.targets = parse_targets(read_bounded(self._path, MAX_BYTES))
        except (OSError, NotReadableError, PingTargetsError) as error:
            reason = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
            self._set_error(f"{self._path}: {reason}")
            return
        self._loaded_version, self.error = version, None
        log.info("targets loaded", source=self.targets.source, count=len(self.targets.targets))

    def _set_error(self, error: str) -> None:
        if error != self.error:
            kept = len(self.targets.targets) if self.targets is not None else 0
            log.warning("targets file not usable", reason=error, effect=f"{kept} earlier targets are kept")
        self.error = error


class Pinger:
    """Pings all targets periodically and keeps a loss window for each."""

    def __init__(
        self, file: TargetsFile, probe: Probe, options: PingOptions, clock: Clock = time.monotonic
    ) -> None:
        self.file = file
        self.error: str | None = "no ping sent yet"
        self.windows: dict[PingTarget, LossWindow] = {}
        self._addresses: dict[PingTarget, str] = {}
        self._probe = probe
        self._options = options
        self.clock = clock

    async def run(self, stop: asyncio.Event) -> None:
        """Ping all targets every interval until `stop` is set."""
        while not stop.is_set():
            started = self.clock()
            await self.round()
            await wait_for_event(stop, max(0.0, self._options.interval - (self.clock() - started)))

    async def round(self) -> None:
        """Ping all targets concurrently."""
        self.file.refresh()
        targets = self.file.targets.targets if self.file.targets is not None else ()
        self.windows = {target: self.windows.get(target) or self._new_window() for target in targets}
        self._addresses = {target: self._addresses.get(target, target.address) for target in targets}
        errors = await asyncio.gather(*(self._probe_target(target) for target in targets))
        self._set_error(next(filter(None, errors), None))

    async def _probe_target(self, target: PingTarget) -> str | None:
        """Ping one target. Returns an error message if the probe could not be sent."""
        window = self.windows[target]
        try:
            address = min(await resolve(target.address, self._options.timeout))
        except ResolveError:  # A DNS failure leaves reachability unknown, and must not count as packet loss.
            window.clear()
            return None
        if address != self._addresses[target]:
            self._addresses[target] = address
            window.clear()
        try:
            window.record(self.clock(), await self._probe(address, self._options.timeout))
        except ProbeError as error:
            # Do not keep exporting a stale measurement.
            window.clear()
            return str(error)
        return None

    def _set_error(self, error: str | None) -> None:
        if error != self.error:
            if error:
                log.error("cannot ping", reason=error, effect="no packet loss is reported")
            else:
                log.info("pinging targets")
        self.error = error

    def _new_window(self) -> LossWindow:
        return LossWindow(self._options.window, self._options.minimum)
