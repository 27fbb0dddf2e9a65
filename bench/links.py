"""A local cluster in which each card has a full-duplex link of limited rate."""

from __future__ import annotations

import functools
import os
import subprocess
from pathlib import Path

from akvcli.local import LocalCard, LocalCluster, LocalClusterError
from akvcli.local.gateway import LocalGateway
from akvcli.local.process import DEFAULT_TIMEOUT, Process, wait_until

UNLIMITED = 1e10  # Bytes per second.

_FIRST_PORT = 4420
_BURST_SECONDS = 0.01  # Lets a link catch up after a late timer.
_MIN_BURST_BYTES = 2048
# BBR, which some hosts default to, pauses a saturated connection every ten seconds.
_SETUP = """
ip link set lo up
ip route replace local 127.0.0.0/8 dev lo table local congctl reno
tc qdisc add dev lo root handle 1: htb
"""
_FILTER = "tc filter add dev lo parent 1: protocol ip prio 1 u32 match ip {side} {port} 0xffff flowid {flow}"


@functools.cache
def unavailable_reason() -> str | None:
    """Return why `ShapedCluster` cannot run on this machine, or None if it can."""
    try:
        _run(["unshare", "--net"], _SETUP + _FILTER.format(side="sport", port=_FIRST_PORT, flow="1:1"))
    except (LocalClusterError, OSError) as error:
        return f"limiting links needs root, iproute2 and the kernel modules sch_htb and cls_u32: {error}"
    return None


class ShapedCluster(LocalCluster):
    """Runs its cards and gateways in a network namespace of their own. Links start unlimited.

    The caller stays outside, and reaches them only through their Unix sockets. So `hosts` must be 0.

    Example:
        with ShapedCluster(cards=2) as cluster:
            cluster.set_rate(10e6, cluster.cards[0])

    Raises:
        LocalClusterError: On entry, if there is an `unavailable_reason`.
    """

    _namespace: Process | None = None

    def set_rate(self, bytes_per_second: float, *cards: LocalCard) -> None:
        """Limit each direction of each card's link (default: all cards). All gateways share a link."""
        burst = max(_MIN_BURST_BYTES, int(bytes_per_second * _BURST_SECONDS))
        limit = f"htb rate {int(bytes_per_second)}bps burst {burst} cburst {burst} quantum 65536"
        flows = [flow for card in cards or self.cards for flow in _flows(card).values()]
        commands = [f"tc class replace dev lo parent 1: classid {flow} {limit}" for flow in flows]
        _run(self._launcher, "\n".join(commands))

    def _start(self) -> None:
        if self._host_count:
            raise LocalClusterError("storage hosts are unreachable in a ShapedCluster; use hosts=0")
        if reason := unavailable_reason():
            raise LocalClusterError(reason)
        command = ["/usr/bin/env", "unshare", "--net", "sleep", "infinity"]
        self._namespace = Process("network namespace", command, self.log_dir / "namespace.log")
        self._namespace.start()
        path = Path(f"/proc/{self._namespace.pid}/ns/net")
        wait_until(lambda: not path.samefile("/proc/self/ns/net"), "a namespace", processes=[self._namespace])
        self._launcher = ["nsenter", f"--net={path}"]
        _run(self._launcher, _SETUP)
        super()._start()

    def _start_card(self, card: LocalCard) -> None:
        card.launcher = self._launcher
        card.port = _FIRST_PORT + self._cards_added
        self.set_rate(UNLIMITED, card)
        for side, flow in _flows(card).items():
            _run(self._launcher, _FILTER.format(side=side, port=card.port, flow=flow))
        card.start()

    def _start_gateway(self, gateway: LocalGateway) -> None:
        gateway.dataplane.launcher = self._launcher
        gateway.start()

    def _stop(self) -> None:
        super()._stop()
        if self._namespace:
            self._namespace.kill()


def _flows(card: LocalCard) -> dict[str, str]:
    """Return the traffic classes of the packets from and to a card."""
    return {"sport": f"1:{2 * card.port:x}", "dport": f"1:{2 * card.port + 1:x}"}


def _run(launcher: list[str], script: str) -> None:
    result = subprocess.run(
        [*launcher, "sh", "-ec", script],
        env={"PATH": f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"},
        capture_output=True,
        text=True,
        timeout=DEFAULT_TIMEOUT,
        check=False,
    )
    if result.returncode:
        raise LocalClusterError(f"cannot configure the links: {result.stderr.strip()}")
