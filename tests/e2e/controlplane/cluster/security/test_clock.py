"""A wrong clock breaks TLS handshakes. The alarms must point to the clock, and not to the ports."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import pytest

from clustercli.call import CallError
from tests.support.addresses import LoopbackNet
from tests.support.clock import SkewedClock
from tests.support.cluster_hosts import ClusterHost, cluster_hosts, get_alarms, join_all
from tests.support.procs import wait_until

DAY_SECONDS = 86400


def clock_of(host: ClusterHost) -> SkewedClock:
    return SkewedClock(host.directory / "clock")


def test_alarms_name_the_clock(
    tmp_path: Path, loopback_net: LoopbackNet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ClusterHost, "environment", property(lambda host: clock_of(host).environment))
    seen: set[str] = set()

    def alarms(host: ClusterHost) -> set[tuple[str, str]] | None:
        with suppress(CallError):
            standing = {alarm for alarm in get_alarms(host) if not alarm[0].startswith("card-")}
            seen.update(name for name, _ in standing)
            return standing
        return None

    with cluster_hosts(tmp_path, loopback_net, 2, secure=True) as hosts:
        first, second = hosts
        join_all(hosts)
        wait_until(lambda: alarms(first) == alarms(second) == set(), "no alarms")
        seen.clear()

        clock_of(second).set(-30 * DAY_SECONDS)  # before the CA's start
        expected = {("clock-wrong", second.name)}
        wait_until(lambda: alarms(first) == alarms(second) == expected, "both hosts name the clock")
        clock_of(second).set(0)
        wait_until(lambda: alarms(first) == alarms(second) == set(), "the alarm ends")

        # The host signs itself a certificate for that date, and so cannot tell whose clock is wrong.
        clock_of(second).set(400 * DAY_SECONDS)
        wait_until(lambda: ("peer-tls-failed", second.name) in (alarms(first) or ()), "a TLS alarm")
    assert "peer-unreachable" not in seen
