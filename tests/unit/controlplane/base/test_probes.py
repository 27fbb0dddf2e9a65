"""The probe server with a watchdog."""

import asyncio
import socket

import pytest

from controlplane.base.addresses import HostPort
from controlplane.base.http.server import listen
from controlplane.base.probes import ProbeAddressError, Watchdog, serve_probes
from tests.support.addresses import LoopbackNet
from tests.support.kubelet import probe


async def test_stalled_task_fails_liveness_until_it_continues(loopback_net: LoopbackNet) -> None:
    address, now = f"{loopback_net.host(1)}:9557", 0.0
    watchdog = Watchdog(lambda: now)
    watchdog.feed("reader", 10)
    async with serve_probes(address, watchdog.problem, asyncio.Event()):
        assert await asyncio.to_thread(probe, address, "/livez") == 200
        now = 11.0
        watchdog.feed("writer", 10)
        assert await asyncio.to_thread(probe, address, "/livez") == 503
        watchdog.feed("reader", 10)
        assert await asyncio.to_thread(probe, address, "/livez") == 200


async def test_address_in_use_is_reported(loopback_net: LoopbackNet) -> None:
    arguments = (f"{loopback_net.host(1)}:9557", Watchdog().problem, asyncio.Event())
    with pytest.raises(ProbeAddressError):
        async with serve_probes(*arguments), serve_probes(*arguments):
            pass


@pytest.mark.parametrize("has_ipv6", [True, False])
def test_ipv6_wildcard_accepts_ipv4(monkeypatch: pytest.MonkeyPatch, has_ipv6: bool) -> None:
    monkeypatch.setattr(socket, "has_ipv6", has_ipv6)
    with listen(HostPort("::", 0)) as listener:
        assert has_ipv6 or listener.family == socket.AF_INET
        socket.create_connection(("127.0.0.1", listener.getsockname()[1]), timeout=60).close()
