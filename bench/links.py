"""A local cluster in which each card has a full-duplex link of limited rate."""

from __future__ import annotations

import functools
import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from akv.cli.local import LocalCard, LocalCluster, LocalClusterError
from akv.cli.local.gateway import LocalGateway
from akv.cli.local.process import DEFAULT_TIMEOUT, Process, wait_until
from akv.v1 import plan_pb2
from controlplane.base.programs import ProgramNotFoundError

UNLIMITED = 1e10  # Bytes per second.
CARD_ADDRESS = "10.0.0.2"  # The card's end of link 0.

_FIRST_PORT = 4420
_BURST_SECONDS = 0.01  # Lets a link catch up after a late timer.
_MIN_BURST_BYTES = 2048
# The route selects Reno, because BBR, the default on some hosts, pauses a saturated connection every ten
# seconds.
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
    except (LocalClusterError, ProgramNotFoundError, OSError) as error:
        return f"limiting links needs root, iproute2 and the kernel modules sch_htb and cls_u32: {error}"
    return None


class ShapedCluster(LocalCluster):
    """Runs its cards and gateways in a network namespace of their own. Links start unlimited.

    The caller stays outside the namespace, and can reach only Unix sockets in it. `hosts` must therefore be
    0.

    Example:
        with ShapedCluster(cards=2) as cluster:
            cluster.set_rate(10e6, cluster.cards[0])

    Raises:
        LocalClusterError: On entry, if this machine cannot limit links. See `unavailable_reason`.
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
        self._namespace, self._launcher = _start_namespace(self.log_dir)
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


class TwoLinkCluster(ShapedCluster):
    """A cluster with one card in a second network namespace, which the gateways reach over two veth pairs."""

    LINKS = (0, 1)
    _card_namespace: Process | None = None

    def set_link_rate(self, link: int, bytes_per_second: float) -> None:
        """Limit each direction of a link."""
        burst = max(_MIN_BURST_BYTES, int(bytes_per_second * _BURST_SECONDS))
        limit = f"tbf rate {int(bytes_per_second)}bps burst {burst} latency 200ms"
        for launcher in (self._launcher, self._card_launcher):
            _run(launcher, f"tc qdisc replace dev link{link} root {limit}")

    def run_beside_card(self, script: str) -> None:
        """Run shell commands in the card's namespace, where link N is `linkN` and has 10.0.N.2/24."""
        _run(self._card_launcher, script)

    def _start_card(self, card: LocalCard) -> None:
        self._card_namespace, self._card_launcher = _start_namespace(self.log_dir)
        for link in self.LINKS:
            _add_link(link, self._launcher, self._card_launcher, self._card_namespace)
        card.launcher = self._card_launcher
        card.address = CARD_ADDRESS
        card.options = [*card.options, "--insecure-no-auth", "--listen", f"10.0.1.2:{card.port}"]
        card.start()

    def _static_plan(self, num_dbs: int) -> plan_pb2.Plan:
        plan = super()._static_plan(num_dbs)
        for slot in plan.slots:
            slot.card.paths.add(transport="tcp", traddr="10.0.1.2", trsvcid=slot.card.paths[0].trsvcid)
        return plan

    def _stop(self) -> None:
        super()._stop()
        if self._card_namespace:
            self._card_namespace.kill()


@contextmanager
def two_hosts(log_dir: Path) -> Iterator[tuple[list[str], list[str]]]:
    """Yield the command prefixes that enter two linked network namespaces. The second has `CARD_ADDRESS`.

    Raises:
        LocalClusterError: This machine cannot create the namespaces. See `unavailable_reason`.
    """
    if reason := unavailable_reason():
        raise LocalClusterError(reason)
    with ExitStack() as stack:
        gateway_namespace, gateway_launcher = _start_namespace(log_dir)
        stack.callback(gateway_namespace.kill)
        card_namespace, card_launcher = _start_namespace(log_dir)
        stack.callback(card_namespace.kill)
        for launcher in (gateway_launcher, card_launcher):
            _run(launcher, "ip link set lo up")
        _add_link(0, gateway_launcher, card_launcher, card_namespace)
        yield gateway_launcher, card_launcher


def _add_link(
    link: int, gateway_launcher: list[str], card_launcher: list[str], card_namespace: Process
) -> None:
    """Join two namespaces with a veth pair, whose ends get the addresses 10.0.LINK.1 and 10.0.LINK.2."""
    peer = f"peer name link{link} netns {card_namespace.pid}"
    _run(gateway_launcher, f"ip link add name link{link} type veth {peer}")
    for host, launcher in ((1, gateway_launcher), (2, card_launcher)):
        _run(launcher, f"ip address add 10.0.{link}.{host}/24 dev link{link}")
        _run(launcher, f"ip link set link{link} up")


def _start_namespace(log_dir: Path) -> tuple[Process, list[str]]:
    """Return the process that holds a new network namespace, and the command prefix that enters it."""
    command = ["/usr/bin/env", "unshare", "--net", "sleep", "infinity"]
    holder = Process("network namespace", command, log_dir / "namespace.log")
    holder.start()
    path = Path(f"/proc/{holder.pid}/ns/net")
    wait_until(lambda: not path.samefile("/proc/self/ns/net"), "a namespace", processes=[holder])
    return holder, ["nsenter", f"--net={path}"]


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
