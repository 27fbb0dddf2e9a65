"""DNS lookups with a deadline and without a cache, and the lookup of a route's source address.

`getaddrinfo` cannot be cancelled, and blocks for tens of seconds in a DNS outage. Such calls would fill
asyncio's small thread pool and stall other work. Each name is therefore resolved on a dedicated thread, and
concurrent callers for the same name share the result.
"""

from __future__ import annotations

import asyncio
import socket
from concurrent.futures import Future
from functools import partial

from controlplane.base.addresses import is_ip_address
from controlplane.base.threads import start_daemon_thread

MAX_LOOKUPS = 256

_lookups: dict[str, Future[tuple[str, ...]]] = {}


class ResolveError(OSError):
    """A name has no address, or DNS did not answer. The message is stable for a given cause."""


async def resolve(host: str, seconds: float) -> tuple[str, ...]:
    """Return the IP addresses of a name in the resolver's order. An IP address is returned as it is.

    Raises:
        ResolveError: There was no address within `seconds`.
    """
    if is_ip_address(host):
        return (host,)
    lookup = _lookups.get(host) or _start_lookup(host)
    try:
        async with asyncio.timeout(seconds):
            return await asyncio.wrap_future(lookup)
    except TimeoutError:
        raise ResolveError(f"{host} was not resolved within {seconds:g} s") from None


def _start_lookup(name: str) -> Future[tuple[str, ...]]:
    if len(_lookups) >= MAX_LOOKUPS:
        raise ResolveError(f"{name} was not resolved: {MAX_LOOKUPS} lookups are waiting for DNS")
    lookup: Future[tuple[str, ...]] = Future()
    # A running future cannot be cancelled, so one caller's timeout does not affect other callers.
    lookup.set_running_or_notify_cancel()
    _lookups[name] = lookup
    try:
        start_daemon_thread(partial(_look_up, name, lookup), "resolver")
    except OSError as error:
        del _lookups[name]
        raise ResolveError(f"{name} was not resolved: {error.strerror}") from error
    return lookup


def _look_up(name: str, lookup: Future[tuple[str, ...]]) -> None:
    try:
        try:
            answers = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
        finally:
            del _lookups[name]
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not a host name"
        lookup.set_exception(ResolveError(f"{name} can't be resolved: {reason}"))
    else:
        lookup.set_result(tuple(dict.fromkeys(str(answer[4][0]) for answer in answers)))


def source_address(destination: str) -> str | None:
    """Return this host's IP address on the route to the IP address `destination`, or None without a route."""
    family = socket.AF_INET6 if ":" in destination else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((destination, 1))  # Connecting a UDP socket sends nothing.
            return str(probe.getsockname()[0])
    except OSError:
        return None
