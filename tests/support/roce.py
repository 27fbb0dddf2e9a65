"""Software cards and link faults inside the soft-RoCE guest of tests/conformance/roce_guest.py."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from controlplane.model.nvme import CardPath
from tests.support.procs import wait_until
from tests.support.softcard import Card

INTERFACES = ("roce0", "roce1")
NQN = "nqn.2024-01.io.akv.test:l0p0"
HOST_ADDRESS = "192.0.2.1"
RDMA_PATH = CardPath("rdma", "192.0.2.2", "4420")


def start_card(directory: Path, *options: str, serial: str = "L0P0") -> Card:
    """Start a card at RDMA_PATH. Its `address` is a TCP path that does not use the RoCE link."""
    listen = ("--listen", f"rdma://{RDMA_PATH.traddr}:{RDMA_PATH.trsvcid}")
    if "--dhchap-secret-file" not in options:
        options += ("--insecure-no-auth",)
    return Card(
        directory,
        "127.0.0.1",
        serial=serial,
        nqn=NQN,
        extra=(*listen, "--handshake-timeout-ms", "600000", *options),
    )


def generate_secret(directory: Path) -> Path:
    path = directory / "dhchap.key"
    path.touch(0o600)
    path.write_bytes(subprocess.check_output(["akv-nvme", "gen-dhchap-key"], timeout=60))
    return path


def tcp_path(card: Card) -> CardPath:
    return CardPath("tcp", card.address[0], str(card.address[1]))


def link_bytes() -> int:
    """Return the traffic that has crossed the link, in both directions."""
    statistics = Path("/sys/class/net/roce0/statistics")
    return sum(int((statistics / name).read_text()) for name in ("rx_bytes", "tx_bytes"))


def run(command: str) -> None:
    subprocess.run(command.split(), check=True, timeout=60)


def restore_link() -> None:
    """Bring roce1 up, with the route that the kernel deleted when it went down."""
    run("ip link set roce1 up")
    run(f"ip route replace {HOST_ADDRESS} dev roce1 src {RDMA_PATH.traddr} table 100")


@contextmanager
def link_failure() -> Iterator[Callable[[], None]]:
    """Slow the link, yield a function that cuts it once a transfer is under way, and repair it on exit."""
    for interface in INTERFACES:
        run(f"tc qdisc add dev {interface} root tbf rate 1mbit burst 16k limit 4m")
    before = link_bytes()

    def cut() -> None:
        wait_until(lambda: link_bytes() - before > 32 << 10, "a transfer to start")
        # Not `ip link set down`: a soft-RoCE device that sends a management packet while its interface is
        # down never connects again (Linux 6.1).
        for interface in INTERFACES:
            run(f"tc qdisc replace dev {interface} root netem loss 100%")

    try:
        yield cut
    finally:
        for interface in INTERFACES:
            run(f"tc qdisc delete dev {interface} root")
